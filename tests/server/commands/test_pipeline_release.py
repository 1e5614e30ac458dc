"""``fl pipeline release``, against an in-process control plane. The lifecycle tutorial's test covers the export."""

import dataclasses

import pytest
import tomli_w
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fl.errors import BusyError, ConfigError, RefusedError, UnreachableError
from fl.serving import signing
from server.client import Client
from server.commands.model import release_client
from server.commands.pipeline import pipeline_releaser
from server.commands.pipeline.pipeline_releaser import Releaser, Scope
from server.pipelines.executor import Executor
from server.registry import releases as registry
from tests.support import control_planes, executions
from tests.support.artifacts import tabular_artifact
from tests.support.releases import KEY, NORTH, Fleet

OPTIONS = {"canary": NORTH, "soak_s": 60.0, "shadow_s": 5.0, "limits": {"window": 50}}


class Killed(BaseException):
    """Ends a releaser without running its error handlers."""


class Centre(Fleet):
    """Execution 1 of ``sepsis`` has promoted model 1, and waits for its release."""

    def __init__(self, folder):
        super().__init__(folder)
        self.folder, self.client = folder, self.connect()
        executions.apply(self.control_plane, release=OPTIONS)
        executions.execute(self.control_plane, "waiting_for_release", stage="release", model=1)

    def connect(self):
        return Client(
            "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=self.control_plane.client()._transport
        )

    def releaser(self, *, client=None, key=KEY, model=1, **scope):
        file, lineage = self.folder / f"{model}.onnx", {"parameters_digest": f"model-{model}"}
        if not file.exists():
            tabular_artifact(file, bias=model, lineage=lineage)
        scope = Scope(**{"project": "default", "aliases": ("production",), **scope})
        return Releaser(client or self.client, key, scope, release_client.Source(file=file))

    def outcome(self, number=1):
        Executor(self.control_plane.actions.registrar, self.control_plane.live).tick()
        row = self.client.execution("sepsis", number).row
        return row.state, row.release


@pytest.fixture
def centre(tmp_path):
    made = Centre(tmp_path)
    yield made
    made.store.close()


def before(monkeypatch, client, method, step):
    """Run a step once, before the client's next call of a method."""
    call = getattr(client, method)

    def wrapped(*arguments, **options):
        monkeypatch.setattr(client, method, call)
        step()
        return call(*arguments, **options)

    monkeypatch.setattr(client, method, wrapped)


def test_the_promoted_model_is_released_with_the_options_of_the_executions_snapshot(centre):
    executions.apply(centre.control_plane, release={"shadow_s": 99.0})
    assert centre.outcome() == ("waiting_for_release", None)
    (row,) = centre.releaser().release_waiting()
    assert (row.model, row.canaries, row.soak_s) == (1, ("berlin", "oslo"), 60)
    with centre.store.read() as session:
        (assignment,) = registry.assignments(session, "berlin")
    signed = signing.verify(assignment.release, [KEY.public_key().public_bytes_raw().hex()])
    assert (signed.project, signed.alias, signed.shadow_s, signed.limits.window) == ("default", "production", 5, 50)
    assert centre.outcome() == ("succeeded", 1)
    assert centre.releaser().release_waiting() == []


@pytest.mark.parametrize("step", ["upload_artifact", "create_release"])
@pytest.mark.parametrize("has_arrived", [False, True])
def test_a_killed_releaser_is_repeated_without_a_second_release(centre, monkeypatch, step, has_arrived):
    client = centre.connect()
    call = getattr(client, step)

    def killed(*arguments, **options):
        if has_arrived:
            call(*arguments, **options)
        raise Killed

    monkeypatch.setattr(client, step, killed)
    with pytest.raises(Killed):
        centre.releaser(client=client).release_waiting()
    for _ in range(2):
        assert [row.number for row in centre.releaser().release_waiting()] == [1]
    assert [row.action for row in centre.audited()] == ["release.upload", "release.start"]
    assert centre.outcome() == ("succeeded", 1)


@pytest.mark.parametrize("step", ["execution", "serving", "model", "create_release", "between the two checks"])
def test_two_releasers_with_different_keys_make_one_release(centre, monkeypatch, step):
    centre.control_plane.actions.pipelines.cancel(control_planes.OPERATOR, "sepsis")
    executions.apply(centre.control_plane)  # without a canary phase, which would block a second release anyway
    executions.execute(centre.control_plane, "waiting_for_release", stage="release", model=1)
    other = centre.releaser(client=centre.connect(), key=Ed25519PrivateKey.generate())
    if step == "between the two checks":
        before(monkeypatch, release_client, "release", other.release_waiting)
    else:
        before(monkeypatch, centre.client, step, other.release_waiting)
    assert [row.number for row in centre.releaser().release_waiting()] == [1]
    assert len(centre.serving().releases) == 1


@pytest.mark.parametrize(("step", "error"), [("model", BusyError), ("create_release", ConfigError)])
def test_nothing_is_released_if_the_alias_moves_meanwhile(centre, monkeypatch, step, error):
    before(monkeypatch, centre.client, step, lambda: centre.promote(2))
    with pytest.raises(error, match=r"execution 1 of sepsis was not released: .*model 2"):
        centre.releaser().release_waiting()
    assert (centre.serving().releases, centre.outcome()) == ((), ("cancelled", None))


def test_the_release_of_another_model_does_not_complete_the_execution(centre):
    centre.roll_out(2)
    centre.promote(1)
    assert centre.outcome() == ("waiting_for_release", None)


def test_a_withdrawn_model_is_not_released_again(centre):
    centre.releaser().release_waiting()
    centre.client.withdraw_release("production", 1)
    assert [row.state for row in centre.releaser().release_waiting()] == ["withdrawn"]
    assert len(centre.serving().releases) == 1


def test_the_key_signs_only_for_the_aliases_project_and_pipeline_of_the_command_line(centre, capsys):
    executions.apply(centre.control_plane, "other")
    for scope in ({"aliases": ("staging",)}, {"project": "xray"}, {"pipeline": "other"}):
        assert centre.releaser(**scope).release_waiting() == []
    assert "to sign it, add --alias production" in capsys.readouterr().err
    with pytest.raises(RefusedError, match="it promoted to production, which --alias does not allow"):
        centre.releaser(aliases=("staging",), pipeline="sepsis").release_waiting()
    assert centre.audited() == []


def test_the_centre_cannot_choose_the_project_that_is_signed(centre, monkeypatch):
    serving = centre.client.serving
    monkeypatch.setattr(
        centre.client, "serving", lambda *args, **kwargs: dataclasses.replace(serving(*args, **kwargs), project="xray")
    )
    assert [row.project for row in centre.releaser().release_waiting()] == ["default"]


@pytest.mark.parametrize(
    ("name", "changes", "refusal"),
    [
        ("sepsis", {"schedule": "@daily", "description": "Only the scheduling differs."}, ""),
        ("sepsis", {"gate": {"sites": {"accuracy": {"at_least": 0.95}}}}, "in gate.sites.accuracy.at_least"),
        ("sepsis", {"release": OPTIONS | {"limits": {"window": 20}}}, "in release.limits.window"),
        ("sepsis", {"run": {"task": {"name": "digits"}, "run": {"rounds": 7}}}, "in run.run.rounds"),
        ("other", {}, "does not define this pipeline"),
    ],
)
def test_with_definitions_the_key_signs_only_for_a_reviewed_pipeline(centre, tmp_path, name, changes, refusal):
    (folder := tmp_path / "pipelines").mkdir()
    (folder / f"{name}.toml").write_text(tomli_w.dumps(executions.TRAINING | {"release": OPTIONS} | changes))
    if refusal:
        with pytest.raises(RefusedError, match=refusal):
            centre.releaser(definitions=folder).release_waiting()
        assert centre.audited() == []
    else:
        assert len(centre.releaser(definitions=folder).release_waiting()) == 1


def test_watching_outlasts_an_outage_and_waits_for_the_previous_canary_phase(centre, monkeypatch, capsys):
    def outage():
        raise UnreachableError("the connection was lost")

    centre.releaser().release_waiting()
    centre.promote(2)
    assert centre.outcome() == ("succeeded", 1)
    executions.execute(centre.control_plane, "waiting_for_release", stage="release", model=2)
    polls = [lambda: None, lambda: None, lambda: centre.client.continue_release("production", 1), lambda: None]

    def sleep(_):
        if not polls:
            raise Killed
        polls.pop(0)()

    before(monkeypatch, centre.client, "executions", outage)
    monkeypatch.setattr(pipeline_releaser, "RETRY_S", 0.0)
    monkeypatch.setattr(pipeline_releaser, "sleep", sleep)
    with pytest.raises(Killed):
        centre.releaser(model=2).watch()
    printed = " ".join(capsys.readouterr().err.split())
    assert (printed.count("the connection was lost"), printed.count("v1 is still in its canary phase")) == (1, 1)
    assert centre.outcome(2) == ("succeeded", 2)
