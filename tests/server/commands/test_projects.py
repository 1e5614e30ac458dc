"""Commands of project members from another machine: aliases, default projects, datasets, downloads and uploads."""

import contextlib
import dataclasses
import hashlib
import io
import json
import random
import shutil
import zipfile
from pathlib import Path

import pytest
import tomli_w
from sqlalchemy import select
from typer.testing import CliRunner

from fl import cli
from fl.errors import AliasMovedError, ConfigError, InputError, RefusedError, RunError
from fl.flower.apps.uploaded import is_uploaded
from fl.journal.app_run import BUNDLE, AppRun
from fl.journal.event_log import load_config
from fl.link.report import OfferedDataset
from fl.projects import uploads
from fl.runfile import RunConfig
from fl.system.confinement import centre_confinement
from fl.workflows.confined import GRANTS_FILE, load_grants, load_secagg_directory
from server import web
from server.client import Client, RunState
from server.commands import connect, data, data_client, model, run
from server.commands.access import user, user_admin
from server.flower import fab
from server.flower.runs import build_app
from server.gates.queries import WAIT_S
from server.scheduler import uploaded_tasks
from server.store.tables import Model, Run, Site
from tests.support import control_planes
from tests.support.forms import open_form
from tests.support.uploads import needs_confinement

pytestmark = pytest.mark.guarantee

PROJECTS = {"bob": ["xray"], "eve": ["sepsis"], "both": ["xray", "sepsis"]}
DIGITS = 'secagg = false\n[task]\nname = "digits"\n'
MODULE = (
    b"\xef\xbb\xbfimport sys\r\n"
    b"if 'pytest' in sys.modules: raise SystemExit('the centre imported an upload')\r\n"
    b"import only_at_the_sites\r\n"
)
"""The centre runs in the test's process. The submitter's check has its own, and ends at the missing library."""


class Centre:
    """A control plane without a scheduler, and the commands of its users."""

    def __init__(self, folder, monkeypatch):
        self.control_plane = control_planes.create(folder, access={"writes_per_minute": 1e6})
        self.home, self._monkeypatch, self.tokens = (
            self.control_plane.actions.home,
            monkeypatch,
            {"local": control_planes.LOCAL_TOKEN},
        )
        for name, projects in PROJECTS.items():
            self.control_plane.users.add_user(control_planes.OPERATOR, name, "operator", projects)
            self.tokens[name] = self.control_plane.users.add_token(control_planes.OPERATOR, name).secret
        offers = {
            "north": [OfferedDataset(name="chest", projects=("xray",)), OfferedDataset(name="wards")],
            "south": [OfferedDataset(name="wards", description="\x1b[2Jbeds")],
        }
        with self.control_plane.store.write() as session:
            for site, datasets in offers.items():
                session.add(
                    control_planes.a_site(site, report=json.dumps({"datasets": [*map(dataclasses.asdict, datasets)]}))
                )
        monkeypatch.setattr(
            data_client, "last_state", lambda client, name: RunState("stopped", "no scheduler", "stopped")
        )

    def client(self, name):
        return Client("https://fl.example.org", self.tokens[name], transport=self.control_plane.client()._transport)

    def fl(self, name, line):
        group, *arguments = line.removeprefix("server ").split()
        module = {"data": data, "model": model, "run": run, "user": user}[group]
        for target in (connect, user_admin):
            self._monkeypatch.setattr(
                target, "optional_client", lambda *_, **__: contextlib.nullcontext(self.client(name))
            )
        return CliRunner().invoke(module.app, arguments, catch_exceptions=False).stdout

    def query(self, name, line):
        """Run a query command up to its submission, and return its run."""
        with pytest.raises(RunError, match="no scheduler"):
            self.fl(name, line)
        return self.newest()

    def newest(self):
        client = self.client("local")
        return client.run(client.runs(limit=1)[0].name)

    def add_model(self, project, tables=None, *, of_run=None):
        """Register a model, of a new run unless one is named."""
        of_run = of_run or self.client("local").start_run(
            config={"secagg": False, "task": {"name": "digits"}, **(tables or {})}, project=project
        )
        with self.control_plane.store.write() as session:
            number = session.scalar(select(Run.number).where(Run.name == of_run))
            digest = hashlib.sha256(of_run.encode()).hexdigest()
            row = Model(run=number, round=1, digest=digest, size_bytes=1, parameters=1, schema_digest="", created_s=1)
            session.add(row)
        self.home.models.mkdir(exist_ok=True)
        (self.home.models / f"{row.number}.safetensors").write_text(of_run)
        return row.number

    def audit(self, action):
        return self.client("local").audit(action=action)[::-1]


@pytest.fixture
def centre(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run.toml").write_text(DIGITS)
    (tmp_path / "custom.toml").write_text('[task]\nname = "lab:Task"\n[code]\nrequirements = ["only-at-the-sites"]\n')
    (tmp_path / "lab.py").write_bytes(MODULE)
    made = Centre(tmp_path, monkeypatch)
    yield made
    made.control_plane.store.close()


# ---- aliases and downloads ----


def test_each_project_has_its_own_alias_and_an_ambiguous_name_is_refused(centre):
    for who, project in (("bob", "xray"), ("eve", "sepsis")) * 2:
        centre.fl(who, f"model promote {centre.add_model(project)} production")
    assert [centre.client(who).model("production").number for who in ("bob", "eve")] == [3, 4]
    for command in ("show production", "download production out", "rollback production", "vote production"):
        with pytest.raises(ConfigError, match="production exists in several projects: sepsis, xray"):
            centre.fl("both", f"model {command}")
    centre.fl("both", "model rollback production --project sepsis")
    centre.fl("bob", "model rollback production")
    aliases = [(alias.project, alias.model, alias.before) for alias in centre.client("both").aliases()]
    assert aliases == [("sepsis", 2, None), ("xray", 1, None)]
    assert [row["number"] for row in json.loads(centre.fl("both", "model list --project xray --json"))] == [3, 1]
    with pytest.raises(InputError, match="no model 1 in project sepsis"):
        centre.fl("both", "model promote 1 production --project sepsis")


def test_a_baseline_alias_is_that_of_the_models_project(centre, tmp_path):
    for project in ("xray", "sepsis"):
        centre.fl("both", f"model promote {centre.add_model(project)} production")
    candidate = centre.add_model("xray")
    (tmp_path / "gate.toml").write_text("[against.accuracy]\nat_least = 0\n")
    for command in ("evaluate 3 --against production", "promote 3 production --gate gate.toml"):
        models = centre.query("both", f"model {command}").config["measure"]["models"]
        assert [path.rpartition("/")[2] for path in models] == [f"{candidate}.safetensors", "1.safetensors"]


def test_an_operator_may_compare_models_of_different_architectures(centre):
    centre.add_model("xray", {"task": {"name": "digits", "hidden": 8}})
    centre.add_model("xray")
    config = centre.query("bob", "model evaluate 1 --against 2").config
    assert (config["task"]["hidden"], config["measure"]["model_options"]) == (8, [{"hidden": 8}, {}])


def test_a_promotion_compares_and_swaps_the_alias(centre):
    first, second, third = (centre.add_model("xray") for _ in range(3))
    centre.fl("eve", f"model promote {centre.add_model('sepsis')} production")
    client = centre.client("bob")
    for _ in range(2):  # a retry succeeds, and changes nothing
        centre.fl("bob", f"model promote {first} production --expect none")
    for expected in (0, second):
        with pytest.raises(AliasMovedError, match=f"points at model {first}, but"):
            client.set_alias("production", third, expected=expected)
    with pytest.raises(ConfigError, match="must be a model's number or none"):
        centre.fl("bob", f"model promote {third} production --expect production")
    printed = json.loads(centre.fl("bob", f"model promote {third} production --expect {first} --json"))
    facts = {"alias": "production", "project": "xray", "model": third, "previous": first}
    assert printed == facts | {"promoted": True, "checks": []}
    assert [row.after["model"] for row in centre.audit("model.promote")][1:] == [first, third]


def test_an_alias_that_moves_during_the_gate_is_left_alone(centre, tmp_path, monkeypatch):
    baseline, candidate, other = (centre.add_model("xray") for _ in range(3))
    centre.fl("bob", f"model promote {baseline} production")

    def evaluate(client, config, *, project):
        centre.client("both").set_alias("production", other)
        return {"rows": 9, "models": [{"metrics": {"accuracy": value}} for value in (0.9, 0.8)]}

    monkeypatch.setattr(data_client, "run_query", evaluate)
    (tmp_path / "gate.toml").write_text("[against.accuracy]\nat_least = 0\n")
    with pytest.raises(AliasMovedError, match=f"points at model {other}, but model {baseline} was expected"):
        centre.fl("bob", f"model promote {candidate} production --gate gate.toml")
    assert centre.client("bob").model("production").number == other


def test_a_script_can_tell_a_failed_gate_from_bad_input(centre, tmp_path, monkeypatch, capsys):
    found = {"rows": 9, "models": [{"metrics": {"accuracy": 0.5}}]}
    monkeypatch.setattr(data_client, "run_query", lambda *_, **__: found)
    (tmp_path / "gate.toml").write_text("[sites.accuracy]\nat_least = 0.9\n")
    centre.fl("bob", f"model show {centre.add_model('xray')} --json")

    def printed(line):
        capsys.readouterr()
        assert cli.run([*line.split(), "--json"]) == 2
        return json.loads(capsys.readouterr().out)

    (check,) = printed("model gate 1 gate.toml")
    assert (check["found"], check["holds"]) == (0.5, False)
    rejected = printed("model promote 1 production --gate gate.toml")
    assert (rejected["promoted"], rejected["checks"]) == (False, [check])
    assert printed("model promote 1 production --gate missing.toml")["class"] == "ConfigError"
    assert not centre.client("bob").aliases()


def test_every_download_is_audited_and_a_refused_one_is_not(centre):
    centre.fl("bob", f"model promote {centre.add_model('xray')} production")
    centre.fl("bob", "model download production out")
    b"".join(centre.client("local").download("1"))
    with pytest.raises(InputError, match="no model 1"):
        b"".join(centre.client("eve").download("1"))
    found = [
        (row.who, row.subject, row.after["project"], row.after["digest"]) for row in centre.audit("model.download")
    ]
    assert found == [(who, "1", "xray", centre.client("bob").model("1").digest) for who in ("bob", "local")]


# ---- projects and datasets of runs and queries ----


@pytest.mark.parametrize(
    ("who", "command", "project"),
    [
        ("bob", "data check run.toml", "xray"),
        ("both", "data describe run.toml --project sepsis", "sepsis"),
        ("local", "data check run.toml", "default"),
        ("bob", "model evaluate 1", "xray"),
        ("local", "model vote 1", "xray"),
        ("both", "model evaluate 1 --project sepsis", "sepsis"),
    ],
)
def test_a_query_belongs_to_the_named_project_or_its_models_or_the_users_only_one(centre, who, command, project):
    centre.add_model("xray")
    assert centre.query(who, command).row.project == project


def test_a_member_of_several_projects_must_name_one(centre):
    with pytest.raises(InputError, match="the run names no project") as refusal:
        centre.fl("both", "run start run.toml --detach")
    assert refusal.value.hint == "name one with --project; your projects: sepsis, xray"


def test_a_run_is_restricted_to_the_sites_that_offer_its_dataset(centre):
    centre.fl("bob", "run start run.toml --detach --set round.min_online=1 --dataset chest --purpose <b>\x1b[2J")
    found = centre.newest()
    assert (found.row.project, found.row.dataset, found.config["round"]["sites"]) == ("xray", "chest", ["north"])
    assert centre.audit("run.start")[0].after.items() >= {"dataset": "chest", "purpose": "<b>\x1b[2J"}.items()
    assert "<b> [2J" in centre.fl("bob", f"run show {found.row.name}")
    with pytest.raises(ConfigError, match="no site offers the dataset chest to the project sepsis") as refusal:
        centre.fl("eve", "run start run.toml --detach --dataset chest")
    assert "wards" in refusal.value.hint
    assert len(list(centre.home.runs.iterdir())) == 1


def test_a_flower_app_takes_a_dataset_and_a_purpose(centre, request):
    app = request.config.rootpath / "tests/e2e/apps"
    directory = next(file.parent for file in sorted(app.glob("*/pyproject.toml")))
    centre.fl("local", f"run start {directory} --detach --dataset wards --purpose audit")
    assert (centre.newest().row.dataset, centre.newest().row.purpose) == ("wards", "audit")
    with pytest.raises(ConfigError, match="no site offers the dataset chest"):
        centre.fl("local", f"run start {directory} --detach --dataset chest")


def test_the_dashboard_starts_a_run_with_a_dataset_and_shows_its_purpose_as_text(centre):
    web.install(centre.control_plane.app)
    browser = centre.control_plane.client(None)
    browser.post("/api/v1/session", json={"token": centre.tokens["bob"]})
    form = open_form(browser, "/runs/new", "/runs/new")
    assert form["project"] == "xray"
    text = f"round.min_online = 1\n{DIGITS}"
    page = form.filled(file=text, dataset="chest", purpose="<script>x</script>").send(browser).text
    assert "<dd>chest</dd>" in page
    assert "<dd>&lt;script&gt;x&lt;/script&gt;</dd>" in page


def test_the_list_of_datasets_has_only_those_of_the_users_projects(centre):
    found = json.loads(centre.fl("eve", "data list --json"))
    assert [(offer["dataset"], offer["site"]) for offer in found] == [("wards", "north"), ("wards", "south")]
    table = centre.fl("bob", "data list")
    assert "chest" in table
    assert "\x1b" not in table


def test_an_evaluation_uses_the_dataset_of_its_model_unless_another_is_named(centre):
    centre.add_model("xray", {"run": {"dataset": "chest", "purpose": "triage"}, "round": {"min_online": 1}})
    same = centre.query("bob", "model evaluate 1")
    assert (same.row.dataset, same.row.purpose, same.config["round"]["sites"]) == ("chest", "triage", ["north"])
    other = centre.query("bob", "model vote 1 --dataset wards --purpose validation")
    assert (other.row.dataset, other.row.purpose) == ("wards", "validation")
    assert other.config["round"]["sites"] == ["north", "south"]


@pytest.mark.parametrize("command", ["model vote 1", "model evaluate 1", "data describe trained.toml"])
def test_a_query_does_not_inherit_how_rounds_were_trained(centre, tmp_path, command):
    rounds = {"count_late": True, "open_for_s": 60.0, "encoding": "float16", "min_online": 9, "cohort": 0.1}
    tables = {"round": rounds, "strategy": {"name": "median"}, "journal": {"keep_updates": True}}
    centre.add_model("xray", tables)
    (tmp_path / "trained.toml").write_text(DIGITS + tomli_w.dumps(tables))
    query = RunConfig.from_dict(centre.query("bob", f"{command} --secagg").config)
    plain = RunConfig(task=query.task)
    assert query.secagg
    assert query.round == dataclasses.replace(plain.round, wait_s=WAIT_S)
    assert (query.strategy, query.journal) == (plain.strategy, plain.journal)


# ---- uploads ----


def upload(centre):
    centre.fl("local", "server user grant bob submit-code")
    centre.fl("bob", "run start custom.toml --detach")
    return centre.newest().row.name


def test_nobody_may_upload_code_by_default_and_only_an_admin_grants_it(centre):
    centre.control_plane.users.add_user(control_planes.OPERATOR, "ada", "admin")
    centre.tokens["ada"] = centre.control_plane.users.add_token(control_planes.OPERATOR, "ada").secret
    for who in ("bob", "ada"):
        with pytest.raises(RefusedError, match=f"{who} does not have the permission") as refusal:
            centre.fl(who, "run start custom.toml --detach")
        assert refusal.value.hint == f"ask an admin to run: fl server user grant {who} submit-code"
    with pytest.raises(RefusedError, match="requires admin"):
        centre.fl("bob", "server user grant bob submit-code")
    assert not centre.client("local").runs()


def test_an_upload_is_audited_and_reaches_the_bundle_but_is_never_a_module_in_the_journal(centre):
    journal = centre.home.runs / upload(centre)
    assert [(row.who, row.subject) for row in centre.audit("user.grant")] == [("local", "bob")]
    digest = hashlib.sha256((journal / uploads.FILE).read_bytes()).hexdigest()
    assert centre.audit("run.start")[0].after["upload"] == {"sha256": digest, "files": 2}
    assert zipfile.ZipFile(io.BytesIO(build_app(journal))).read("lab.py") == MODULE
    assert not list(centre.home.path.rglob("*.py"))


@pytest.mark.parametrize("who", ["local", "both"])
def test_an_upload_stays_an_upload_when_another_user_evaluates_its_model(centre, who):
    centre.add_model("xray", of_run=(trained := upload(centre)))
    journal = centre.home.runs / centre.query(who, "model evaluate 1").row.name
    assert load_config(journal)["measure"]
    assert uploads.load(journal) == uploads.load(centre.home.runs / trained)
    assert uploads.load(journal)["lab.py"] == MODULE
    assert not list(centre.home.path.rglob("*.py"))


def test_a_data_query_uploads_its_custom_task(centre):
    centre.fl("local", "server user grant bob submit-code")
    assert uploads.load(centre.home.runs / centre.query("bob", "data check custom.toml").row.name)


def test_a_revoked_permission_prevents_submission_and_resume(centre):
    name = upload(centre)
    centre.client("bob").change_run(name, "stop")
    centre.fl("local", "server user revoke bob submit-code")
    for command in ("run start custom.toml --detach", f"run resume {name} --detach"):
        with pytest.raises(RefusedError, match="bob does not have the permission"):
            centre.fl("bob", command)


@pytest.mark.parametrize(
    ("tables", "files", "message"),
    [
        ({"strategy": {"name": "lab:Strategy"}}, {"lab.py": ""}, "a strategy cannot be uploaded"),
        ({"analysis": {}}, {"lab.py": ""}, "an analysis cannot be uploaded"),
        ({}, {"lab/../../../x.py": ""}, "the upload cannot contain"),
        ({}, {"lab.py": "?"}, "not valid Base64"),
        ({}, {}, "has no lab.py"),
    ],
)
def test_the_centre_checks_an_upload_itself(centre, tables, files, message):
    centre.fl("local", "server user grant bob submit-code")
    with pytest.raises(ConfigError, match=message):
        centre.client("bob").start_run(config={"task": {"name": "lab:Task"}, **tables}, upload=files)
    assert not list(centre.home.runs.glob("*"))


@needs_confinement
def test_without_confinement_evaluation_at_the_centre_is_refused_at_submission_and_at_each_start(centre, monkeypatch):
    centre.fl("local", "server user grant bob submit-code")
    command = "run start custom.toml --detach --set evaluation.centre_every=1"
    centre.fl("bob", command)
    journal = centre.home.runs / centre.newest().row.name
    monkeypatch.setattr(centre_confinement, "landlock_abi", lambda: 1)
    with pytest.raises(ConfigError, match=r"refuses uploaded tasks with .*Landlock ABI 2 .* has ABI 1") as refusal:
        centre.fl("bob", command)
    assert "set evaluation.centre_every = 0" in refusal.value.hint
    with pytest.raises(ConfigError, match="refuses uploaded tasks"):
        uploaded_tasks.prepare(centre.home, journal, "xray")


@needs_confinement
def test_apps_and_evaluation_at_the_centre_are_accepted_with_the_landlock_of_debian_12(centre, monkeypatch):
    monkeypatch.setattr(centre_confinement, "landlock_abi", lambda: 2)
    app = upload_app(centre)
    centre.fl("bob", "run start custom.toml --detach --set evaluation.centre_every=1")
    for accepted in (app, centre.newest()):
        journal = centre.home.runs / accepted.row.name
        uploaded_tasks.prepare(centre.home, journal, "xray")
        assert (journal / GRANTS_FILE).exists()


@pytest.mark.parametrize("abi", [0, 1])
def test_a_task_that_only_the_sites_run_is_accepted_resumed_and_evaluated_on_any_kernel(centre, monkeypatch, abi):
    monkeypatch.setattr(centre_confinement, "landlock_abi", lambda: abi)
    name = upload(centre)
    centre.client("bob").change_run(name, "stop")
    centre.fl("bob", f"run resume {name} --detach")
    centre.add_model("xray", of_run=name)
    queries = [centre.query("bob", command).row.name for command in ("model evaluate 1", "data check custom.toml")]
    for queued in (name, *queries):
        journal = centre.home.runs / queued
        uploaded_tasks.prepare(centre.home, journal, "xray")
        assert zipfile.ZipFile(io.BytesIO(build_app(journal))).read("lab.py") == MODULE
    assert not list(centre.home.path.rglob("*.py"))


def test_a_centre_whose_sites_share_its_account_refuses_uploads(centre):
    (centre.home.path.parent / "federation.json").write_text("{}")
    with pytest.raises(ConfigError, match="refuses uploaded tasks: the sites of fl up"):
        uploaded_tasks.check_confinement(centre.home)
    with pytest.raises(ConfigError, match="refuses uploaded tasks: the sites of fl up"):
        upload(centre)


@needs_confinement
def test_an_upload_may_read_its_projects_grants_but_none_that_contains_the_state_directory(centre, tmp_path):
    journal = centre.home.runs / upload(centre)
    (tmp_path / "link").symlink_to(centre.home.path)
    paths = [str(tmp_path / "xray"), str(tmp_path), str(tmp_path / "link"), "runs", "."]
    with centre.home.config_file.open("a") as file:
        file.write(f'\n[projects.xray]\npaths = {json.dumps(paths)}\n[projects.sepsis]\npaths = ["/srv/sepsis"]\n')
    uploaded_tasks.prepare(centre.home, journal, "xray")
    assert json.loads((journal / GRANTS_FILE).read_text()) == [str((tmp_path / "xray").resolve())]


# ---- uploaded apps ----

APP = Path(__file__).parents[3] / "examples" / "secagg_app"


def upload_app(centre, options=""):
    centre.fl("local", "server user grant bob submit-code")
    centre.fl("bob", f"run start {APP} --detach --dataset wards {options}")
    return centre.newest()


def test_an_app_needs_the_permission_to_submit_code_except_from_the_local_operator(centre):
    with pytest.raises(RefusedError, match="bob does not have the permission"):
        centre.fl("bob", f"run start {APP} --detach")
    assert not list(centre.home.runs.glob("*"))
    assert not AppRun.load(centre.home.runs / centre.client("local").start_app(APP, dataset="wards")).is_confined


@needs_confinement
def test_an_uploaded_app_is_confined_audited_and_limited_to_its_sites(centre):
    with centre.control_plane.store.write() as session:
        session.scalar(select(Site).where(Site.id == "north")).labels = '{"region": "n"}'
    row = upload_app(centre, "-c rounds=2 --label region=n --purpose trial").row
    assert (row.kind, row.project, row.dataset, row.purpose) == ("app", "xray", "wards", "trial")
    journal = centre.home.runs / row.name
    settings, digest = AppRun.load(journal), hashlib.sha256((journal / BUNDLE).read_bytes()).hexdigest()
    assert (settings.is_confined, settings.sites, settings.run_config["rounds"]) == (True, ("north",), 2)
    assert centre.audit("run.start")[0].after["upload"]["sha256"] == digest
    assert not is_uploaded(centre.home.run_folders, digest)
    uploaded_tasks.prepare(centre.home, journal, "xray")
    assert is_uploaded(centre.home.run_folders, digest)
    assert (load_grants(journal), load_secagg_directory(journal)) == ([], centre.home.secagg.resolve())
    assert not list(centre.home.path.rglob("*.py"))


@needs_confinement
def test_an_uploaded_app_needs_the_permission_to_resume_and_confinement_at_each_start(centre, monkeypatch):
    name = upload_app(centre).row.name
    centre.client("bob").change_run(name, "stop")
    centre.fl("local", "server user revoke bob submit-code")
    with pytest.raises(RefusedError, match="bob does not have the permission"):
        centre.fl("bob", f"run resume {name} --detach")
    monkeypatch.setattr(centre_confinement, "landlock_abi", lambda: 1)
    with pytest.raises(ConfigError, match="refuses uploaded apps"):
        upload_app(centre)
    with pytest.raises(ConfigError, match="refuses uploaded apps"):
        uploaded_tasks.prepare(centre.home, centre.home.runs / name, "xray")


@needs_confinement
def test_the_route_accepts_a_bundle_near_the_limit_and_validates_it_itself(centre, tmp_path):
    centre.fl("local", "server user grant bob submit-code")
    shutil.copytree(APP, tmp_path / "large")
    (tmp_path / "large" / "table.json").write_bytes(random.Random(0).randbytes(fab.MAX_BYTES - 50_000))
    journal = centre.home.runs / centre.client("bob").start_app(tmp_path / "large", dataset="wards")
    assert (journal / BUNDLE).stat().st_size > fab.MAX_BYTES - 50_000
    for bundle, message in (("?", "not valid Base64"), ("AAAA", "bundle is damaged")):
        answer = centre.control_plane.client(centre.tokens["bob"]).post("/api/v1/apps", json={"bundle": bundle})
        assert (answer.status_code, message in answer.json()["detail"]) == (422, True)
