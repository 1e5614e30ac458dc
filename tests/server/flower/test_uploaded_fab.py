import hashlib
import io
import shutil
import struct
import warnings
import zipfile
from pathlib import Path

import pytest
from flwr.cli.build import build_fab_from_disk

from fl.errors import ConfigError
from fl.flower.wire import bundles
from server.flower import fab
from server.local.flower_cli import exclude_from_app

pytestmark = pytest.mark.guarantee

EXAMPLE = Path(__file__).parents[3] / "examples" / "flower_app"
PROJECT = """
[project]
name = "tiny"
version = "1.0"
[tool.flwr.app]
publisher = "bob"
components = { serverapp = "server:app", clientapp = "client:app" }
config = { rounds = 1, secagg = "", optimizer = { rate = 0.1 } }
"""
MODULE = b"raise SystemExit('validation imported the app')"


def bundle_of(project=PROJECT, *, extra=(), manifest=(), compression=zipfile.ZIP_DEFLATED):
    """A bundle without the checks of ``flwr build``."""
    files = [("pyproject.toml", project.encode()), ("server.py", MODULE), ("client.py", MODULE), *extra]
    lines = [f"{path},{hashlib.sha256(content).hexdigest()},{8 * len(content)}" for path, content in files]
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", compression) as archive, warnings.catch_warnings(action="ignore"):
        for path, content in [*files, (".info/CONTENT", "\n".join([*lines, *manifest]))]:
            archive.writestr(path, content)
    return buffer.getvalue()


def test_an_uploaded_bundle_gives_the_same_submission_as_its_directory():
    prepared = fab.prepared(EXAMPLE, {"rounds": 2})
    assert fab.uploaded(prepared[0], {"rounds": 2}) == prepared


def test_a_valid_bundle_is_not_imported_and_flower_can_install_it(tmp_path):
    bundle, title, overrides = fab.uploaded(bundle_of(), {"optimizer.rate": 0.5}, secagg=tmp_path)
    assert (title, overrides) == ("bob/tiny", {"secagg": str(tmp_path.resolve()), "optimizer.rate": 0.5})
    assert (bundles.unpack(bundle, tmp_path) / "server.py").read_bytes() == MODULE


@pytest.mark.parametrize(
    "path",
    ["../x.py", "/x.py", "a//x.py", "./server.py", "a\\x.py", "a\nb", "server.py", "server.py/x.py", "a/", "x" * 256],
)
def test_a_path_must_be_plain_and_unique(path):
    with pytest.raises(ConfigError, match="bundle cannot contain"):
        fab.uploaded(bundle_of(extra=[(path, b"")]), {})


def test_the_manifest_cannot_name_a_file_outside_the_bundle(tmp_path):
    (outside := tmp_path / "outside").write_bytes(b"")
    with pytest.raises(ConfigError, match=r"do not match \.info/CONTENT"):
        fab.uploaded(bundle_of(manifest=[f"{outside},{hashlib.sha256().hexdigest()},0"]), {})


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"1.0"', '"1/../../x"', "version is '1/../../x'"),
        ('"1.0"', "1", "version is 1"),
        ('"bob"', '"../bob"', "publisher is"),
        ('"tiny"', '"a b"', "name is"),
        ("server:app", "fl.flower.server_app:app", "serverapp is in fl"),
        ("client:app", "fl.flower.client_app:app", "clientapp is in fl"),
        ("server:app", "json:loads", "serverapp 'json:loads' is not in its bundle"),
        ("{ serverapp", '{ agentapp = "server:app", serverapp', "components are agentapp, clientapp, serverapp"),
        ('"server:app"', "7", "not a Flower app"),
        ('publisher = "bob"', "", 'Property "publisher" missing'),
        ("rounds = 1", "rounds = [1]", "not a Flower app"),
        ("rounds = 1", "rounds = nan", "'rounds' must be"),
        ("[project]", "[project", "not TOML"),
        (PROJECT, "project = 1\ntool = 2", "not a Flower app"),
    ],
    ids=lambda value: value[:20],
)
def test_an_invalid_project_is_refused_with_its_cause(old, new, message):
    bundle = bundle_of(PROJECT.replace(old, new), extra=[("fl/flower/server_app.py", b"")])
    with pytest.raises(ConfigError, match=message):
        fab.uploaded(bundle, {})


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"journal": "/x"}, "run config key"),
        ({"rounds": 2**63}, "finite 64-bit"),
        ({"rounds": "\ud800"}, "must be text"),
        ({"rounds": "x" * 70_000}, "the limit is 65,536"),
    ],
)
def test_an_invalid_override_is_refused(changes, message):
    with pytest.raises(ConfigError, match=message):
        fab.uploaded(bundle_of(), changes)


@pytest.mark.parametrize(("limit", "value"), [("MAX_BYTES", 100), ("MAX_FILES", 4), ("MAX_UNPACKED_BYTES", 9000)])
def test_a_bundle_over_a_limit_is_refused(monkeypatch, limit, value):
    monkeypatch.setattr(fab, limit, value)
    with pytest.raises(ConfigError, match=f"the limit.* {value:,}"):
        fab.uploaded(bundle_of(extra=[("zeros.json", bytes(10_000))]), {})


def test_a_file_cannot_be_larger_than_it_declares():
    bundle = bundle_of(extra=[("zeros.json", bytes(123_456))])
    with pytest.raises(ConfigError, match="damaged"):
        fab.uploaded(bundle.replace(struct.pack("<I", 123_456), struct.pack("<I", 10)), {})


def test_only_flowers_compression_is_accepted():
    with pytest.raises(ConfigError, match="not compressed with Deflate"):
        fab.uploaded(bundle_of(compression=zipfile.ZIP_BZIP2), {})


def test_damage_at_any_byte_is_harmless_or_a_config_error():
    bundle, refused = bundle_of(), 0
    for place in range(len(bundle)):
        for damaged in (bundle[:place], bundle[:place] + bytes([bundle[place] ^ 0xFF]) + bundle[place + 1 :]):
            try:
                assert fab.uploaded(damaged, {})[1] == "bob/tiny"
            except ConfigError:
                refused += 1
    assert refused > len(bundle)


def test_the_state_directory_of_fl_up_stays_out_of_the_app_that_contains_it(tmp_path):
    app, messages = shutil.copytree(EXAMPLE, tmp_path / "app"), []
    (app / ".gitignore").write_text("*.log")
    expected, home = build_fab_from_disk(app), app / ".fedfleet"
    (home / "server").mkdir(parents=True)
    for name in ("federation.json", "server/control.json"):
        (home / name).write_text("{}")
    with pytest.raises(ConfigError, match="state directory of fl up"):
        fab.uploaded(build_fab_from_disk(app), {})
    for _ in range(2):
        exclude_from_app(home, messages.append)
    assert (len(messages), (app / ".gitignore").read_text()) == (1, "*.log\n/.fedfleet/\n")
    assert build_fab_from_disk(app) == fab.from_directory(app) == expected
