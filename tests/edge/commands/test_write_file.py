"""``fl site write-file``, and the commands that a site in a container tells its owner."""

import io
import os

import pytest

from edge.home import Home
from edge.shell import owner_command
from fl import cli
from fl.policy.templates import PRESETS
from tests.support.up import fl

SETTINGS = b'id = "oslo"\ngateways = ["fl.example.org"]\n'
POLICY = PRESETS["strict"].encode()


@pytest.fixture
def home(tmp_path):
    return Home(tmp_path / "site")


@pytest.fixture
def write(home, monkeypatch, capsys):
    def run(name, content):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
        status = cli.run(["site", "write-file", name, "--home", str(home.path)])
        return status, " ".join(capsys.readouterr().err.split())

    return run


@pytest.fixture
def enrolled(home, write):
    write("site.toml", SETTINGS)
    write("policy.toml", POLICY)
    home.certificates.mkdir()
    home.chain.touch()


@pytest.mark.usefixtures("enrolled")
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("site.toml", SETTINGS + b"# a comment\nwork_mib = 5\n"),
        ("policy.toml", b"\xef\xbb\xbf" + POLICY.replace(b"\n", b"\r\n")),
        ("datasets.toml", b'[datasets.default]\npath = "/data"\n'),
        ("secrets/proxy", b"user:\xff"),
        ("keys/policy.pub", b"aB" * 32 + b"\r\n"),
    ],
)
def test_a_file_is_stored_exactly_and_privately(name, content, write, home):
    assert write(name, content)[0] == 0
    assert (home.path / name).read_bytes() == content
    assert (home.path / name).stat().st_mode & 0o777 == 0o600


@pytest.mark.usefixtures("enrolled")
@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("policy.toml", b"\n", "is empty"),
        ("policy.toml", POLICY + b"[", "policy.toml"),
        ("policy.toml", SETTINGS, "policy.toml"),
        ("site.toml", SETTINGS + b"work_mb = 1", "work_mib"),
        ("site.toml", SETTINGS.replace(b"oslo", b"rome"), "belongs to oslo"),
        ("site.toml", SETTINGS + b'[console]\naddress = "0.0.0.0:8600"', "needs TLS"),
        ("datasets.toml", b"[datasets.default]\npth = 1", "pth"),
        ("keys/policy.pub", b"-----BEGIN PRIVATE KEY-----", "never the private key"),
        ("policy.toml.sig", b"ab" * 32, "128 hexadecimal digits"),
        ("keys/node.key", b"key", "not one of the owner's files"),
        ("secrets/../site.toml", b"key", "not one of the owner's files"),
    ],
)
def test_a_bad_file_changes_nothing(name, content, cause, write, home):
    def files():
        return {path: path.read_bytes() for path in home.path.rglob("*") if path.is_file()}

    before = files()
    status, error = write(name, content)
    assert status == 2
    assert cause in error
    assert files() == before


def test_only_the_settings_can_start_a_state_directory(write, home):
    assert write("secrets/proxy", b"user:password")[0] == 2
    assert not home.path.exists()


def test_a_start_before_the_join_leaves_no_policy_that_the_join_would_keep(write, home):
    write("site.toml", SETTINGS)
    done = fl("site", "run", home=home.path)
    assert done.returncode == 2
    assert "oslo has not joined" in done.stderr
    assert not home.policy.exists()


def test_a_key_is_not_read_from_a_terminal(write, home):
    write("site.toml", SETTINGS)
    write("policy.toml", POLICY)
    keyboard, terminal = os.openpty()
    done = fl("site", "dataset", "add", "a", "/srv", "--key", "/dev/stdin", home=home.path, stdin=terminal)
    os.close(keyboard)
    os.close(terminal)
    assert done.returncode == 2
    assert "/dev/stdin is a terminal" in done.stderr


def test_commands_for_the_owner_go_through_compose(monkeypatch):
    monkeypatch.setenv("FEDFLEET_COMPOSE", "docker compose")
    assert owner_command("fl site status") == "docker compose exec fedfleet fl site status"
    assert owner_command("fl site status", has_stdin=True) == "docker compose exec -T fedfleet fl site status"
