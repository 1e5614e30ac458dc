"""``fl model key``, ``release``, ``withdraw`` and ``rollback``, against an in-process control plane."""

import contextlib
import json
import tomllib

import pytest
from typer.testing import CliRunner

from fl.config import load
from fl.errors import BusyError, ConfigError, SitesError, UnreachableError
from fl.policy.site_tables import ServingPolicy
from fl.serving import signing
from server.client import Client
from server.commands import connect, model
from server.commands.model import release_client
from server.commands.model.model_release import parse_duration
from server.registry import releases as registry
from tests.support import control_planes
from tests.support.artifacts import tabular_artifact
from tests.support.releases import LABELS, Fleet

RELEASE = "release production --key release.key --file 1.onnx"


class Operator(Fleet):
    def __init__(self, folder, monkeypatch):
        super().__init__(folder)
        self.client = Client(
            "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=self.control_plane.client()._transport
        )
        self._monkeypatch = monkeypatch
        monkeypatch.chdir(folder)
        monkeypatch.setattr(connect, "optional_client", lambda *_, **__: contextlib.nullcontext(self.client))
        monkeypatch.setattr(release_client, "POLL_S", 0.0)
        for number in (1, 2):
            lineage = {"run": "digits", "round": number, "parameters_digest": f"model-{number}"}
            tabular_artifact(folder / f"{number}.onnx", bias=number, lineage=lineage)
        self.policy = self.fl("key release.key").stdout

    def fl(self, line):
        return CliRunner().invoke(model.app, line.split(), catch_exceptions=False)

    def between_polls(self, *steps):
        """Run one step, and the scheduler, after each poll of a command that follows a rollout."""
        remaining, poll = list(steps), release_client._poll

        def polls(client, row):
            for serving in poll(client, row):
                yield serving
                remaining.pop(0)()
                self.advance()

        self._monkeypatch.setattr(release_client, "_poll", polls)


@pytest.fixture
def operator(tmp_path, monkeypatch):
    made = Operator(tmp_path, monkeypatch)
    yield made
    made.store.close()


def test_a_site_with_the_printed_policy_accepts_the_release(operator, tmp_path):
    assert operator.fl("key release.key").stdout == operator.policy
    policy = load(ServingPolicy, tomllib.loads(operator.policy)["serving"])
    operator.fl(f"{RELEASE} --shadow 1h30m --max-error-rate 0.05 --max-disagreement 0.2 --detach")
    with operator.store.read() as session:
        (assignment,) = registry.assignments(session, "lyon")
        release = signing.verify(assignment.release, policy.keys)
        stored = registry.file_for(session, operator.home, "lyon", release.digest)
    assert policy.allows(release.project, release.alias)
    assert (release.shadow_s, release.limits.max_error_rate, release.limits.max_disagreement) == (5400, 0.05, 0.2)
    assert stored.read_bytes() == (tmp_path / "1.onnx").read_bytes()


@pytest.mark.parametrize("step", ["upload_artifact", "create_release"])
@pytest.mark.parametrize("has_arrived", [False, True])
def test_repeating_an_interrupted_release_does_each_step_once(operator, monkeypatch, step, has_arrived):
    call = getattr(operator.client, step)

    def interrupted(*arguments, **options):
        if has_arrived:
            call(*arguments, **options)
        raise UnreachableError("the connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(operator.client, step, interrupted)
        with pytest.raises(UnreachableError):
            operator.fl(f"{RELEASE} --canary region=north --detach")
    for _ in range(2):
        assert json.loads(operator.fl(f"{RELEASE} --canary region=north --detach --json").stdout)["number"] == 1
    assert [row.action for row in operator.audited()] == ["release.upload", "release.start"]


def test_repeating_a_release_uploads_its_missing_artifact(operator):
    operator.fl(f"{RELEASE} --detach")
    (path,) = operator.home.artifacts.glob("*/*")
    path.unlink()
    operator.fl(f"{RELEASE} --detach")
    assert path.exists()
    assert len(operator.serving().releases) == 1


def test_other_limits_make_a_new_release_but_cannot_bypass_a_canary_phase(operator):
    operator.fl(f"{RELEASE} --detach")
    operator.fl(f"{RELEASE} --window 50 --canary region=north --detach")
    with pytest.raises(BusyError, match="v2 is still in its canary phase"):
        operator.fl(f"{RELEASE} --window 50 --detach")
    assert operator.versions() == {"berlin": 2, "oslo": 2, "lyon": 1}


def test_a_file_of_another_model_cannot_bypass_promotion(operator):
    with pytest.raises(ConfigError, match="exported from run digits, round 2, but production is model 1"):
        operator.fl("release production --key release.key --file 2.onnx")
    assert operator.audited() == []


def test_the_command_follows_the_rollout_until_it_waits(operator):
    operator.between_polls(lambda: operator.report("lyon", 1, "active"), lambda: operator.wait(60))
    with pytest.raises(BusyError, match="waits for your decision: too little traffic during the soak at lyon"):
        operator.fl(f"{RELEASE} --canary region=south --soak 1m")


@pytest.mark.parametrize("command", ["continue production"])
def test_continue_needs_no_key_and_reports_a_site_that_failed(operator, command):
    operator.fl(f"{RELEASE} --canary region=south --detach")
    operator.report("lyon", 1, "active")
    operator.between_polls(lambda: operator.report("oslo", 1, "active"), lambda: operator.report("berlin", 1, "failed"))
    with pytest.raises(SitesError, match="failed at berlin; the other sites keep it"):
        operator.fl(command)
    assert operator.serving().releases[0].state == "completed"


def test_a_halted_release_is_repeated_only_with_retry(operator):
    command = f"{RELEASE} --canary region=south"
    operator.between_polls(lambda: operator.report("lyon", 1, "refused", reason="unknown signer"))
    with pytest.raises(SitesError, match="v1 was halted: canary lyon refused it: unknown signer"):
        operator.fl(command)
    operator.promote(1)
    with pytest.raises(ConfigError, match="which is halted"):
        operator.fl(command)
    for _ in range(2):
        operator.fl(f"{command} --retry --detach")
    assert operator.assigned("lyon") == (2, (1,))


def test_without_a_site_that_allows_the_model_the_command_prints_the_policy_and_returns(operator):
    for site in LABELS:
        operator.report_models(site, ())
    assert operator.policy in operator.fl(RELEASE).stderr


def test_repeating_withdraw_does_not_withdraw_the_release_before(operator):
    operator.roll_out(1)
    operator.roll_out(2)
    assert "withdrew production v2" in operator.fl("withdraw production").stderr
    assert "v2 is already withdrawn" in operator.fl("withdraw production").stderr
    assert (operator.assigned("lyon"), operator.client.model("production").number) == ((1, (2,)), 2)
    operator.fl("withdraw production --model-version 1")
    assert operator.assigned("lyon") == (0, (1, 2))


def test_after_a_rollback_the_previous_model_needs_no_new_release(operator):
    operator.fl(f"{RELEASE} --detach")
    operator.promote(2)
    operator.fl("release production --key release.key --file 2.onnx --detach")
    assert "withdrew production v2" in operator.fl("rollback production").stderr
    assert "v1 is already the release of model 1" in operator.fl(f"{RELEASE} --detach").stderr
    operator.promote(2)
    operator.fl("release production --key release.key --file 2.onnx --detach")
    assert operator.assigned("lyon") == (3, (2,))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--shadow 60", "--shadow is '60', which is not a duration"),
        ("--shadow 366d", "at most 365d"),
        ("--soak 1h", "--soak applies to the canary sites"),
        ("--canary north", "is not a label"),
        ("--canary region=north --canary region=south", "two values"),
        ("--sites ,", "names no site"),
        ("--max-disagreement 0.1", "measured in shadow mode"),
        ("--max-error-rate nan", "max_error_rate"),
    ],
)
def test_invalid_options_are_refused_before_anything_is_read(options, message):
    with pytest.raises(ConfigError, match=message):
        CliRunner().invoke(model.app, f"{RELEASE} {options}".split(), catch_exceptions=False)


@pytest.mark.parametrize(("text", "seconds"), [("0", 0), ("90s", 90), ("1.5h", 5400), ("1d12h", 129_600)])
def test_a_duration_is_parsed_to_seconds(text, seconds):
    assert parse_duration("--soak", text) == seconds
