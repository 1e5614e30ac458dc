"""What was revoked after a backup is exported as commands, and is revoked again once they have run on the restore."""

import contextlib
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from fl import __version__, cli
from fl.errors import ConfigError
from server import backup
from server.actions import Actions, recovery
from server.actions import revocations as revocations_module
from server.actions.users import find_user
from server.home import Home
from server.registry.registrar import Registrar
from server.store.tables import Pipeline, Run, User
from tests.support import members, old_release
from tests.support.control_planes import OPERATOR, a_run
from tests.support.releases import Fleet


@pytest.fixture
def actions(tmp_path):
    with contextlib.closing(members.make_centre(tmp_path / "home")) as centre:
        yield Actions(centre)


PREVIOUS = "f28274a1"
BEFORE = """
import json
from pathlib import Path
import members
from server import backup
from server.actions import Actions
from server.store.audit import Actor

actor = Actor(who="operator", via="cli")
centre = members.make_centre(Path("home").resolve())
actions, tokens = Actions(centre), {}
for name in ("kept", "revoked", "held", "renamed", "rekeyed", "cleared", "gone"):
    members.join(centre, name)
actions.sites.invite(actor, "invited")
actions.sites.revoke(actor, "gone")
for name in ("ada", "eve", "max", "zoe"):
    actions.users.add_user(actor, name, "operator")
    actions.users.set_permission(actor, name, "submit-code", is_granted=True)
    tokens[name] = actions.users.add_token(actor, name).secret
backup.write(centre.home, Path("before.backup").resolve())
centre.close()
Path("tokens.json").write_text(json.dumps(tokens))
"""


@pytest.fixture(params=["current", pytest.param("previous", marks=pytest.mark.extended)])
def shell(request, tmp_path):
    """Run shell commands with the release that writes and restores the backup, and with its ``members.py``."""
    if request.param == "current":
        python = sys.executable
        source = Path(members.__file__).read_bytes()
    else:
        python = old_release.install(tmp_path / "previous", PREVIOUS)
        source = subprocess.check_output(["git", "show", f"{PREVIOUS}:tests/support/members.py"], cwd=old_release.ROOT)
    (tmp_path / "members.py").write_bytes(source)
    environment = os.environ | {"PATH": f"{Path(python).parent}{os.pathsep}{os.environ['PATH']}"}
    environment.pop("PYTHONPATH", None)

    def run(commands):
        argv = ["sh", "-ec", commands]
        done = subprocess.run(argv, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stderr

    return run


@pytest.mark.extended
def test_the_script_ends_all_access_that_ended_after_the_backup(shell, tmp_path, capsys, request):
    shell(f"python -c {shlex.quote(BEFORE)}")
    file = tmp_path / "before.backup"
    tokens = json.loads((tmp_path / "tokens.json").read_text())
    centre = Registrar(Home(tmp_path / "home"))
    request.addfinalizer(centre.close)
    actions = Actions(centre)
    users = actions.users

    for name in ("revoked", "rekeyed", "invited"):
        actions.sites.revoke(OPERATOR, name)
    members.join(centre, "rekeyed", again=True)
    members.join(centre, "late")
    for name in ("held", "cleared"):
        actions.sites.quarantine(OPERATOR, name)
    actions.sites.release(OPERATOR, "cleared")
    actions.sites.rename(OPERATOR, "renamed", "other")
    for name in ("eve", "zoe"):
        users.disable_user(OPERATOR, name)
    users.enable_user(OPERATOR, "zoe")  # without her old token
    users.set_role(OPERATOR, "max", "viewer", ["sepsis", "heart"])
    users.set_permission(OPERATOR, "max", "submit-code", is_granted=False)
    with actions.store.write() as session:
        session.add(User(name="sam", role="viewer", subject="issuer sam", created_s=1.0, disabled_s=2.0))

    capsys.readouterr()
    assert cli.run(["server", "revocations", str(file), "--home", str(centre.home.path)]) == 0
    script, warnings = capsys.readouterr()
    assert all(words in warnings for words in ("site late enrolled", "site rekeyed enrolled", "user sam is disabled"))
    restored = Home(tmp_path / "restored")
    (tmp_path / "revocations.sh").write_text(script)
    shell("fl server restore before.backup --suspend --home restored; sh revocations.sh --home restored")

    with contextlib.closing(Registrar(restored)) as back:
        states = {record.site: record.state for record in back.registry.all()}
        assert {site for site, state in states.items() if state != "revoked"} == {"kept", "cleared", "held"}
        assert (states["kept"], states["cleared"], states["held"]) == ("active", "active", "quarantined")
        people = {name: Actions(back).users.find_token(secret) for name, secret in tokens.items()}
        access = {name: (person.role, person.projects) for name, person in people.items() if person}
        assert access == {"ada": ("operator", None), "max": ("viewer", ("heart", "sepsis"))}
        with back.registry.store.read() as session:
            rows = [find_user(session, name) for name in tokens]
            assert [row.name for row in rows if row.disabled_s] == ["eve"]
            assert [row.name for row in rows if not row.may_submit_code] == ["max"]
        assert recovery.unconfirmed(back.registry, restored) is None


def test_withdrawn_releases_suspended_pipelines_and_stopped_runs_do_not_continue(shell, tmp_path):
    fleet, file = Fleet(tmp_path), tmp_path / "before.backup"
    actions = fleet.actions
    fleet.roll_out(1)
    fleet.roll_out(2)
    with actions.store.write() as session:
        session.add_all([a_run("stopped-later"), a_run("continues")])
        for name in ("suspended-later", "scheduled"):
            keys = {"definition": "{}", "author": "local", "author_via": "cli", "created_s": 1.0, "changed_s": 1.0}
            session.add(Pipeline(project="default", name=name, **keys))
    backup.write(actions.home, file)
    actions.releases.withdraw(OPERATOR, "production", "default", 2)
    with actions.store.write() as session:
        session.query(Run).filter_by(name="stopped-later").one().state = "stopped"
        session.query(Pipeline).filter_by(name="suspended-later").one().suspended_by = "ada"
    revocations = revocations_module.since(file, actions.registrar)
    (tmp_path / "revocations.sh").write_text(revocations.script())
    shell("sh revocations.sh --help")  # parses each command; these need a running centre
    assert [" ".join(command) for command in revocations.commands] == [
        "model withdraw production --model-version 2 --project default",
        "pipeline suspend suspended-later --project default",
        "run stop stopped-later",
        "server confirm --yes",
    ]


def test_a_rotated_ca_is_a_manual_step(actions, tmp_path, capsys):
    backup.write(actions.home, file := tmp_path / "before.backup")
    actions.server.rotate_authority(OPERATOR, at_once=True)
    capsys.readouterr()
    assert cli.run(["server", "revocations", str(file), "--json", "--home", str(actions.home.path)]) == 0
    (step,) = json.loads(capsys.readouterr().out)["manual"]
    assert "rotate-ca" in step


def test_changed_settings_and_the_loss_of_every_admin_are_manual_steps(actions, tmp_path):
    settings = actions.home.config_file.read_text()
    actions.home.config_file.write_text(settings + "\n[access]\nanonymous_view = true\n")
    actions.users.add_user(OPERATOR, "zoe", "admin")
    backup.write(actions.home, file := tmp_path / "before.backup")
    actions.home.config_file.write_text(settings)
    actions.users.add_user(OPERATOR, "yan", "admin")
    actions.users.disable_user(OPERATOR, "zoe")
    admin, differences = revocations_module.since(file, actions.registrar).manual
    assert "--role admin" in admin
    assert differences.startswith("server.toml differs in access;")


def test_only_the_centre_that_wrote_the_backup_and_ran_on_can_export(actions, tmp_path):
    actions.users.add_user(OPERATOR, "ada")
    backup.write(actions.home, file := tmp_path / "before.backup")
    recovery.restore(file, Home(tmp_path / "restored"), OPERATOR)
    members.make_home(tmp_path / "other")
    for name, words in (("restored", "is not confirmed"), ("other", "another centre")):
        with contextlib.closing(Registrar(Home(tmp_path / name))) as centre, pytest.raises(ConfigError, match=words):
            revocations_module.since(file, centre)


def test_the_chart_backs_up_once_before_another_release_starts(actions, tmp_path):
    (backups := tmp_path / "backups").mkdir()
    options = ["--home", actions.home.path, "--settings", actions.home.config_file, "--backups", backups]
    for _ in range(2):
        assert cli.run(["server", "prepare", *map(str, options)]) == 0
    (before,) = backups.glob(f"before-{__version__}-*.backup")
    assert backup.read(before)["includes_journals"]
