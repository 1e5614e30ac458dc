"""Installing an app's requirements from the owner's wheels."""

import hashlib
import importlib
import subprocess
import sys
from pathlib import Path

import pytest

from edge.runner.task.clientapp import App
from edge.runner.wheelhouse.supply import Supply
from fl.protocol.requirements import Report, Unmet
from fl.tasks.user_code import code
from tests.support.wheels import app_requiring, build_wheel, install


@pytest.fixture
def wheels(tmp_path):
    (tmp_path / "wheels").mkdir()
    return tmp_path / "wheels"


@pytest.fixture
def owned(tmp_path, monkeypatch):
    """A directory of the owner's environment."""
    (tmp_path / "owned").mkdir()
    monkeypatch.syspath_prepend(tmp_path / "owned")
    return tmp_path / "owned"


@pytest.fixture
def supply(wheels, tmp_path):
    return Supply(wheels, tmp_path / "packages", 1, say=print)


def app(*dependencies, client=""):
    bundle = app_requiring(list(dependencies), client)
    return App(hashlib.sha256(bundle).hexdigest(), Path(), "probe_app:app", bundle)


def beat():
    pass


def installed(supply, app):
    directory = supply.directory(app, beat)
    return sorted(path.stem for path in directory.glob("*.dist-info")) if directory else []


def test_only_what_the_app_needs_and_the_environment_lacks_is_installed(supply, wheels, owned):
    install(owned, "base", "1.0")
    build_wheel(wheels, "base", "9.0")
    requires = ["base", "leaf", "plot; extra == 'plots'", "docs; extra == 'docs'", "win; sys_platform == 'win32'"]
    build_wheel(wheels, "my-tool", requires=requires)
    for name in ("leaf", "plot", "docs", "win", "unrelated"):
        build_wheel(wheels, name)
    wanted = app("My.Tool[plots]", "base", client="import my_tool")
    assert supply.check(wanted, beat) == Report()
    assert installed(supply, wanted) == ["leaf-1.0", "my_tool-1.0", "plot-1.0"]


def test_a_supplied_library_is_not_taken_for_the_tasks_own_code(supply, wheels, monkeypatch):
    build_wheel(wheels, "supplied", files={"supplied.py": "def transform(): ..."})
    monkeypatch.syspath_prepend(supply.directory(app("supplied"), beat))
    library = importlib.import_module("supplied")
    try:
        assert list(code.definitions([library.transform, beat])) == [beat]
    finally:
        del sys.modules["supplied"]


def test_the_extra_of_an_installed_distribution_is_supplied(supply, wheels, owned):
    install(owned, "base", requires=["leaf; extra == 'more'"])
    build_wheel(wheels, "leaf")
    assert installed(supply, app("base[more]")) == ["leaf-1.0"]


def test_the_newest_release_that_fits_the_platform_and_the_other_requirements_is_chosen(supply, wheels, owned):
    install(owned, "base", "1.0")
    build_wheel(wheels, "tool", "7.0rc1")
    build_wheel(wheels, "tool", "6.0", tag="cp27-cp27m-win32")
    build_wheel(wheels, "tool", "5.0", metadata="Requires-Python: <3\n")
    build_wheel(wheels, "tool", "4.0", requires=["base>=2"])
    build_wheel(wheels, "tool", "3.0", requires=["leaf>=2"])
    build_wheel(wheels, "tool", "2.0", requires=["leaf", "tool"])
    build_wheel(wheels, "tool", "1.0")
    for version in ("1.0", "2.0"):
        build_wheel(wheels, "leaf", version)
    assert installed(supply, app("tool", "leaf<2")) == ["leaf-1.0", "tool-2.0"]


def test_an_installed_distribution_is_never_replaced(supply, wheels, owned):
    install(owned, "base", "1.0")
    build_wheel(wheels, "base", "2.0")
    build_wheel(wheels, "tool", requires=["base>=2"])
    wanted = app("base==2.0", "tool", client="import tool")
    assert supply.check(wanted, beat) == Report(
        (
            Unmet(0, "version", "1.0 is installed, which the wheelhouse never replaces"),
            Unmet(1, "missing", "base>=2 conflicts with the installed base 1.0"),
        ),
        cannot_start=True,
    )
    assert installed(supply, wanted) == []


@pytest.mark.parametrize(
    ("path", "module"),
    [
        ("numpy/__init__.py", "numpy"),
        ("numpy/added.py", "numpy"),
        ("json.py", "json"),
        ("loose.cpython-311-x86_64-linux-gnu.so", "loose"),
        ("tool-1.0.data/platlib/loose.py", "loose"),
        ("space/__init__.py", "space"),
        ("space.py", "space"),
        ("space/inner/theirs.py", "space.inner.theirs"),
        ("space/inner/__init__.py", "space.inner"),
    ],
)
def test_a_wheel_with_a_module_that_the_environment_provides_is_a_conflict(supply, wheels, owned, path, module):
    (owned / "loose.py").touch()
    (owned / "space/inner").mkdir(parents=True)
    (owned / "space/inner/theirs.py").touch()
    build_wheel(wheels, "tool", files={"tool.py": "", path: ""})
    (unmet,) = supply.check(app("tool"), beat).unmet
    assert unmet.detail == f"the wheel of tool 1.0 conflicts with the installed module {module}"
    assert installed(supply, app("tool")) == []


def test_a_wheel_may_add_to_a_namespace_package_and_its_pth_files_and_scripts_are_left_out(supply, wheels, owned):
    (owned / "space").mkdir()
    (owned / "space/theirs.py").touch()
    files = {"space/ours.py": "", "first.pth": "import sys", "tool-1.0.data/purelib/second.pth": "import sys"}
    build_wheel(wheels, "tool", files=files | {"tool-1.0.data/scripts/python": "", "test/__init__.py": ""})
    directory = supply.directory(app("tool"), beat)
    assert sorted(path.name for path in directory.iterdir()) == ["space", "tool-1.0.dist-info"]
    code = f"import sys; sys.path += {[str(owned), str(directory)]}; import space.theirs, space.ours"
    subprocess.run([sys.executable, "-S", "-c", code], check=True)


def test_two_wheels_with_the_same_module_are_a_conflict(supply, wheels):
    build_wheel(wheels, "one", files={"vision.py": "1"})
    build_wheel(wheels, "two", files={"vision.py": "2"})
    detail = "the wheels of two 1.0 and one 1.0 both contain vision.py"
    assert supply.check(app("one", "two"), beat).unmet == (Unmet(1, "missing", detail),)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"files": {"../outside.py": ""}}, "it has a path outside its directory"),
        ({"files": {"numpy-9.dist-info/METADATA": ""}}, "exactly one .dist-info directory"),
        ({"metadata": "Requires-Python: new\n"}, "is invalid"),
        ({"requires": ["absent>=2"]}, "the wheelhouse has no compatible wheel of absent>=2"),
    ],
)
def test_an_unusable_wheel_is_reported_and_does_not_block_the_others(supply, wheels, options, words):
    build_wheel(wheels, "bad", **options)
    build_wheel(wheels, "good")
    (unmet,) = supply.check(app("bad", "good"), beat).unmet
    assert (unmet.index, words in unmet.detail) == (0, True)
    assert installed(supply, app("bad", "good")) == ["good-1.0"]


def test_a_url_or_a_source_distribution_is_never_used(supply, wheels, tmp_path):
    elsewhere = build_wheel(tmp_path / "elsewhere", "tool")
    (wheels / "tool-1.0.tar.gz").touch()
    wanted = app(f"tool @ {elsewhere.as_uri()}")
    assert supply.check(wanted, beat).unmet == (Unmet(0, "missing", "the wheelhouse has no compatible wheel of tool"),)
    build_wheel(wheels, "tool", "2.0")
    assert supply.check(wanted, beat) == Report()
    assert installed(supply, wanted) == ["tool-2.0"]


def test_a_damaged_wheel_leaves_nothing_half_installed(supply, wheels, tmp_path):
    path = build_wheel(wheels, "tool", files={"a.py": "first", "b.py": "second"})
    path.write_bytes(path.read_bytes().replace(b"second", b"damage"))
    (unmet,) = supply.check(app("tool"), beat).unmet
    assert "the wheel of tool 1.0 is invalid: Bad CRC-32" in unmet.detail
    assert list((tmp_path / "packages").iterdir()) == []


def test_an_unreadable_wheelhouse_is_reported_without_its_path_and_tried_again(supply, wheels):
    wheels.rmdir()
    detail = "the wheelhouse cannot be used: No such file or directory"
    assert supply.check(app("tool"), beat).unmet == (Unmet(0, "missing", detail),)
    build_wheel(wheels, "tool")
    assert installed(supply, app("tool")) == ["tool-1.0"]


def test_an_app_is_installed_once_and_all_apps_together_stay_within_the_limit(supply, wheels, tmp_path):
    for name, size in (("one", 600_000), ("two", 600_000), ("huge", 1_200_000)):
        build_wheel(wheels, name, files={f"{name}.py": "#" * size})
    first = supply.directory(app("one"), beat)
    (first / "marker").touch()
    assert supply.check(app("one"), beat) == Report()
    assert "the packages take 2 MiB; the limit is 1" in supply.check(app("huge"), beat).unmet[0].detail
    assert (first / "marker").exists()
    second = supply.directory(app("two"), beat)
    assert list((tmp_path / "packages").iterdir()) == [second]
    assert installed(supply, app("one")) == ["one-1.0"]
