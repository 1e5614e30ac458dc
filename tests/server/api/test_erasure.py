"""Finding what was derived from a site's data, and erasing a model's weights. The engine trains the models."""

import contextlib
import hashlib
import json
import shutil

import pytest
from sqlalchemy import select, update

from fl import cli
from fl.errors import BusyError, ConfigError, FLError, RefusedError
from fl.journal.checkpoint import model_path
from fl.serving import signing
from fl.serving.release import Release
from server import backup, web
from server.actions import revocations
from server.client import Client
from server.home import Home
from server.retention.worker import RetentionWorker
from server.scheduler import recover, studies
from server.store import erased_mark
from server.store.tables import Audit, Model, Run
from tests.support import backfills, control_planes, journals
from tests.support.control_planes import OPERATOR
from tests.support.errors import raises_error
from tests.support.journals import SimulatedSite
from tests.support.releases import KEY


class Centre:
    """Has the run ``first``, in which Oslo and Berlin trained model 1."""

    def __init__(self, folder):
        self.plane = control_planes.create(folder, access={"writes_per_minute": 1e6})
        self.store = self.plane.store
        self.actions = self.plane.actions
        self.home = self.actions.home
        self.worker = RetentionWorker(self.store, self.home, self.plane.live)
        self.client = self.connect(control_planes.LOCAL_TOKEN)
        with self.store.write() as session:
            session.add_all(map(control_planes.a_site, ("oslo", "berlin", "lyon")))
        self.train("first", "oslo", "berlin")
        self.weights = b"".join(self.client.download("1"))
        self.download = folder / "download.safetensors"
        self.download.write_bytes(self.weights)

    def connect(self, token):
        return Client("https://fl.example.org", token, transport=self.plane.client()._transport)

    def user(self, role, *projects):
        self.plane.users.add_user(OPERATOR, "eve", role, projects)
        return self.connect(self.plane.users.add_token(OPERATOR, "eve").secret)

    def train(self, name, *sites, start=None, project="default", **keys):
        run = {"name": "test", "rounds": 2, "seed": 5, **keys} | ({"initial_model": str(start)} if start else {})
        cohort = {site: SimulatedSite(num_examples=10 * len(site)) for site in sites}
        journal = journals.journal(self.home.runs / name, cohort, run=run, journal={"keep_models": 9})
        recover.adopt(self.store, self.home.runs, with_models=False)
        with self.store.write() as session:
            row = session.scalars(select(Run).where(Run.name == name)).one()
            row.project = project
        recover._fill(self.store, row, journal)

    def checkpoint(self, run, number=2):
        return model_path(self.home.runs / run, number)

    def upload(self, project="default"):
        self.client.upload_file(self.download, project=project)
        return self.home.models / "uploads" / project / hashlib.sha256(self.weights).hexdigest()

    def submit(self, start, project="default"):
        tables = {"run": {"rounds": 1, "initial_model": str(start)}, "task": {"name": "digits"}}
        return self.actions.runs.submit(OPERATOR, tables, project=project)

    def release(self, model, content=b"onnx"):
        digest = hashlib.sha256(content).hexdigest()
        self.actions.releases.upload(OPERATOR, "staging", "default", digest, [content])
        number = self.client.serving("staging").next_number
        release = Release(alias="staging", number=number, digest=digest, size_bytes=len(content))
        self.client.create_release(signing.sign(release, KEY), model)
        return self.home.artifact("default", digest)

    def uses(self, client=None, **wanted):
        return {entry.model.number: entry.use for entry in (client or self.client).derived(**wanted).models}

    def parents(self, model, client=None):
        return [parent.model for parent in (client or self.client).model_card(str(model)).parents]

    def erase(self, model=1):
        return self.client.erase_model(model, reason="request 17")

    def copies(self, home=None):
        """Search every file for the model's tensors, whatever its header is."""
        tensors = self.weights[8 + int.from_bytes(self.weights[:8], "little") :]
        files = [path for path in (home or self.home).path.rglob("*") if path.is_file() and ".db" not in path.name]
        return [path for path in files if tensors in path.read_bytes()]


@pytest.fixture
def centre(tmp_path):
    centre = Centre(tmp_path)
    with contextlib.closing(centre.store):
        yield centre


@pytest.fixture
def fl(centre, monkeypatch, capsys):
    for name in ("client", "optional_client"):
        monkeypatch.setattr(f"server.commands.options.Centre.{name}", lambda _: contextlib.nullcontext(centre.client))

    def run(line, status=0):
        capsys.readouterr()
        assert cli.run(line.split()) == status
        return " ".join(" ".join(capsys.readouterr()).split())

    return run


def test_one_query_lists_a_sites_models_and_their_descendants_with_aliases_and_releases(centre, fl):
    centre.train("child", "berlin", "lyon", start=centre.checkpoint("first", 1), dataset="cardio")
    centre.train("grandchild", "berlin", "lyon", start=centre.checkpoint("child"))
    centre.train("untrained-start", "berlin", "lyon", start=centre.checkpoint("first", 0))
    centre.client.set_alias("staging", 1)
    centre.release(1)
    centre.client.set_alias("staging", 3)

    assert centre.uses(site="oslo") == {1: "trained", 2: "descendant", 3: "descendant"}
    assert centre.uses(dataset="cardio") == {2: "trained", 3: "descendant"}
    assert centre.uses(site="oslo", dataset="cardio") == {}
    assert "1 trained staging (formerly) staging v1 (rolling_out)" in fl("model list --site oslo")
    assert [model["aliases"] for model in json.loads(fl("model list --site oslo --json"))] == [["staging"], [], []]
    assert [run["name"] for run in json.loads(fl("run list --dataset cardio --json"))] == ["grandchild", "child"]
    for noun in ("model", "run"):
        assert "add --limit 3" in fl(f"{noun} list --site oslo --limit 1")
        assert "oslo" in fl(f"{noun} list --site olso", status=2)


def test_the_query_follows_a_renamed_site_through_deleted_runs_and_models(centre):
    centre.train("child", "berlin", "lyon", start=centre.upload())
    centre.train("grandchild", "berlin", "lyon", start=centre.checkpoint("child"))
    for number, run in enumerate(("first", "child"), 1):
        centre.client.delete_run(run)
        centre.client.delete_model(number)
    centre.actions.registrar.registry.rename("oslo", "bergen")
    assert centre.uses(site="bergen") == centre.uses(site="oslo") == {3: "descendant"}

    with centre.store.write() as session:  # as released versions record a deletion
        session.execute(update(Audit).where(Audit.action == "run.delete").values(after='{"state": "deleted"}'))
    assert centre.uses(site="bergen") == {3: "unknown"}


@pytest.mark.parametrize("is_uploaded", [True, False])
def test_a_downloaded_model_is_the_parent_also_on_the_card_of_a_released_version(centre, is_uploaded):
    centre.train("child", "berlin", "lyon", start=centre.upload() if is_uploaded else centre.download)
    assert centre.parents(2) == [1]

    with centre.store.write() as session:
        model = session.get_one(Model, 2)
        model.parent_run = model.parent_round = None
        model.provenance = json.dumps({"sites": {"berlin": 60, "lyon": 40}})
    backfills.upgrade(centre.store, centre.home)
    assert centre.parents(2) == [1]
    assert [child.model for child in centre.client.model_card("1").children] == [2]
    assert centre.uses(site="oslo") == {1: "trained", 2: "descendant"}


def test_sites_are_told_that_a_run_has_an_initial_model(centre):
    warm_started = centre.submit(centre.upload())
    for flower_run, (name, stated) in enumerate(((warm_started, "supplied"), ("first", ""))):
        with centre.store.write() as session:
            session.execute(update(Run).where(Run.name == name).values(flower_run=str(flower_run)))
        assert studies.study_of(centre.store, flower_run).initial_model == stated


def test_a_digest_reveals_no_model_of_another_project(centre):
    centre.train("child", "berlin", "lyon", start=centre.upload("psych"), project="psych")
    eve = centre.user("operator", "psych")
    assert centre.parents(2, eve) == centre.parents(2) == []
    assert not centre.client.model_card("1").children
    assert centre.uses(eve, site="oslo") == {}
    assert centre.uses(eve, site="berlin") == {2: "trained"}
    assert centre.uses(site="oslo") == {1: "trained", 2: "descendant"}
    centre.erase()
    assert not centre.copies()
    assert centre.submit(centre.upload("psych"), "psych")


def test_an_admin_erases_every_copy_and_the_card_and_the_audit_record_stay(centre, fl):
    centre.train("child", "berlin", "lyon", start=centre.upload())
    centre.client.set_alias("staging", 1)
    artifact = centre.release(1)
    centre.client.set_alias("staging", 2)
    card = centre.client.model_card("1")
    assert "fl model erase 1" in fl("model delete 1 --yes", status=1)
    assert "needs a reason" in fl("model erase 1 --yes", status=2)
    assert "needs confirmation" in fl("model erase 1 --reason R17", status=2)
    assert "no model 9" in fl("model erase 1 9 --reason R17 --yes", status=2)
    with pytest.raises(RefusedError):
        centre.user("operator", "*").erase_model(1, reason="R17")
    planned = fl("model erase 1 --dry-run")
    assert len(centre.copies()) == 4  # the checkpoint, the registry's copy, the upload, and the child's round 0
    for line in ("to withdraw: staging v1", "remains: model 2 descends", "remains: downloads and exports by local"):
        assert line in planned

    assert "erased model 1" in fl("model erase 1 --reason R17 --yes")

    assert not centre.copies()
    assert not artifact.exists()
    assert not (centre.home.runs / "first").exists()
    assert b"".join(centre.client.download("2"))
    after = centre.client.model_card("1")
    assert (after.data, after.children, after.alias_history) == (card.data, card.children, card.alias_history)
    assert (after.model.metrics, after.deployments[0].release.state) == (card.model.metrics, "withdrawn")
    assert "by local: R17" in fl("model show 1")
    assert centre.uses(site="oslo") == {1: "trained", 2: "descendant"}
    assert "already erased" in fl("model erase 1 --reason again --yes")
    (record,) = centre.client.audit(action="model.erase")
    assert (record.who, record.after["reason"], record.before["digest"]) == ("local", "R17", card.model.digest)
    web.install(centre.plane.app)
    page = centre.plane.client().get("/models/1").text
    assert "Weights erased" in page
    assert "/models/1/file" not in page


def test_every_use_of_an_erased_model_names_the_erasure(centre, fl, tmp_path):
    centre.train("other", "berlin", "lyon")
    for alias, model in (("staging", 1), ("production", 1), ("production", 2)):
        centre.client.set_alias(alias, model)
    waiting = centre.submit(centre.download)
    with pytest.raises(BusyError, match=waiting):
        centre.erase()
    assert centre.checkpoint("first").exists()
    centre.actions.runs.stop(OPERATOR, waiting)
    remaining = " ".join(centre.erase().remaining)
    assert "the alias staging" in remaining
    assert str(centre.download) in remaining

    out = tmp_path / "out"
    uses = (f"download 1 {out}", f"export 1 {out}.onnx", "promote 1 new", "rollback production", "evaluate 1", "vote 1")
    for line in uses:
        assert "the weights of model 1 were erased" in fl(f"model {line}", status=2)
    for start in (centre.checkpoint("first"), centre.client.model("1").path, centre.upload(), centre.download):
        with raises_error(ConfigError, "model_erased"):
            centre.submit(start)
    with raises_error(ConfigError, "model_erased"):
        centre.actions.runs.resume(OPERATOR, waiting)
    with raises_error(ConfigError, "model_erased"):
        centre.release(1)
    with pytest.raises(FLError, match="was deleted"):
        centre.actions.runs.resume(OPERATOR, "first")
    with pytest.raises(BusyError, match="its card stays"):
        centre.client.delete_model(1)
    centre.client.set_alias("staging", 2)


def test_files_that_an_identical_model_shares_are_named_and_go_with_the_last(centre):
    centre.train("repeated", "oslo", "berlin")
    upload = centre.upload()
    for model in (1, 2):
        centre.client.set_alias("staging", model)
        artifact = centre.release(model)
    remaining = centre.erase().remaining
    assert "model 2 has the same weights" in remaining
    for path in (upload, artifact):
        assert path.exists()
        assert f"{centre.home.relative(path)} is also a file of model 2" in remaining
    centre.erase(2)
    assert not centre.copies()
    assert not artifact.exists()


def test_the_control_plane_completes_an_erasure_and_removes_files_that_are_copied_back(centre):
    centre.actions.retention.is_replica = True
    assert centre.erase().is_pending
    assert centre.copies()
    assert centre.plane.client().get("/api/v1/models/1/file").status_code == 404
    centre.worker.complete_deletions()
    assert not centre.copies()
    shutil.copy(centre.download, centre.home.models / "1.safetensors")
    centre.worker.find_copies()
    centre.worker.complete_deletions()
    assert not centre.copies()


def test_a_later_backup_has_no_weights_and_the_restore_of_an_earlier_one_is_warned_of(centre, tmp_path):
    backup.write(centre.home, tmp_path / "earlier", journals="all")
    centre.erase()
    backup.write(centre.home, tmp_path / "later", journals="all")
    for name, is_erased in (("earlier", False), ("later", True)):
        home = Home(tmp_path / f"from-{name}")
        backup.restore(tmp_path / name, home, settings='addresses = ["localhost:9092"]')
        with contextlib.closing(home.open_store()) as store, store.read() as session:
            assert bool(erased_mark.models(session)) == (not centre.copies(home)) == is_erased
        script = revocations.since(tmp_path / name, centre.actions.registrar).script()
        assert ("fl model erase 1" in script) != is_erased
