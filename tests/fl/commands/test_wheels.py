"""``fl run wheels`` with the real uv, on a directory of wheels and on an index on loopback."""

import base64
import functools
import hashlib
import http.server
import json
import os
import sys
import threading
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from edge.runner.wheelhouse.resolver import Resolver
from edge.runner.wheelhouse.wheels import list_wheels
from fl import cli
from fl.commands.wheels import image
from fl.flower.apps import environment
from images import wheels as recipes
from tests.support.pages import ROOT
from tests.support.wheels import build_wheel

LINKS = Path("local wheels")
VERSIONS = image.Image.of("site-torch", "3.11", "x86_64").versions


@pytest.fixture(autouse=True)
def in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("UV_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("UV_NO_CONFIG", "1")
    LINKS.mkdir()


def run(*words):
    return cli.run(["run", "wheels", *words, "--no-index", "--find-links", str(LINKS)])


def collect(*words):
    assert run(*words) == 0
    return sorted(path.stem.removesuffix("-py3-none-any") for path in Path("wheels").iterdir())


def test_the_newest_release_that_suits_the_image_is_collected_without_torch_and_a_site_accepts_it():
    build_wheel(LINKS, "scans", "1.0", requires=["torch>=2", "numpy", "voxels"])
    build_wheel(LINKS, "scans", "2.0", requires=["torch>=99"])
    build_wheel(LINKS, "torch", "99.0")
    build_wheel(LINKS, "voxels")
    assert collect("scans", "torch", "flwr[simulation]", "fedfleet[torch]") == ["scans-1.0", "voxels-1.0"]
    site = Resolver(list_wheels(Path("wheels")), lambda: None)
    assert set(site.resolve([Requirement("scans")])) == {"scans", "voxels"}


@pytest.mark.parametrize("source", ["app/run.toml", "app", "app/pyproject.toml", "app/requirements.txt"])
def test_requirements_are_read_from_each_kind_of_source(source):
    build_wheel(LINKS, "scans")
    Path("app").mkdir()
    Path("app/run.toml").write_text('[task]\nname = "a:task"\n[code]\nrequirements = "requirements.txt"\n')
    Path("app/requirements.txt").write_text("scans\n")
    Path("app/pyproject.toml").write_text('[project]\ndependencies = ["scans"]\n')
    assert collect(source) == ["scans-1.0"]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ([], ["scans-1.0-cp311-cp311-manylinux_2_28_x86_64"]),
        (["--arch", "arm64"], ["on_arm-1.0", "scans-1.0-cp39-abi3-manylinux2014_aarch64"]),
        (["--python", "3.13"], ["on_new-1.0", "scans-1.0"]),
    ],
)
def test_tags_and_markers_are_those_of_the_image(options, expected):
    markers = {
        "on_arm": "platform_machine == 'aarch64'",
        "on_new": "python_version >= '3.12'",
        "on_mac": "sys_platform == 'darwin'",
    }
    for name in markers:
        build_wheel(LINKS, name)
    tags = [f"cp311-cp311-{system}_x86_64" for system in ("manylinux_2_28", "manylinux_2_39", "macosx_11_0")]
    for tag in (*tags, "cp39-abi3-manylinux2014_aarch64", "py3-none-any"):
        build_wheel(LINKS, "scans", tag=tag, requires=[f"{name}; {marker}" for name, marker in markers.items()])
    assert collect("scans", *options) == expected


def test_an_extra_of_an_installed_package_adds_only_its_dependencies():
    build_wheel(LINKS, "scans", requires=["fsspec[pacs]"])
    for version, needed in ((VERSIONS["fsspec"], "pacs"), ("9999", "other")):
        build_wheel(LINKS, "fsspec", version, requires=[f"{needed}; extra == 'pacs'"], metadata="Provides-Extra: pacs")
        build_wheel(LINKS, needed)
    assert collect("scans") == ["pacs-1.0", "scans-1.0"]


def test_a_list_of_packages_describes_another_image():
    Path("packages.json").write_text(json.dumps([{"name": "Voxel_IO", "version": "0.5"}]))
    build_wheel(LINKS, "scans", requires=["voxel-io", "numpy"])
    build_wheel(LINKS, "numpy")
    assert collect("scans", "--image", "packages.json") == ["numpy-1.0", "scans-1.0"]


def test_nothing_is_collected_if_the_image_has_everything(capsys):
    assert collect("transformers", "--image", "site-cuda") == []
    assert "no wheel is needed" in capsys.readouterr().err


def test_torchvision_of_the_images_build_is_accepted():
    build_wheel(LINKS, "torchvision", "1.0+cpu")
    assert collect("torchvision") == ["torchvision-1.0+cpu"]


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (["torch<2"], f"conflict with the image's torch {VERSIONS['torch']}"),
        (["dated"], f"conflict with the image's numpy {VERSIONS['numpy']}"),
        (["absent"], "no wheels for Python 3.11 on Linux x86_64 meet the requirements: Because absent"),
        (["unbuilt"], "no wheels for Python 3.11"),
        (["windows"], "no wheels for Python 3.11"),
        (["linked"], "dated"),
        (["torchvision"], "UV_TORCH_BACKEND=cpu"),
        (["scans @ http://ada:secret@127.0.0.1/scans.whl"], "scans has a URL"),
        (["absent.toml"], "absent.toml"),
        (["run.toml"], "run.toml declares no requirements"),
        (["torch", "--image", "site-jetson"], "no known image"),
        (["torch", "--image", "run.toml"], "not a JSON list"),
        (["torch", "--arch", "sparc"], "--arch is 'sparc'"),
        (["torch", "--python", "3.9"], "--python is '3.9'"),
    ],
)
def test_a_refusal_names_its_cause_and_writes_nothing(words, cause, capsys):
    dated = build_wheel(LINKS, "dated", requires=["numpy<2"])
    build_wheel(LINKS, "linked", requires=[f"dated @ {dated.resolve().as_uri()}"])
    build_wheel(LINKS, "numpy", "1.26")
    build_wheel(LINKS, "windows", tag="py3-none-win_amd64")
    build_wheel(LINKS, "torchvision")
    (LINKS / "unbuilt-1.0.tar.gz").touch()
    Path("run.toml").write_text('[task]\nname = "digits"\n')
    assert run(*words) != 0
    message = " ".join(capsys.readouterr().err.split())
    assert cause in message
    assert "secret" not in message
    assert not Path("wheels").exists()


class PrivateIndex(http.server.SimpleHTTPRequestHandler):
    def send_head(self):
        if self.headers["Authorization"] != f"Basic {base64.b64encode(b'ada:secret').decode()}":
            return self.send_error(401)
        return super().send_head()


@pytest.fixture
def index(tmp_path, monkeypatch):
    """The wheels of an index that needs a login."""
    files = [build_wheel(tmp_path / "index" / name, name) for name in ("scans", "voxels")]
    for file in files:
        digest = hashlib.sha256(file.read_bytes()).hexdigest()
        file.with_name("index.html").write_text(f'<a href="{file.name}#sha256={digest}">{file.name}</a>')
    Path("netrc").write_text("machine 127.0.0.1 login ada password secret\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    handler = functools.partial(PrivateIndex, directory=tmp_path / "index")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        monkeypatch.setenv("UV_DEFAULT_INDEX", f"http://127.0.0.1:{server.server_port}")
        yield files
        server.shutdown()


def test_wheels_from_a_private_index_are_added_unchanged(index, capsys):
    earlier = build_wheel(Path("house"), "earlier")
    assert cli.run(["run", "wheels", "scans", "voxels", "--out", "house", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["wheels"] == [file.name for file in index]
    assert all(Path("house", file.name).read_bytes() == file.read_bytes() for file in index)
    assert earlier.exists()


def test_no_wheel_is_added_if_one_has_the_wrong_digest(index, capsys):
    build_wheel(index[1].parent, "voxels", files={"voxels.py": "changed = True"})
    assert cli.run(["run", "wheels", "scans", "voxels"]) != 0
    assert "SHA-256" in capsys.readouterr().err
    assert list(Path("wheels").iterdir()) == []


@pytest.mark.parametrize("name", image.IMAGES)
def test_the_listed_packages_are_those_of_the_images_recipe(name):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    direct = recipes.select_requirements(project, name, recipes.select_extras(project, name, ""))
    versions = image.Image.of(name, "3.11", "x86_64").versions
    waiting = [Requirement(entry) for entry in direct]
    needed = set()
    is_like_image = sys.platform == "linux" and sys.version_info[:2] == (3, 11)
    while waiting:
        requirement = waiting.pop()
        if requirement in needed:
            continue
        needed.add(requirement)
        installed = environment.installed(requirement.name)
        pinned = (versions | VERSIONS)[canonicalize_name(requirement.name)]
        if installed and (installed.version == pinned or requirement.name == "setuptools"):
            waiting += installed.dependencies(["", *requirement.extras])
        else:  # another version has other dependencies
            is_like_image = False
    names = {"fedfleet"} | {canonicalize_name(requirement.name) for requirement in needed}
    assert names <= set(versions)
    if is_like_image:
        assert names == set(versions)
    if "torch" in versions:
        constraints = (ROOT / "constraints.txt").read_text()
        assert versions["torch"] == recipes.pin_torch(constraints, recipes.IMAGES[name].torch_build)
