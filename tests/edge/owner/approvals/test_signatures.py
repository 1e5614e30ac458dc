"""A publisher signs code with ``fl run sign``, the centre bundles it, and a site verifies it."""

import io
import json
import shutil
import warnings
import zipfile

import pytest

from edge.owner.approvals.bundle import is_signed
from fl import cli
from fl.config.toml import read_toml
from fl.flower import signing
from fl.flower.wire import bundles
from fl.journal.event_log import Journal
from fl.runfile import RunConfig
from fl.secagg.identity import Identity
from fl.secagg.storage import write_private_key
from server.flower import fab
from server.flower.runs import PYPROJECT, build_app
from tests.support.approvals import a_request, an_app_request

pytestmark = pytest.mark.guarantee

PUBLISHER, OTHER = Identity.from_seed("publisher", bytes(32)), Identity.from_seed("other", bytes([1] * 32))
TRUSTED = (PUBLISHER.public.hex(),)
TASK = {"name": "mine.tasks:Task"}


@pytest.fixture
def sign(tmp_path):
    def run(code, identity=PUBLISHER):
        if not (key := tmp_path / identity.name).exists():
            write_private_key(key, identity.key)
        return cli.run(["run", "sign", str(code), "--key", str(key)])

    return run


@pytest.fixture
def bundle(tmp_path, sign):
    """The bundle that the centre builds for a signed package when it resumes a run."""
    source = tmp_path / "source"
    (source / "mine").mkdir(parents=True)
    for name in ("__init__", "tasks", "checks", "test_tasks"):
        (source / "mine" / f"{name}.py").write_bytes(b"A = 1\r\n")
    (source / "run.toml").write_text('[task]\nname = "mine.tasks:Task"\n[code]\nfiles = ["mine/checks.py"]\n')
    assert sign(source / "run.toml") == 0
    Journal.create(
        tmp_path / "run", RunConfig.from_dict(read_toml(source / "run.toml")).to_dict(), durable=False
    ).close()
    build_app(tmp_path / "run", source)
    return build_app(tmp_path / "run")


@pytest.fixture
def app(tmp_path, request):
    return shutil.copytree(request.config.rootpath / "examples/flower_app", tmp_path / "app")


def repacked(bundle, changes):
    """A bundle with files added, replaced, or removed if their content is ``None``."""
    result = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(bundle)) as old, zipfile.ZipFile(result, "w") as new:
        for name, content in ({name: old.read(name) for name in old.namelist()} | changes).items():
            if content is not None:
                new.writestr(name, content)
    return result.getvalue()


def test_a_signed_task_is_accepted_only_with_a_trusted_key(bundle):
    assert is_signed(a_request(task=TASK, bundle=bundle), TRUSTED)
    assert not is_signed(a_request(task=TASK, bundle=bundle), (OTHER.public.hex(),))


def test_the_verified_files_are_those_that_flower_unpacks(bundle, tmp_path):
    directory = bundles.unpack(bundle, tmp_path / "apps")
    unpacked = {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    assert signing.read_bundle(bundle) == unpacked


@pytest.mark.parametrize(
    "changes",
    [
        {"mine/tasks.py": b"A = 2\n"},
        {"mine/checks.py": None},
        {"numpy.py": b""},
        {"mine/__pycache__/tasks.cpython-311.pyc": b"x"},
        {"other.signature.json": b"{}"},
        {"./mine/tasks.py": b"A = 2\n"},
        {".info/../mine/tasks.py": b"A = 2\n"},
        {"mine.signature.json": None},
        {"mine.signature.json": b'{"signatures": {"zz": 1}}'},
        {"mine.signature.json": b"[" * 100_000},
        {"pyproject.toml": PYPROJECT.replace("fl.flower.client_app", "mine.tasks").encode()},
        {"pyproject.toml": PYPROJECT.replace("dependencies = []", 'dependencies = ["other"]').encode()},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_any_change_to_a_tasks_bundle_voids_its_signature(bundle, changes):
    assert is_signed(a_request(task=TASK, bundle=repacked(bundle, {})), TRUSTED)
    assert not is_signed(a_request(task=TASK, bundle=repacked(bundle, changes)), TRUSTED)


def test_a_bundle_with_a_duplicate_path_is_not_signed(bundle):
    doubled = io.BytesIO(repacked(bundle, {"mine/tasks.py": b"A = 2\n"}))
    with zipfile.ZipFile(doubled, "a") as archive, warnings.catch_warnings(action="ignore"):
        archive.writestr("mine/tasks.py", b"A = 1\r\n")
    assert not is_signed(a_request(task=TASK, bundle=doubled.getvalue()), TRUSTED)


def test_a_tasks_signature_cannot_start_other_code(bundle):
    signature = signing.read_bundle(bundle)["mine.signature.json"]
    assert not is_signed(a_request(task={"name": "installed:Task"}, bundle=bundle), TRUSTED)
    renamed = repacked(bundle, {"mine.signature.json": None, "installed.signature.json": signature})
    assert not is_signed(a_request(task={"name": "installed:Task"}, bundle=renamed), TRUSTED)
    as_app = repacked(bundle, {"mine.signature.json": None, signing.APP_SIGNATURE: signature})
    assert not is_signed(an_app_request(as_app), TRUSTED)


def test_an_apps_signature_covers_its_pyproject(app, sign):
    assert sign(app) == sign(app, OTHER) == 0
    assert len(json.loads((app / signing.APP_SIGNATURE).read_text())["signatures"]) == 2
    assert is_signed(an_app_request(fab.from_directory(app)), TRUSTED)
    pyproject = app / "pyproject.toml"
    pyproject.write_text(pyproject.read_text().replace("digits_app.client:app", "digits_app.server:app"))
    assert not is_signed(an_app_request(fab.from_directory(app)), TRUSTED)


def test_signing_fails_if_the_signature_would_not_reach_the_sites(app, sign, capsys):
    (app / ".gitignore").write_text("*.json\n")
    assert sign(app) == 2
    assert "excluded from the app's bundle" in capsys.readouterr().err


def test_a_built_in_task_has_no_code_to_sign(tmp_path, sign, capsys):
    (tmp_path / "run.toml").write_text('[task]\nname = "digits"\n')
    assert sign(tmp_path / "run.toml") == 2
    assert "built-in task" in capsys.readouterr().err
