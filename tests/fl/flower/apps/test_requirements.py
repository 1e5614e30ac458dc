"""The centre's check of an app's requirements: which sites it asks, what it warns about, and when it stops the run."""

from types import SimpleNamespace

import pytest
from flwr.app import ConfigRecord, Error, Message, RecordDict

from fl import cli
from fl.errors import RunError
from fl.flower.apps import requirements
from fl.flower.apps.grid import AppGrid
from fl.flower.apps.requirements import CENTRE_FIX, SITE_FIX
from fl.flower.wire.messages import REFUSED, ensure_identity
from fl.journal import events
from fl.journal.app_run import AppRun
from fl.protocol.requirements import REPORT_KEY, Report, Unmet
from fl.system.processes import supervision
from tests.support.wheels import app_files, app_requiring

BUNDLE = app_requiring(["numpy>=1", "pytest @ https://user:secret@example.invalid/pytest.whl"])
BLOCKED = Report((Unmet(0, "version", "0.9 is installed"), Unmet(1, "missing")), cannot_start=True)
SILENT = object()


class Sites(AppGrid):
    """Online sites, each with its report, the reason of its refusal, or ``SILENT``."""

    run = set_run = None

    def __init__(self, answers):
        self.answers, self.names, self.pushed = answers, dict(enumerate(answers, 10)), {}

    def get_nodes(self):
        return [SimpleNamespace(node_id=node) for node in self.names]

    def site_of(self, node_id):
        return self.names[node_id]

    def push_messages(self, messages):
        for message in messages:
            message.metadata.__dict__["_message_id"] = self.names[message.metadata.dst_node_id]
            self.pushed[message.metadata.message_id] = message
        return list(self.pushed)

    def pull_messages(self, message_ids):
        for site in message_ids:
            if isinstance(answer := self.answers[site], Report):
                content = RecordDict({REPORT_KEY: ConfigRecord({REPORT_KEY: answer.encode()})})
                yield Message(content, reply_to=self.pushed[site])
            elif answer is not SILENT:
                yield Message(Error(REFUSED, answer), reply_to=self.pushed[site])


@pytest.fixture
def journal(tmp_path):
    with AppRun(app="tests/probe").create_journal(tmp_path / "run", durable=False) as journal:
        yield journal


@pytest.fixture
def check(journal):
    """Return a function that starts the run with some sites, and returns those that were asked."""
    ensure_identity()

    def check(bundle=BUNDLE, **answers):
        journal.append(events.RunStarted(pid=1, host="centre"))
        grid = Sites(answers)
        requirements.check(grid, journal, bundle)
        return sorted(grid.pushed)

    return check


def test_met_requirements_give_no_warning_and_an_app_without_any_asks_no_site(check, journal):
    assert check(a=Report(), b=Report()) == ["a", "b"]
    assert check(app_requiring([]), a=Report()) == []
    assert journal.state.warnings == []


def test_the_run_stops_if_no_online_site_can_import_the_client_app(check):
    with pytest.raises(RunError) as failure:
        check(a=BLOCKED, b=BLOCKED, c=Report((Unmet(0, "missing"),), cannot_start=True))
    assert failure.value.message == (
        "no online site can import the ClientApp; "
        f"missing: pytest, numpy>=1 (0.9 is installed) at a, b; numpy>=1 at c: {SITE_FIX}"
    )


def test_the_run_continues_with_warnings_if_any_site_may_be_able_to_run_it(check, journal, capsys, monkeypatch):
    monkeypatch.setattr(requirements, "STRAGGLER_TIMEOUT_S", 0.0)
    monkeypatch.setattr(requirements, "WAIT_SLICE_S", 0.0)
    unused = Report((Unmet(1, "missing"), Unmet(99, "missing")))
    answers = {"a": BLOCKED, "b": unused, "c": unused, "e": "not allowed\x1b", "f": SILENT, "g": Report()}
    expected = [
        f"a lacks pytest, numpy>=1 (0.9 is installed), so the ClientApp will fail there: {SITE_FIX}",
        f"b, c lack pytest: if the ClientApp needs them, {SITE_FIX}",
        "requirements not checked at e: not allowed ",
        "requirements not checked at f: no reply in time; the site may be busy",
    ]
    for _ in range(2):
        assert check(**answers) == ["a", "b", "c", "e", "f", "g"]
        assert journal.state.warnings == expected
    assert f"warning: {expected[0]}" in capsys.readouterr().err


def test_an_unchecked_site_or_a_restart_keeps_the_run_from_stopping(check, journal):
    check(a=BLOCKED, b="not allowed")
    check(a=BLOCKED)
    check()
    assert journal.state.warnings[-1] == "requirements not checked at the sites: none is online yet"


def test_a_run_that_has_begun_a_round_is_not_checked_again(check, journal):
    counts = dict.fromkeys(("round", "attempt", "seed", "online", "wanted", "quorum"), 1)
    journal.append(events.RoundOpened(**counts, cohort=("a",), deadline_s=0.0, model_digest=""))
    assert check(a=BLOCKED) == []


def test_the_centre_stops_the_run_only_for_a_package_that_the_server_app_imports(check, journal):
    check(app_requiring(["absent-tool"], client="import absent"), a=Report())
    assert journal.state.warnings == [f"the centre lacks absent-tool: if the ServerApp needs them, {CENTRE_FIX}"]
    with pytest.raises(
        RunError, match=f"^the centre lacks absent-tool, and the ServerApp imports absent: {CENTRE_FIX}"
    ):
        check(app_requiring(["absent-tool"], server="import absent"), a=Report())


def test_fl_run_check_warns_about_what_this_computer_lacks(tmp_path, capsys):
    for path, text in app_files(["numpy", "absent-tool>=2"], client="import undeclared").items():
        (tmp_path / path).write_text(text)
    assert cli.run(["run", "check", str(tmp_path)]) == 0
    out, err = capsys.readouterr()
    assert "can be run" in out
    assert "this computer lacks absent-tool>=2;" in err
    assert "the ClientApp imports undeclared, which this computer lacks" in err


def test_flowers_own_installation_of_dependencies_is_off_even_if_the_environment_enables_it(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION", "0")
    assert supervision.environment(home=tmp_path)["FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION"] == "1"
