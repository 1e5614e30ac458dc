"""What ``[code]`` collects, and that exactly those files arrive."""

import contextlib
import json
import os
import pickle
import sys

import pytest

from edge.runner.task.app_directory import enter_project
from fl.errors import ConfigError, TaskError
from fl.flower import signing
from fl.flower.wire import bundles
from fl.projects import limits, manifest, plugins, requirements, uploads
from fl.projects.section import CodeSection
from fl.runfile import RunConfig
from fl.secagg.identity import Identity
from server.flower import fab
from tests.support.task_projects import own_imports as own_imports
from tests.support.task_projects import write


def collect(directory, files, task="t:T", **table):
    return plugins.module_files(task, write(directory, files), code=CodeSection(**table))


def listing(directory, files, *entries):
    write(directory, {"t.py": "", **dict.fromkeys(files, "")})
    return plugins.module_files("t:T", directory, code=CodeSection(files=entries))


@pytest.mark.parametrize(
    "files",
    [
        {"t.py": "def f():\n    from model import Net", "model.py": "import t, blocks", "blocks.py": ""},
        {"t.py": "from a.b import c", "a/b/c.py": "from .. import d\nfrom .e import X", "a/d.py": "", "a/b/e.py": ""},
        {"t.py": "import a.b", "src/a/__init__.py": "from . import c", "src/a/b.py": "", "src/a/c.py": ""},
        {"t.py": "from src.a import X", "src/__init__.py": "", "src/a.py": ""},
        {"src/t.py": "import b", "src/b.py": ""},
        {"t.py": "from a import *", "a/__init__.py": "__all__ = ['b']", "a/b.py": ""},
        {"t.py": "import importlib\nimportlib.import_module('.b', package='a')", "a/b.py": ""},
        {"t.py": "import_module(f'nets.{name}')", "nets/one.py": "import b", "nets/deep/two.py": "", "b.py": ""},
        {"t.py": "import nets", "nets/__init__.py": "importlib.import_module(name)", "nets/one.py": ""},
        {"t.py": "try:\n    import b\nexcept ImportError:\n    import größe", "b.py": "", "größe.py": ""},
        {"t.py": b"\xef\xbb\xbfimport b\r\n", "b.py": b"# coding: latin-1\nimport c # \xe9", "c.py": ""},
        {"t.py": "import statistics, wandb, torch\nimport_module(name)\nimport_module('../up')"},
    ],
)
def test_an_empty_table_sends_the_imported_modules_and_nothing_else(tmp_path, files):
    others = dict.fromkeys(("other.py", "a/other.py", "a/rows.json", "statistics.py", "wandb/run/code.py"), "")
    assert collect(tmp_path, files | others).keys() == {*files, manifest.FILE}


def test_every_file_arrives_although_flower_would_drop_it(tmp_path):
    paths = [
        "lib/a.py",
        "test_a.py",
        "env/b_test.py",
        "v.txt",
        "a.npy",
        "a/pyproject.toml",
        "é [1].csv",
        ".project-root",
    ]
    paths += ["d/" * 15 + "deep.json", ".gitignore"]
    files = listing(tmp_path / "project", paths, *paths)
    assert files.keys() == {*paths, "t.py", manifest.FILE}
    uploads.check("t:T", files)
    bundle = signing.task_bundle(files)
    fab._check_manifest(fab._read_files(bundle))
    unpacked = bundles.unpack(bundle, tmp_path / "site")
    assert plugins.module_files("t:T", unpacked) == files


def test_a_bundle_equals_flowers_own_if_flower_drops_nothing(tmp_path):
    files = listing(tmp_path, ["a.yaml"], "a.yaml")
    assert signing.task_bundle(files) == bundles.pack(files | {"pyproject.toml": signing.TASK_PYPROJECT.encode()})


def test_wildcards_skip_hidden_files_environments_and_journals(tmp_path):
    wanted = ["a.json", "c/d/b.json", "vocabulary/x/words.txt"]
    skipped = [".fedfleet/token.json", "vocabulary/.DS_Store", "vocabulary/__pycache__/a.pyc", "c/rows.csv"]
    skipped += ["venv/pyvenv.cfg", "venv/a.json", "runs/1/events.jsonl", "runs/1/config.json"]
    skipped += ["home/federation.json", "home/server/control.json"]
    (tmp_path / "loop").symlink_to(tmp_path)
    assert listing(tmp_path, wanted + skipped, "**/*.json", "./vocabulary/").keys() == {*wanted, "t.py", manifest.FILE}


@pytest.mark.parametrize(
    ("path", "entry", "message"),
    [
        ("a.yaml", "*.yml", "matches no file"),
        ("a.yaml", "../a.yaml", "must be a path inside"),
        ("a.yaml", "/etc/hostname", "must be a path inside"),
        ("w/pre.PT", "w", "'w/pre.PT': a pickle"),
        ("fast.so", "*.so", "'fast.so': an owner cannot review"),
        ("a,b.txt", "*.txt", "'a,b.txt': its path has a comma"),
        ("pyproject.toml", "*.toml", "its own pyproject.toml"),
        ("edge/utils.py", "edge", "their own module edge"),
        ("src/json.py", "src", "their own module json"),
        ("x" * 201, "x*", "more than 200 bytes"),
    ],
)
def test_a_file_that_cannot_be_sent_is_refused_by_name(tmp_path, path, entry, message):
    with pytest.raises(ConfigError, match=message):
        listing(tmp_path, [path], entry)


@pytest.mark.parametrize("helper", ["import edge.utils", "import server", "import large"])
def test_a_simulation_accepts_imported_modules_that_cannot_be_sent(tmp_path, helper):
    write(tmp_path, {"t.py": helper, "edge/utils.py": "", "server.py": "", "large.py": "#" * limits.MAX_BYTES})
    assert plugins.module_files("t:T", tmp_path, code=CodeSection(), is_sent=False).keys() == {"t.py"}
    for code, is_sent in ((CodeSection(), True), (CodeSection(requirements=("monai",)), False)):
        with pytest.raises(ConfigError, match=r"their own module|the limit is"):
            plugins.module_files("t:T", tmp_path, code=code, is_sent=is_sent)


@pytest.mark.parametrize("path", ["server.py", "server/__init__.py"])
def test_a_task_named_server_is_a_project_but_no_upload(tmp_path, path):
    files = collect(tmp_path, {path: "import b", "src/b.py": ""}, "server:T")
    assert files.keys() == {path, "src/b.py", manifest.FILE}
    with pytest.raises(ConfigError, match="the name of the library server"):
        uploads.check("server:T", files)


def test_a_link_out_of_the_project_is_sent_only_by_name(tmp_path):
    project = write(tmp_path / "project", {"c/a.txt": ""})
    (project / "c/b.txt").symlink_to(write(tmp_path, {"rows": "1"}) / "rows")
    with pytest.raises(ConfigError, match=r"'c/b.txt' is a link"):
        listing(project, [], "c")
    assert listing(project, [], "c/b.txt")["c/b.txt"] == b"1"
    os.mkfifo(project / "pipe")
    with pytest.raises(ConfigError, match="not a regular file"):
        listing(project, [], "pipe")


def test_a_project_past_a_limit_is_refused_unread(tmp_path):
    with (tmp_path / "scan.nii").open("wb") as file:
        file.truncate(1 << 40)
    with pytest.raises(ConfigError, match=r"largest file is 'scan.nii'"):
        listing(tmp_path, [], "scan.nii")
    with pytest.raises(ConfigError, match="more than 1,500 files"):
        listing(tmp_path, [f"d/{number}" for number in range(limits.MAX_FILES + 1)], "d")


@pytest.mark.parametrize(
    ("changes", "extra"),
    [
        ({"files": ["t.py", "../x.py"]}, "../x.py"),
        ({"files": ["t.py", "t.py/x"]}, "t.py/x"),
        ({"files": ["t.py", "fl/x.py"]}, "fl/x.py"),
        ({"files": ["t.py", "absent"]}, "t.py"),
        ({}, "unlisted.py"),
        ({"requirements": ["a @ https://example.org/a.whl"]}, "t.py"),
        ({"requirements": [1]}, "t.py"),
        ({"format": 2}, "t.py"),
        ({"format": 3}, "t.py"),
    ],
)
def test_the_centre_does_not_trust_a_manifest(changes, extra):
    fields = json.loads(manifest.Manifest(files=("t.py",)).encode()) | changes
    with pytest.raises(ConfigError):
        uploads.check("t:T", {"t.py": b"", extra: b"", manifest.FILE: json.dumps(fields).encode()})


@pytest.mark.parametrize(
    "files",
    [
        {"r.txt": "# ours\r\nmonai[nibabel] >= 1.4  # why\r\n\r\neinops\r\n".encode("utf-16")},
        {"r.txt": "\ufeff-r more/base.txt\n-e .\neinops", "more/base.txt": "monai[nibabel]>=1.4\n-r ../r.txt"},
        {"r.txt": "--extra-index-url https://a:b@example.org\neinops \\\n  --hash=sha256:00\nmonai[nibabel]>=1.4"},
        {"pyproject.toml": 'project.dependencies = ["monai[nibabel]>=1.4", "einops", "einops"]'},
        {"p.toml": 'tool.setuptools.dynamic.dependencies.file = ["r"]', "r": "einops\nmonai[nibabel]>=1.4"},
    ],
)
def test_requirements_are_read_as_people_save_them(tmp_path, files):
    assert requirements.resolve(next(iter(files)), write(tmp_path, files)) == ("einops", "monai[nibabel]>=1.4")


@pytest.mark.parametrize("line", ["git+https://a:secret@example.org/b", "b @ https://a:secret@example.org", "a=1=py"])
def test_an_unusable_requirement_is_located_but_not_quoted(tmp_path, line):
    with pytest.raises(ConfigError, match=r"r.txt, line 2") as caught:
        requirements.resolve("r.txt", write(tmp_path, {"r.txt": f"einops\n{line}"}))
    assert "secret" not in caught.value.message_with_hint


@pytest.mark.parametrize("code", [None, CodeSection(), CodeSection(files=("*.json",), requirements=("einops",))])
def test_a_signature_is_valid_only_with_the_signed_requirements(tmp_path, code):
    publisher = Identity.from_seed("publisher", bytes(32))
    write(tmp_path, {"t.py": "import b", "b.py": "", "a.json": ""})
    signing.sign_task("t:T", tmp_path, publisher, code=code)

    def received(code):
        return signing.read_bundle(signing.task_bundle(plugins.module_files("t:T", tmp_path, code=code)))

    other = received(CodeSection(requirements=("other",)))
    assert signing.signers(received(code), "t:T") == [publisher.public.hex()]
    assert signing.signers(other, "t:T") == []
    assert signing.signers(received(code) | {"pyproject.toml": other["pyproject.toml"]}, "t:T") == []


def test_the_table_is_stored_even_if_it_is_empty():
    tables = {"task": {"name": "t:T"}}
    assert RunConfig.from_dict(RunConfig.from_dict(tables).to_dict()).code == CodeSection()
    with pytest.raises(ConfigError, match="digits is built in"):
        RunConfig.from_dict({"task": {"name": "digits"}, "code": {"requirements": ["einops"]}})


@pytest.mark.parametrize("path", ["shared_name.py", "src/shared_name.py", "shared_name/__init__.py"])
def test_a_second_project_in_one_process_gets_its_own_modules(tmp_path, own_imports, path):
    for name in ("first", "second", "first"):
        project = write(tmp_path / name, {"two_tasks.py": "from shared_name import NAME", path: f"NAME = {name!r}"})
        assert name == plugins.import_module("two_tasks:T", "task", project, TaskError).NAME


def test_a_pickle_is_recognised_under_any_name(tmp_path):
    import torch

    torch.save({"w": torch.ones(2)}, tmp_path / "model.bin")
    torch.save({"w": torch.ones(2)}, tmp_path / "best.pth.tar", _use_new_zipfile_serialization=False)
    (tmp_path / "scaler.sav").write_bytes(pickle.dumps({"mean": 1.0}))
    for name in ("model.bin", "best.pth.tar", "scaler.sav"):
        with pytest.raises(ConfigError, match=f"{name}': a pickle"):
            listing(tmp_path, [], name)


def test_a_module_of_the_package_src_shadows_no_library_in_a_copy(tmp_path, own_imports):
    sys.path.append(str(write(tmp_path / "installed", {"some_library.py": "NAME = 'library'"})))
    files = {"t.py": "from src.some_library import NAME", "src/some_library.py": "from some_library import NAME"}
    copy = write(tmp_path / "copy", collect(tmp_path / "project", files))
    assert plugins.import_module("t:T", "task", copy, TaskError).NAME == "library"


def test_a_task_in_src_has_its_neighbours_before_the_libraries_of_a_site(tmp_path, own_imports):
    sys.path.append(str(write(tmp_path / "installed", {"some_library.py": "NAME = 'library'"})))
    files = {"src/t.py": "from some_library import NAME", "src/some_library.py": "NAME = 'own'"}
    with contextlib.chdir(tmp_path):
        enter_project(write(tmp_path / "copy", collect(tmp_path / "project", files)))
    assert plugins.import_module("t:T", "task", None, TaskError).NAME == "own"
