"""Actions on runs, models and sites: each is committed together with its audit log entry, or not at all."""

import json
import shutil
from pathlib import Path

import pytest

from fl.config import names
from fl.errors import BusyError, ConfigError, InputError, StorageError
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_config, load_state
from server.actions import Actions
from server.events.hub import EventHub
from server.home import Home
from server.store import audit
from server.store.audit import Actor
from server.store.tables import Model, Run, Site
from server.views.model.models import alias_history, aliases, model
from tests.support import members

ADA = Actor(who="ada", via="web", address="192.0.2.1")
HERE = Actor(who="local", via="cli")
RUN_FILE = '[task]\nname = "digits"\n[run]\nname = "trial"\nrounds = 3\n'


@pytest.fixture
def actions(tmp_path):
    poked = []
    made = Actions(members.make_centre(tmp_path / "home"), EventHub(), poke=lambda: poked.append(1))
    made.poked = poked
    yield made
    made.registrar.close()


def rows(actions):
    with actions.store.read() as session:
        return [(row.action, row.subject, json.loads(row.after or "null")) for row in audit.rows(session)]


def run(actions, name):
    with actions.store.read() as session:
        return session.query(Run).filter_by(name=name).one()


def test_a_run_that_is_submitted_has_a_journal_and_a_place_in_the_queue(actions):
    actions.sites.invite(ADA, "north-1")
    actions.sites.label(ADA, "north-1", {"region": "north"})
    text = f"secagg = false\nround.min_online = 1\n{RUN_FILE}"
    name = actions.runs.submit(ADA, text, project="xray", priority=5, sites={"region": "north"}, start_s=9.0)
    found = run(actions, name)
    assert (found.state, found.project, found.priority, found.rounds_wanted) == ("queued", "xray", 5, 3)
    assert (json.loads(found.sites), found.start_s, found.submitted_by) == ({"region": "north"}, 9.0, "ada")
    assert json.loads(found.config) == load_config(actions.home.path / "runs" / name)
    assert load_config(actions.home.path / "runs" / name)["round"]["sites"] == ["north-1"]
    action, subject, after = rows(actions)[-1]
    assert (action, subject, after["project"]) == ("run.start", name, "xray")
    assert actions.poked == [1]


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("[task]\nname =", "the run file is not TOML"),
        ('[task]\nname = "digts"\n', "did you mean digits"),
        ('[task]\nname = "digits"\n[run]\nround = 3\n', "did you mean run.rounds"),
        ('[task]\nname = "my:Task"\n', "its module was not submitted"),
        ('[task]\nname = "tabular"\ntarget = "y"\ncolumns = ["x"]\nfilter = "x > 1"', "not to a network"),
    ],
)
def test_a_run_file_that_cannot_be_used_leaves_nothing_behind(actions, text, complaint):
    with pytest.raises(ConfigError) as refused:
        actions.runs.submit(ADA, text)
    assert complaint in f"{refused.value.message} {refused.value.hint}"
    assert rows(actions) == []
    assert not list((actions.home.path / "runs").glob("*"))


def test_a_custom_task_is_copied_into_the_run(actions, tmp_path):
    (tmp_path / "mine.py").write_text("class Task: ...\n")
    name = actions.runs.submit(HERE, '[task]\nname = "mine:Task"\n', beside=tmp_path)
    assert (actions.home.path / "runs" / name / "app" / "mine.py").read_text() == "class Task: ...\n"


def test_a_remote_user_cannot_start_from_an_arbitrary_file_of_the_centre(actions, tmp_path):
    secret = tmp_path / "secret.safetensors"
    secret.write_bytes(b"x")
    text = RUN_FILE + f'initial_model = "{secret}"\n'
    with pytest.raises(InputError, match=r"secret\.safetensors is not in models/ or runs/"):
        actions.runs.submit(ADA, text)
    assert actions.runs.submit(HERE, text)


def test_a_run_follows_only_the_allowed_state_transitions(actions):
    name = actions.runs.submit(ADA, RUN_FILE)
    actions.runs.pause(ADA, name)
    assert run(actions, name).state == "paused"
    with pytest.raises(BusyError, match="is paused and cannot be paused"):
        actions.runs.pause(ADA, name)
    actions.runs.resume(ADA, name)
    actions.runs.stop(ADA, name)
    assert run(actions, name).state == "stopped"
    assert run(actions, name).finished_s is not None
    assert [(action, after) for action, _, after in rows(actions)[1:]] == [
        ("run.pause", {"state": "paused"}),
        ("run.resume", {"state": "queued"}),
        ("run.stop", {"state": "stopped"}),
    ]


def test_the_choice_to_reset_missing_state_is_journaled_once_and_only_with_a_resume_that_can_use_it(actions):
    def choices(name):
        return [choice.user for choice in load_state(actions.home.runs / name).state_resets]

    stateless = actions.runs.submit(ADA, RUN_FILE)
    actions.runs.pause(ADA, stateless)
    with pytest.raises(ConfigError, match="has no site state"):
        actions.runs.resume(ADA, stateless, reset_missing_state=True)
    assert (run(actions, stateless).state, choices(stateless)) == ("paused", [])

    name = actions.runs.submit(ADA, RUN_FILE + "site_state = true")
    with pytest.raises(BusyError, match="cannot be resumed"):
        actions.runs.resume(ADA, name, reset_missing_state=True)
    for is_chosen in (False, True, True):
        actions.runs.pause(ADA, name)
        actions.runs.resume(ADA, name, reset_missing_state=is_chosen)
        assert choices(name) == ["ada"] * is_chosen
    assert rows(actions)[-1] == ("run.resume", name, {"state": "queued", "reset_missing_state": True})


def test_a_run_whose_row_cannot_be_written_leaves_no_journal(actions, monkeypatch):
    def full(*_, **__):
        raise StorageError("the disk is full")

    monkeypatch.setattr(audit, "append", full)
    with pytest.raises(StorageError):
        actions.runs.submit(ADA, RUN_FILE)
    with actions.store.read() as session:
        assert session.query(Run).count() == 0
    assert not list((actions.home.path / "runs").glob("*"))


# ---- models ----


@pytest.fixture
def three(actions):
    """Three models of one run."""
    name = actions.runs.submit(ADA, RUN_FILE)
    with actions.store.write() as session:
        number = session.query(Run).filter_by(name=name).one().number
        for place in (1, 2, 3):
            file = model_path(actions.home.runs / name, place)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(b"%d" % place)
            facts = {"size_bytes": 1, "parameters": 1, "schema_digest": "s", "created_s": 1.0, "digest": "d"}
            session.add(Model(run=number, round=place, **facts))
    return actions


def now(actions, name="production"):
    with actions.store.read() as session:
        return model(session, actions.home, name).number


def test_a_promoted_model_is_kept_after_its_run_is_deleted(three):
    three.models.set_alias(ADA, "production", 2)
    shutil.rmtree(three.home.runs)
    with three.store.read() as session:
        path = model(session, three.home, "production").path
    assert path == str(three.home.path.resolve() / "models" / "2.safetensors")
    with open(path, "rb") as file:
        assert file.read() == b"2"


def test_models_are_found_after_the_state_directory_was_moved(three, tmp_path):
    three.models.set_alias(ADA, "production", 2)
    moved = Home(three.home.path.rename(tmp_path / "elsewhere"))
    with three.store.read() as session:
        for reference, content in (("production", b"2"), ("3", b"3")):
            assert Path(model(session, moved, reference).path).read_bytes() == content


def test_repeated_rollbacks_go_further_back_until_the_first_model(three):
    for number in (1, 2, 3):
        three.models.set_alias(ADA, "production", number)
    three.models.roll_back_alias(ADA, "production")
    assert now(three) == 2
    with three.store.read() as session:
        assert aliases(session)[0].before == 1
    three.models.roll_back_alias(ADA, "production")
    assert now(three) == 1
    with pytest.raises(ConfigError, match="has no version before model 1"):
        three.models.roll_back_alias(ADA, "production")
    three.models.set_alias(ADA, "production", 3)
    three.models.roll_back_alias(ADA, "production")
    assert now(three) == 1
    with three.store.read() as session:
        assert [row.model for row in alias_history(session, "production")] == [1, 3, 1, 2, 3, 2, 1]


def test_an_alias_is_unchanged_if_the_model_file_is_missing(three):
    three.models.set_alias(ADA, "production", 1)
    shutil.rmtree(three.home.runs)
    before = rows(three)
    with pytest.raises(StorageError, match=r"cannot write .*2\.safetensors"):
        three.models.set_alias(ADA, "production", 2)
    assert now(three) == 1
    assert rows(three) == before


@pytest.mark.parametrize("name", ["", "1", "a/b", "..", "x" * 64])
def test_an_invalid_alias_is_refused(three, name):
    with pytest.raises(ConfigError, match="is not valid as a model alias"):
        three.models.set_alias(ADA, name, 1)


# ---- sites ----


def test_each_step_of_a_sites_lifecycle_is_audited(actions):
    token = actions.sites.invite(ADA, "north")
    keys = members.make_keys()
    members.ask(actions.registrar, token, keys)
    actions.sites.quarantine(ADA, "north", "noisy")
    actions.sites.release(ADA, "north")
    actions.sites.revoke(ADA, "north", "left")
    with actions.store.read() as session:
        assert session.query(Site).one().state == "revoked"
    assert [(action, subject) for action, subject, _ in rows(actions)] == [
        ("site.add", "north"),
        ("site.ask", "north"),
        ("site.approve", "north"),
        ("site.quarantine", "north"),
        ("site.release", "north"),
        ("site.revoke", "north"),
    ]
    assert rows(actions)[2][2] == {"state": "active", "reason": "", "fingerprint": keys.public.fingerprint}
    assert rows(actions)[3][2] == {"state": "quarantined", "reason": "noisy"}
    assert token.encode() not in json.dumps(rows(actions))


def test_an_operator_approves_with_the_fingerprint_only(tmp_path):
    actions = Actions(members.make_centre(tmp_path / "home", approval="operator"))
    reply = members.ask(actions.registrar, actions.sites.invite(ADA, "north"), members.make_keys())
    with pytest.raises(ConfigError, match="other keys than 00:00") as refused:
        actions.sites.approve(ADA, "north", "00:00")
    assert reply.fingerprint not in f"{refused.value} {refused.value.hint}"
    actions.sites.approve(ADA, "north", reply.fingerprint)
    assert [action for action, _, _ in rows(actions)] == ["site.add", "site.ask", "site.approve"]
    reply = members.ask(actions.registrar, actions.sites.invite(ADA, "south"), members.make_keys())
    actions.sites.refuse(ADA, "south", "who are you?")
    assert rows(actions)[-1] == ("site.refuse", "south", {"reason": "who are you?"})


def test_a_change_that_is_refused_is_not_in_the_audit(actions):
    actions.sites.invite(ADA, "north")
    before = rows(actions)
    for change in (
        lambda: actions.sites.invite(ADA, "north"),
        lambda: actions.sites.quarantine(ADA, "north"),
        lambda: actions.sites.release(ADA, "north"),
        lambda: actions.sites.revoke(ADA, "nobody"),
        lambda: actions.sites.approve(ADA, "north", "00"),
    ):
        with pytest.raises(ConfigError):
            change()
    assert rows(actions) == before


def test_a_change_whose_audit_row_cannot_be_written_is_undone(actions, monkeypatch):
    token = actions.sites.invite(ADA, "north")
    members.ask(actions.registrar, token, members.make_keys())

    def full(*_, **__):
        raise StorageError("the disk is full")

    monkeypatch.setattr(audit, "append", full)
    with pytest.raises(StorageError):
        actions.sites.revoke(ADA, "north", "left")
    with actions.store.read() as session:
        assert session.query(Site).one().state == "active"


def test_labels_are_added_changed_and_removed(actions):
    actions.sites.invite(ADA, "north-1")
    actions.sites.label(ADA, "north-1", {"region": "north", "gpu": "l4"})
    actions.sites.label(ADA, "north-1", {"region": None, "gpu": "a100"})
    assert rows(actions)[-1] == ("site.label", "north-1", {"labels": {"gpu": "a100"}})
    with pytest.raises(ConfigError, match="is not valid as a label"):
        actions.sites.label(ADA, "north-1", {"a b": "c"})


def test_the_number_of_labels_is_limited(actions):
    actions.sites.invite(ADA, "north")
    actions.sites.label(ADA, "north", {f"l{number}": "x" for number in range(names.MAX_LABELS)})
    with pytest.raises(ConfigError, match="north would have 51 labels, but the limit is 50"):
        actions.sites.label(ADA, "north", {"one": "more"})
    actions.sites.label(ADA, "north", {"l0": None, "one": "instead"})


def test_a_run_whose_labels_match_no_site_is_refused_and_leaves_no_files(actions):
    with pytest.raises(ConfigError, match="no site has the labels region=north"):
        actions.runs.submit(ADA, RUN_FILE, sites={"region": "north"})
    assert not (actions.home.path / "runs").exists()
