"""An error names only classes, files, lines and modules of the submitted source. ``Ida`` stands for a record."""

import hashlib
import re
import sys

import pytest

from edge.runner.task import clientapp
from fl import disclosure
from fl.disclosure.bundle_source import MANIFEST
from fl.errors import TaskError
from fl.flower.wire import bundles
from fl.projects import plugins
from tests.support.probe_apps import PROJECT

pytestmark = pytest.mark.guarantee

NET = "src/heart/net.py"


def unpack(source, apps):
    files = {"pyproject.toml": PROJECT, "probe_app.py": "app = 1", "probe_server.py": "", NET: source}
    files["src/heart/task.py"] = "from heart import net"
    bundle = bundles.pack({name: text.encode() for name, text in files.items()})
    return clientapp.unpack(bundle, hashlib.sha256(bundle).hexdigest(), apps).directory


@pytest.fixture
def reason_of(tmp_path, monkeypatch):
    """Import a task whose ``net.py`` fails, and return the reason without its error code."""
    monkeypatch.setattr(sys, "path", list(sys.path))

    def reason_of(source):
        directory = unpack(source, tmp_path)
        with pytest.raises(TaskError) as caught:
            plugins.import_module("heart.task:Task", "task", directory / "src", TaskError)
        with disclosure.running_app(directory):
            assert "Ida" not in disclosure.public(caught.value.__cause__)  # as a Flower app raises it
            private = disclosure.public(caught.value)
            reason = disclosure.with_location(private, caught.value)
        assert re.fullmatch(r"TaskError: see the site's log, error code \w{8}", private)
        return reason.replace(private.removeprefix("TaskError"), "")

    yield reason_of
    for name in ("heart", "heart.task", "heart.net"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("source", "what", "line"),
    [
        ("\nopen('Ida.csv')", "FileNotFoundError", 2),
        ("import json\njson.loads('Ida')", "JSONDecodeError", 2),
        ("class BadScan(Exception): pass\nraise BadScan('Ida')", "BadScan", 2),
        ("\n\ndef broken(:", "SyntaxError", 3),
        ("import absent.layers", "ModuleNotFoundError, absent is not installed", 1),
        ("from .blocks import Block", "ModuleNotFoundError, heart.blocks is not installed", 1),
        ("import importlib\nimportlib.import_module('absent')", "ModuleNotFoundError, absent is not installed", 2),
        ("from json import absent", "ImportError, an import from json failed", 1),
        ("try: int('Ida')\nexcept ValueError as err: raise OSError from err", "OSError", 1),
        ("try: int('Ida')\nexcept ValueError: raise OSError", "OSError", 2),
        ("err = OSError()\nraise err from err", "OSError", 2),
    ],
)
def test_a_failed_import_has_its_class_line_and_module(reason_of, source, what, line):
    assert reason_of(source) == f"{what} (at {NET}:{line})"


@pytest.mark.parametrize(
    ("source", "what"),
    [
        ("name = 'Ida'; __import__(name)", "ModuleNotFoundError"),
        ("import importlib; name = 'Ida'; importlib.import_module(name)", "ModuleNotFoundError"),
        ("raise type('Ida', (KeyError,), {})()", "KeyError"),
        ("raise type('Ida', (KeyError,), {'__module__': 'builtins'})()", "KeyError"),
        ("raise SyntaxError('x', (__file__, 1947, 1, ''))", "SyntaxError"),
        (
            "import runpy, pathlib; f = __file__ + 'Ida.py'; pathlib.Path(f).write_text('x'); runpy.run_path(f)",
            "NameError",
        ),
        ("""raise OSError(f'\\n  File "{__file__}", line 2, in f\\n    Ida')\npass""", "OSError"),
    ],
)
def test_a_name_or_line_that_is_computed_stays_at_the_site(reason_of, source, what):
    assert reason_of(source) == f"{what} (at {NET}:1)"


def test_a_file_that_has_changed_is_no_longer_source(reason_of):
    source = "import pathlib; pathlib.Path(__file__).write_text('import Ida'); name = 'Ida'; __import__(name)"
    assert reason_of(source) == "ModuleNotFoundError (at src/heart/task.py:1)"


def test_a_bundle_that_an_earlier_release_unpacked_has_locations(reason_of, tmp_path):
    (unpack("1 / 0", tmp_path) / MANIFEST).unlink()
    assert reason_of("1 / 0") == f"ZeroDivisionError (at {NET}:1)"


def test_a_librarys_own_missing_import_is_named():
    with pytest.raises(ModuleNotFoundError) as caught:
        import multiprocessing.popen_spawn_win32  # noqa: F401
    assert disclosure.public(caught.value).startswith("ModuleNotFoundError, msvcrt is not installed")
