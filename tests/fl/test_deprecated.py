"""Every module and public module-level name of the earlier releases can still be imported, with a warning.

``released_names.txt`` lists the functions, classes and constants that these releases defined, by module.
"""

import asyncio
import dataclasses
import datetime
import importlib
import inspect
import operator
import pickle
import re
import subprocess
import sys
import types
import warnings
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from fl.system import deprecation
from fl.system.deprecation import deprecated_members

pytestmark = pytest.mark.filterwarnings("ignore:.* is deprecated in fedfleet:DeprecationWarning")

ROOT = Path(__file__).parents[2]
RELEASED = {
    module: names.split()
    for module, _, names in (
        line.partition(":") for line in Path(__file__).with_name("released_names.txt").read_text().splitlines()
    )
}
PATCHES_THE_PROCESS = {"edge.fleet.worker"}  # gevent


def python(tmp_path, source):
    (tmp_path / "program.py").write_text(source)
    done = subprocess.run([sys.executable, "program.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize("package", ["fl", "server", "edge", "simulations"])
def test_every_released_name_resolves(package):
    """If this fails, add a line to fl/deprecated.txt."""
    missing = []
    for module, names in RELEASED.items():
        if module.partition(".")[0] != package or module in PATCHES_THE_PROCESS:
            continue
        try:
            found = importlib.import_module(module)
            missing += [f"{module}:{name}" for name in names if not hasattr(found, name)]
        except ImportError as err:
            missing.append(f"{module} ({err})")
    assert not missing, "\n".join(missing)


def test_the_table_lists_no_module_that_exists():
    paths = [ROOT / module.replace(".", "/") for module in deprecation.MOVED_MODULES]
    assert [path for path in paths if path.with_suffix(".py").exists() or (path / "__init__.py").exists()] == []


def test_each_form_of_import_warns_at_the_users_line_and_names_the_replacement(tmp_path):
    lines = {
        "import fl.rounds.config": "fl.rounds.config is deprecated in fedfleet; use fl.runfile",
        "from fl.rounds import hours": "fl.rounds.hours is deprecated in fedfleet; use fl.protocol.hours",
        "from fl import files": "fl.files is deprecated in fedfleet; use fl.system.files",
        "from fl.disclosure import tell": "fl.disclosure.tell is deprecated in fedfleet; use fl.disclosure.",
        "from fl.bounds import *": "fl.bounds is deprecated in fedfleet; use fl.metrics.thresholds",
    }
    checks = "import fl.runfile\nassert fl.rounds.config.RunConfig is fl.runfile.RunConfig and files.Lock and Bound"
    stderr = python(tmp_path, "\n".join([*lines, checks])).stderr
    for number, message in enumerate(lines.values(), 1):
        assert f"program.py:{number}: DeprecationWarning: {message}" in stderr
    assert stderr.count("DeprecationWarning") == len(lines)


def test_an_adapter_names_its_replacement():
    tools = importlib.import_module("edge.fleet.tools")
    with pytest.warns(DeprecationWarning, match=r"use edge\.fleet\.distros\.Distro\.kubeconfig$"):
        assert tools.kubeconfig("k3s") == "/etc/rancher/k3s/k3s.yaml"
    assert tools.ctr("existing") == "ctr -n k8s.io"


def test_an_unknown_name_is_an_error_without_a_warning():
    old = importlib.import_module("fl.files")
    with warnings.catch_warnings(action="error"):
        assert not hasattr(old, "nothing")
        assert not hasattr(importlib.import_module("fl.config"), "nothing")
        with pytest.raises(ModuleNotFoundError):
            importlib.import_module("fl.nothing")


def test_patching_an_old_module_patches_the_new_one_until_it_is_undone(monkeypatch):
    new = importlib.import_module("fl.system.files")
    original = new.read_secret
    monkeypatch.setattr("fl.files.read_secret", len)
    with mock.patch("fl.files.read_secret", max):
        assert new.read_secret is max
    assert new.read_secret is len
    monkeypatch.undo()
    assert new.read_secret is original


def test_old_pickles_and_import_strings_find_the_class():
    from fl import Digits
    from fl.tasks import create

    assert pickle.loads(b"cfl.tasks.digits\nDigits\n.") is Digits
    assert type(create("fl.tasks.digits:Digits", {})) is Digits


def test_a_module_that_moved_is_still_a_program(tmp_path):
    argv = [sys.executable, "-m", "server.claims", tmp_path / "none.db", tmp_path / "none.db", "/bin/echo", "became it"]
    assert subprocess.run(argv, check=True, capture_output=True, text=True).stdout == "became it\n"


def test_the_removed_histogram_gives_quantiles_within_its_accuracy():
    grid = importlib.import_module("fl.rounds.questions.grid")
    values = np.random.default_rng(0).normal(5, 20, 1000)
    counts = grid.counts(values)
    assert len(counts) == grid.BUCKETS
    assert grid.quantiles(counts, [0.1, 0.9]) == pytest.approx(np.quantile(values, [0.1, 0.9]), rel=grid.ACCURACY)


def test_the_removed_date_function_counts_days():
    since = importlib.import_module("fl.tasks.tables.days").since
    assert [since(text, datetime.date(2020, 1, 1), None) for text in ("2020-02-01", "soon")] == [31, np.inf]


def test_the_removed_link_functions_read_what_they_write():
    from flwr.proto import message_pb2

    from fl.flower.wire.messages import ensure_identity

    ensure_identity()
    link = importlib.import_module("edge.link.fleet")
    metadata = message_pb2.Metadata(message_id="a" * 64, run_id=7, dst_node_id=3, ttl=60, message_type="train")
    metadata.created_at = datetime.datetime.now(datetime.UTC).timestamp()
    mail = type("Mail", (), {"head": message_pb2.Message(metadata=metadata, content={}).SerializeToString()})
    request, objects = link.refusal(mail, "no")
    reply = link.announced(request)
    assert (reply.reply_to, reply.run_id, reply.object_ids) == ("a" * 64, 7, tuple(objects))
    assert link.wanted(link.hand_over(reply, ["b"])) == (reply.message_id, ["b"])
    assert (link.is_stored(link.STORED), link.is_stored(link.NOT_STORED)) == (True, False)


def test_every_renamed_member_and_parameter_exists_under_its_new_name():
    missing = []
    for module, renamed in deprecation.RENAMED_MEMBERS.items():
        for old, new in renamed.items():
            path, _, parameter = old.partition("(")
            found = importlib.import_module(module)
            if parameter:
                exists = new in inspect.signature(operator.attrgetter(path)(found)).parameters
            else:
                cls = getattr(found, path.partition(".")[0])
                exists = hasattr(cls, new) or re.search(rf"\b{new}\b", inspect.getsource(cls))
            missing += [] if exists else [f"{module}:{old} -> {new}"]
    assert missing == []


def test_an_override_under_the_old_name_is_still_called():
    from fl import Digits
    from fl.tasks.trainer.parameters import shared_arrays

    with pytest.warns(DeprecationWarning, match=r"overriding Task\.travels is deprecated .*; use is_shared"):

        @dataclasses.dataclass(frozen=True, slots=True)
        class OnlyWeights(Digits):
            def travels(self, name, tensor):
                return Digits.travels(self, name, tensor) and name.endswith("weight")

    task = OnlyWeights()
    everything, weights = ({*shared_arrays(one, task.model(), 0)} for one in (Digits(), task))
    assert everything - weights == {name for name in everything if name.endswith("bias")} != set()


def test_a_function_stays_callable_after_the_old_module_of_its_name_is_imported(monkeypatch):
    importlib.import_module("fl.strategies.fold")
    monkeypatch.setattr("fl.strategies.aggregate", len)
    assert importlib.import_module("fl.strategies").fold("abc") == 3


def test_old_member_and_parameter_names_reach_the_new_ones():
    class Base:
        def __init__(self, thresholds):
            self.thresholds = thresholds

        def report(self):
            return "base"

        @classmethod
        async def create(cls, size):
            return cls(size)

    module = types.SimpleNamespace(Base=Base)
    renamed = {"Base.tell": "report", "Base.floors": "thresholds", "Base.__init__(floors)": "thresholds"}
    warned = []
    deprecated_members.install(module, renamed | {"Base.create(n)": "size"}, lambda old, new: warned.append(new))

    class New(Base):
        def report(self):
            return "new"

    assert (New(thresholds=1).report(), warned) == ("new", [])

    class Old(New):
        def tell(self):
            return f"old, {super().tell()}"

    class Mixin:
        def tell(self):
            return "mixin"

    class Mixed(Mixin, Base):
        pass

    assert [cls(1).report() for cls in (Old, Mixed)] == ["old, new", "mixin"]
    assert [cls(1).tell() for cls in (Base, New, Old)] == ["base", "new", "old, new"]
    instance = Base(floors=2)
    instance.floors += 1
    assert instance.thresholds == 3
    assert asyncio.run(Base.create(n=4)).thresholds == 4
    assert set(warned) == {"report", "thresholds", "size"}


@pytest.mark.parametrize(
    "old", ["edge.policy", "fl.ports", "fl.report.view", "server.tokens", "server.views.waits", "simulations.clock"]
)
def test_a_moved_module_is_an_attribute_of_its_old_package(monkeypatch, old):
    parent, _, name = old.rpartition(".")
    package = importlib.import_module(parent)
    monkeypatch.delitem(vars(package), name, raising=False)
    monkeypatch.delitem(sys.modules, old, raising=False)
    with pytest.warns(DeprecationWarning, match=old):
        assert getattr(package, name).__name__ == old
    assert not hasattr(package, "never_existed")


def test_the_paths_of_tasks_that_the_manual_names_give_no_warning():
    pages = "".join(page.read_text() for page in (ROOT / "docs").rglob("*.md"))
    paths = sorted(set(re.findall(r"`(fl\.tasks\.[\w.]+)`", pages)))
    assert "fl.tasks.hub.FILES" in paths
    program = "import pkgutil, sys\nfor path in sys.argv[1:]: pkgutil.resolve_name(path)"
    subprocess.run([sys.executable, "-W", "error::DeprecationWarning", "-c", program, *paths], check=True)
