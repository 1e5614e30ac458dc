"""Restoring a centre with its sites, users and runs suspended, and confirming them."""

import contextlib
import json
import shutil
import tarfile
import types

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from sqlalchemy import select

from fl import cli
from fl.errors import ConfigError, RefusedError
from fl.journal.event_log import Journal, load_state
from fl.runfile import RunConfig
from fl.secagg.identity import Identity
from fl.secagg.roster import check_newer, parse_roster, roster_hash, sign_roster
from server import backup
from server.actions import Actions, recovery
from server.home import Home
from server.registry.registrar import Registrar
from server.registry.roster import Rosters
from server.store import audit
from server.store.backends import VARIABLE
from server.store.tables import Run
from tests.server.api.test_oidc import a_control_plane, sign_in
from tests.support import members, provider
from tests.support.control_planes import OPERATOR, a_run

RUN = "20261126-digits"
CONFIG = RunConfig.from_dict({"task": {"name": "digits"}, "run": {"rounds": 3}}).to_dict()


@pytest.fixture(scope="module")
def lost(tmp_path_factory):
    """A centre's backups, after which lyon and the user eve were revoked and turin enrolled."""
    folder = tmp_path_factory.mktemp("lost")
    centre = members.make_centre(folder / "home")
    actions = Actions(centre)
    sites = {name: members.join(centre, name) for name in ("berlin", "lyon", "oslo")}
    actions.sites.quarantine(OPERATOR, "oslo", "under review")
    invitation = actions.sites.invite(OPERATOR, "turin")
    tokens = {}
    for name in ("ada", "eve", "max"):
        actions.users.add_user(OPERATOR, name)
        tokens[name] = actions.users.add_token(OPERATOR, name).secret
    actions.users.disable_user(OPERATOR, "max")
    Journal.create(centre.home.runs / RUN, CONFIG).close()
    with actions.store.write() as session:
        session.add(a_run(RUN, config=json.dumps(CONFIG), submitted_by="local"))
    backup.write(centre.home, folder / "fedfleet-1.backup", journals="none")
    backup.write(centre.home, folder / "fedfleet-2.backup", journals="unfinished")
    actions.sites.revoke(OPERATOR, "lyon")
    actions.users.disable_user(OPERATOR, "eve")
    members.ask(centre, invitation, members.make_keys())
    roster = centre.rosters.signed()
    centre.close()
    return types.SimpleNamespace(folder=folder, sites=sites, tokens=tokens, invitation=invitation, roster=roster)


@contextlib.contextmanager
def restored(file, path):
    recovery.restore(file, Home(path), OPERATOR)
    nodes = members.SuperLinkNodes()
    with contextlib.closing(Registrar(Home(path), connect=lambda: nodes)) as registrar:
        yield Actions(registrar)


@pytest.fixture(params=["sqlite", "postgresql"])
def actions(lost, tmp_path, request, monkeypatch):
    if request.param == "postgresql":
        monkeypatch.setenv(VARIABLE, request.getfixturevalue("postgres").database())
    with restored(lost.folder / "fedfleet-2.backup", tmp_path / "home") as found:
        yield found


def states(actions):
    with actions.store.read() as session:
        runs = dict(session.execute(select(Run.name, Run.state)).all())
    return {record.site: record.state for record in actions.registrar.registry.all()} | runs


def signed_in(actions, lost):
    return {name for name, secret in lost.tokens.items() if actions.users.find_token(secret)}


def test_nobody_has_access_until_the_operator_confirms(lost, actions):
    centre = actions.registrar
    assert centre.site_of_certificate(lost.sites["lyon"].certificate).state == "quarantined"
    assert (states(actions)[RUN], signed_in(actions, lost)) == ("paused", set())
    with pytest.raises(RefusedError, match="withdrawn"):  # it was used after the backup
        members.ask(centre, lost.invitation, members.make_keys())
    pending = recovery.unconfirmed(centre.registry, actions.home)
    assert (list(pending.sites), list(pending.users)) == (["berlin", "lyon"], ["ada", "eve"])
    assert (pending.runs, pending.withdrawn_join_tokens) == ([recovery.PausedRun(RUN, 0)], ["turin"])

    before = states(actions)
    with pytest.raises(ConfigError, match="suspended no site lyons"):
        recovery.confirm(actions, OPERATOR, revoke=["lyons"])
    assert states(actions) == before

    recovery.confirm(actions, OPERATOR, revoke=["lyon"], disable=["eve"])
    expected = {"berlin": "active", "lyon": "revoked", "oslo": "quarantined", "turin": "invited", RUN: "queued"}
    assert states(actions) == expected
    assert centre.site_of_certificate(lost.sites["berlin"].certificate).node_id
    actions.users.enable_user(OPERATOR, "eve")
    assert signed_in(actions, lost) == {"ada"}
    roster, seen = centre.rosters.current(), parse_roster(lost.roster)
    check_newer(roster, b"", seen_version=seen.version, seen_digest=roster_hash(lost.roster))
    assert roster.active() == ["berlin", "oslo"]
    with actions.store.read() as session:
        audit.verify(audit.rows(session))
    with pytest.raises(ConfigError, match="awaits confirmation"):
        recovery.confirm(actions, OPERATOR)


def test_a_backup_of_an_unconfirmed_centre_is_confirmed_like_the_first(lost, tmp_path):
    with restored(lost.folder / "fedfleet-2.backup", tmp_path / "first") as first:
        backup.write(first.home, tmp_path / "again", journals="all")
    with restored(tmp_path / "again", tmp_path / "second") as second:
        recovery.confirm(second, OPERATOR, quarantine=["lyon"])
        assert [states(second)[name] for name in ("berlin", "lyon", RUN)] == ["active", "quarantined", "queued"]
        assert signed_in(second, lost) == {"ada", "eve"}


def test_a_backup_of_an_unconfirmed_centre_cannot_skip_the_confirmation(lost, tmp_path):
    with restored(lost.folder / "fedfleet-2.backup", tmp_path / "first") as first:
        backup.write(first.home, tmp_path / "again")
    recovery.restore(tmp_path / "again", home := Home(tmp_path / "second"), OPERATOR, suspend=False)
    with contextlib.closing(Registrar(home)) as centre:
        assert list(recovery.unconfirmed(centre.registry, home).sites) == ["berlin", "lyon"]


def test_the_metrics_token_and_single_sign_on_wait_for_the_confirmation(lost, tmp_path):
    (tmp_path / "scrape").write_text("scraper")
    (tmp_path / "scrape").chmod(0o600)
    with restored(lost.folder / "fedfleet-2.backup", tmp_path / "home") as actions, provider.serving() as idp:
        options = {"centre": actions.registrar, "access": {"metrics_token_file": tmp_path / "scrape"}}
        plane = a_control_plane(tmp_path, idp, options=options)
        idp.claims["sub"] = "a user whom the backup does not have"

        def statuses():
            return plane.client("scraper").get("/metrics").status_code, sign_in(plane, idp)[1].status_code

        assert statuses() == (403, 401)
        recovery.confirm(actions, OPERATOR)
        assert statuses() == (200, 303)


@pytest.mark.parametrize("is_copied", [True, False])
def test_a_run_of_a_format_1_backup_resumes_only_if_its_journal_was_copied(lost, tmp_path, is_copied):
    assert [backup.read(lost.folder / f"fedfleet-{number}.backup")["format"] for number in (1, 2)] == [1, 2]
    with restored(lost.folder / "fedfleet-1.backup", tmp_path / "home") as actions:
        if is_copied:
            shutil.copytree(lost.folder / "home" / "runs", actions.home.runs)
        recovery.confirm(actions, OPERATOR)
        assert states(actions)[RUN] == ("queued" if is_copied else "paused")
        assert not is_copied or load_state(actions.home.runs / RUN).round_offset


def test_a_draft_after_a_restore_is_newer_than_any_lost_roster_until_one_is_installed(tmp_path):
    signer, rosters = Identity("authority", Ed25519PrivateKey.generate()), Rosters(tmp_path)
    rosters.create(signer.public)
    rosters.update(lambda: {"berlin": bytes(32)})
    signed = sign_roster(parse_roster(rosters.draft_file.read_bytes()), signer)
    rosters.install(signed)
    rosters.skip_versions(1e9)
    assert "needs to be signed" in rosters.update(lambda: {"berlin": bytes(32)})
    assert parse_roster(rosters.draft_file.read_bytes()).version == 10**9
    rosters.install(signed)
    assert "needs to be signed" not in rosters.update(lambda: {"berlin": bytes(32)})


def test_the_commands_report_the_rollback_and_ask_before_they_confirm(lost, tmp_path, capsys):
    def fl(*words, status=0):
        assert cli.run(["server", *words, "--home", str(tmp_path / "home")]) == status
        return "".join(capsys.readouterr())

    report = fl("restore", str(lost.folder / "fedfleet-2.backup"))
    for text in (
        "rolled back",
        "lyon",
        "eve",
        "paused after round 0",
        "fl server site rejoin turin",
        "fl server confirm",
    ):
        assert text in report
    assert "--yes" in fl("confirm", status=2)
    assert list(json.loads(fl("show", "--json"))["unconfirmed_restore"]["sites"]) == ["berlin", "lyon"]
    assert "site lyon is revoked" in fl("confirm", "--yes", "--revoke-site", "lyon")
    assert json.loads(fl("show", "--json"))["unconfirmed_restore"] is None


@pytest.mark.parametrize(
    ("number", "options", "is_terminal", "outcome"),
    [
        (1, [], False, "suspended"),
        (1, [], True, "suspended"),
        (1, ["--suspend"], False, "suspended"),
        (2, [], False, "suspended"),
        (2, ["--confirm"], True, "confirmed"),
    ],
)
def test_only_a_confirmed_restore_keeps_access(
    lost, tmp_path, capsys, monkeypatch, number, options, is_terminal, outcome
):
    monkeypatch.setattr("sys.stdin", types.SimpleNamespace(isatty=lambda: is_terminal))
    file, home = lost.folder / f"fedfleet-{number}.backup", Home(tmp_path / "home")
    assert cli.run(["server", "restore", str(file), *options, "--home", str(home.path)]) == 0
    assert ("then fl server confirm" in capsys.readouterr().err) == (outcome == "suspended")
    with contextlib.closing(Registrar(home)) as centre:
        actions = Actions(centre)
        found = (states(actions)["lyon"], states(actions)[RUN], signed_in(actions, lost))
        if outcome == "suspended":
            assert found == ("quarantined", "paused", set())
        else:
            assert found == ("active", "running", {"ada", "eve"})
            assert centre.rosters.current().version > parse_roster(lost.roster).version
            assert recovery.unconfirmed(centre.registry, home) is None


def test_prepare_restores_only_into_an_empty_directory_and_only_on_request(lost, tmp_path, capsys):
    home, backups = Home(tmp_path / "home"), tmp_path / "backups"
    backups.mkdir()
    for file in lost.folder.glob("*.backup"):
        shutil.copy(file, backups)
    (tmp_path / "server.toml").write_text('addresses = ["fl.example.org:8443"]\n')

    def prepare(*words, status=0):
        options = ["--home", home.path, "--settings", tmp_path / "server.toml", "--backups", backups]
        assert cli.run(["server", "prepare", "--roster-key-here", *map(str, options), *words]) == status
        return "".join(capsys.readouterr())

    assert "the newest is fedfleet-2.backup" in prepare(status=2)
    assert "has no backup missing.backup" in prepare("--restore", "missing.backup", status=2)
    assert not home.path.exists()
    (tmp_path / ".home.part" / "ca").mkdir(parents=True)  # left by a pod that was killed while it restored
    (backups / "fedfleet-3.backup").write_bytes((backups / "fedfleet-2.backup").read_bytes()[:-4])
    assert "from " + str(backups / "fedfleet-2.backup") in prepare("--restore", "latest")
    assert (home.config().addresses, (home.runs / RUN).is_dir()) == (("fl.example.org:8443",), True)
    assert cli.run(["server", "confirm", "--yes", "--revoke-site", "lyon", "--home", str(home.path)]) == 0
    for key in home.path.rglob("*.key"):
        key.chmod(0o660)  # as the kubelet does for another fsGroup
    assert "nothing was restored" in prepare("--restore", "fedfleet-1.backup")
    assert {key.stat().st_mode & 0o777 for key in home.path.rglob("*.key")} == {0o600}
    with contextlib.closing(Registrar(home)) as centre:
        assert centre.registry.show("lyon").state == "revoked"

    shutil.rmtree(home.path)
    assert "created" in prepare("--restore", "none")
    for file in backups.iterdir():
        file.unlink()
    for _ in range(2):
        prepare()
    (first,) = backups.iterdir()
    with tarfile.open(first) as tar:
        assert tar.extractfile("ca/0001.key").read() == (home.ca / "0001.key").read_bytes()
