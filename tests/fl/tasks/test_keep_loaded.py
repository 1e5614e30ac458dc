"""A process that stays gives the same replies as a new process for each request, with less work."""

import collections
import gc
import multiprocessing
import os
import runpy
import sys
import tomllib
from pathlib import Path

import numpy as np
import pytest

from fl.arrays import Layout
from fl.config import to_dict
from fl.data.holdout import Holdout
from fl.protocol import operations
from fl.protocol.port import Request
from fl.strategies.scaffold import Scaffold
from fl.system.current_task import task_times
from fl.tasks.data.loading import training_set
from fl.tasks.keep_loaded import run
from fl.tasks.runtime import file_changes
from fl.updates.variables import layout_of
from fl.worker.privacy import PrivateSite
from tests.support import policy_site, zoo
from tests.support.kept_site import KeptSite, state_after
from tests.support.policies import closed

MODULE = "tests.support.kept_tasks"
EXAMPLES = Path(__file__).parents[3] / "examples"


def write_data(directory, rows=60):
    directory.mkdir(exist_ok=True)
    np.save(directory / "x.npy", np.random.default_rng(rows).normal(size=(rows, 4)).astype("f4"))


@pytest.fixture
def site(tmp_path, tmp_path_factory, monkeypatch):
    write_data(tmp_path / "data")
    (tmp_path / "seeding_script.py").write_text("import random, torch\nrandom.seed(0)\ntorch.manual_seed(0)\n")
    monkeypatch.syspath_prepend(tmp_path)

    def create(task, *, stays=True, data=tmp_path / "data", **options):
        table = task if isinstance(task, dict) else {"name": f"{MODULE}:{task}"}
        home = tmp_path_factory.mktemp("home")
        return KeptSite(home, table, stays=stays, data=data, modules=(MODULE, "seeding_script"), **options)

    yield create
    run._latest.clear()


@pytest.fixture
def calls(capsys):
    return lambda: collections.Counter(capsys.readouterr().out.split())


def notes(site):
    return [warning for warning in site.warnings if "keep_loaded" in warning]


@pytest.mark.parametrize(
    ("task", "reads", "models"),
    [
        ("Plain", 1, 1),
        ("RandomSplit", 1, 1),
        ("Resamples", 4, 1),
        ("ByRound", 3, 1),
        ("ByState", 3, 1),
        ("HoldsSite", 1, 1),
        ("Augments", 1, 1),
        ("Counts", 1, 1),
        ("Decodes", 1, 1),
        ("StoresSize", 1, 1),
        ("OwnCache", 1, 1),
        ("GlobalCache", 1, 1),
        ("OwnFlag", 1, 1),
        ("LateImport", 1, 1),
        ("LateImportInLoss", 1, 1),
        ("OwnFit", 1, 1),
        ("PersistentWorkers", 1, 1),
        ("FitReads", 2, 1),
        ("ChangesModel", 1, 1),
        ("HooksTensor", 1, 4),
        ("Frozen", 1, 1),
        pytest.param(
            "WithTrainer", 1, 1, marks=[pytest.mark.extended, pytest.mark.filterwarnings("ignore:::lightning")]
        ),
        ("ModelByRound", 1, 6),
    ],
)
def test_replies_are_those_of_new_processes_also_after_a_kill(site, calls, task, reads, models):
    children = set(multiprocessing.active_children())
    replies = site(task).rounds()
    counted = calls()
    assert set(multiprocessing.active_children()) <= children
    assert replies == site(task, stays=False).rounds()
    assert (counted["training"], counted["model"] - 1) == (reads, models)  # without the initial model
    killed = site(task)
    assert replies == killed.rounds(after_training=lambda number: number == 1 and killed.kill())


@pytest.mark.parametrize("method", ["fedbn", "ditto"])
def test_personalisation_gives_the_same_replies_and_state(site, method):
    results = []
    for stays in (True, False):
        one = site("Frozen", stays=stays, personalisation={"method": method}, proximal_mu=0.1)
        replies = one.rounds()
        stored = sorted(path.read_bytes() for path in (one.home / "state").rglob("*") if path.is_file())
        results.append((replies, stored))
    assert results[0] == results[1]
    assert stored


@pytest.mark.extended
@pytest.mark.parametrize("name", zoo.ZOO)
def test_the_zoo_gives_the_same_replies_from_one_model(site, monkeypatch, name):
    monkeypatch.setattr(zoo, "chosen", zoo.ZOO[name].task(), raising=False)
    task, models = {"name": "tests.support.zoo:chosen"}, []
    replies = site(task).rounds(after_training=lambda number: models.append(run._latest[0]._model.value))
    assert replies == site(task, stays=False).rounds()
    assert models[0] is models[-1]


@pytest.mark.extended
@pytest.mark.parametrize("name", ["own_task", "segmentation", "sensors", "rare_class", "site_state"])
def test_the_examples_give_the_same_replies(site, monkeypatch, tmp_path, name):
    monkeypatch.syspath_prepend(EXAMPLES / name)
    task = tomllib.loads((EXAMPLES / name / "run.toml").read_text())["task"]
    for script in (EXAMPLES / name).glob("make_*.py"):
        runpy.run_path(str(script))["main"](tmp_path / "made")
    data = min(tmp_path.glob("made/*/*"), default=None)
    assert site(task, data=data, max_batches=2).rounds() == site(task, data=data, max_batches=2, stays=False).rounds()


@pytest.mark.extended
@pytest.mark.parametrize("task", ["Compiled", "CompiledInPlace", "CompiledInFit"])
def test_later_rounds_compile_nothing(site, calls, task):
    compiled = []
    one = site(task)
    one.rounds(4, after_training=lambda number: compiled.append(calls()["compiled"]))
    assert compiled[0]
    assert compiled[2:] == [0, 0]
    assert not notes(one)


def test_scaffold_gives_the_same_updates(site):
    operation = operations.Train(variables=[to_dict(it) for it in Scaffold().site_variables()], method="scaffold")

    def updates(stays):
        one = site("Plain", stays=stays)
        model = one.initial_model()
        variables = layout_of(Scaffold().site_variables(), Layout.of(model))
        arrays = model | variables.split(np.full(variables.size, 0.1, "f4"))
        for number in range(3):
            reply = one.ask(operation, number + 1, arrays, state_after(number))
            yield [array.tobytes() for array in reply.arrays.values()]

    assert list(updates(stays=True)) == list(updates(stays=False))


def test_a_datasets_own_cache_stays(site, calls):
    site("Decodes").rounds()
    assert calls()["decoded"] == 60


@pytest.mark.parametrize(
    ("task", "subject"),
    [
        ("GlobalCounter", "the variable steps"),
        ("GlobalGenerator", "the variable NOISE"),
        ("Attribute", "the variable previous"),
        ("NamedByRecord", "state"),
        ("CountsEach", "values in its dataset"),
        ("CachesByRound", "cached data that depends on site.round or site.state"),
    ],
)
def test_a_tasks_own_state_is_reported_once(site, task, subject):
    one = site(task)
    one.rounds(4)
    assert notes(one) == [run.OWN_STATE.format(subject)]


@pytest.mark.parametrize(("task", "warning"), [("InPlace", run.CHANGING_DATA), ("WritesCache", run.CHANGING_FILES)])
def test_a_task_that_defeats_keeping_gets_the_same_model_and_one_warning(site, task, warning):
    one = site(task)
    assert one.rounds(4)[-1] == site(task, stays=False).rounds(4)[-1]
    assert notes(one) == [warning]


@pytest.mark.parametrize("task", ["GlobalFlag", "SharedDataset", "ScalesCache"])
def test_readers_that_interfere_get_the_results_of_new_processes_and_one_warning(site, task):
    one = site(task)
    assert one.rounds()[1:] == site(task, stays=False).rounds()[1:]  # the first reply has the warning
    (note,) = notes(one)
    assert "give each reader its own objects" in note


@pytest.mark.parametrize(
    ("task", "independent"),
    [
        ("GlobalFlag", "Shifted"),
        ("OwnFlag", "Shifted"),
        ("TrainingSetsFlag", "Shifted"),
        ("EvaluationSetsMode", "Shifted"),
        ("TrainingSetsAttribute", "Shifted"),
        ("EvaluationSetsAttribute", "Shifted"),
        ("SplitsSharedDataset", "SplitsOwnDataset"),
        ("ShufflesSharedArray", "ShufflesOwnArray"),
    ],
)
@pytest.mark.extended
def test_readers_that_share_state_equal_independent_ones_wherever_the_process_ends(site, task, independent):
    def losses(name, *, stays, killed_before=None):
        one = site(name, stays=stays)
        model = one.initial_model()
        for index, operation in enumerate([operations.Train(), operations.Evaluate()] * 3):
            if index == killed_before:
                one.kill()
            yield one.ask(operation, 1 + index // 2, model).metrics["loss"]

    expected = list(losses(independent, stays=False))
    assert list(losses(task, stays=False)) == expected
    for killed_before in (None, 1, 2):
        assert list(losses(task, stays=True, killed_before=killed_before)) == expected


@pytest.mark.parametrize("stays", [False, True])
def test_readers_that_shuffle_a_shared_array_across_both_sets_are_refused(site, stays):
    """A masked round calls both readers in one request, so it would train on evaluation examples."""
    one = site("ShufflesAcrossSets", stays=stays)
    request = operations.Train().request(round=1, attempt=1, seed=1, cohort=3)
    assert training_set.OVERLAP in one.send(request, one.initial_model()).failure.reason


def test_an_evaluation_reader_that_changes_a_shared_array_is_reported_without_the_key(site):
    one = site("ScalesCache", stays=False)
    one.rounds(1)
    assert training_set.IN_PLACE in one.warnings


def test_a_changed_file_is_read_despite_the_tasks_own_cache(site, tmp_path):
    one = site("GlobalCache")
    model = one.initial_model()
    assert one.ask(operations.Train(), 1, model).num_examples == 40
    write_data(tmp_path / "data", 45)
    assert one.ask(operations.Train(), 2, model).num_examples == 25


def test_a_resampled_training_set_is_not_held_twice(site):
    site("Resamples").rounds(2)
    assert "training" not in [name for name, _ in run._latest[0]._data]


@pytest.mark.parametrize("change", ["file", "option", "split", "policy"])
def test_a_change_is_read(site, calls, tmp_path, change):
    def replies(stays):
        write_data(tmp_path / "data")
        one = site("Plain", stays=stays)
        apply = {
            "file": lambda: write_data(tmp_path / "data", 80),
            "option": lambda: one.task.update(scale=2.0),
            "split": lambda: setattr(one, "split", Holdout(fraction=0.5).as_split()),
            "policy": lambda: (one.home / "policy.toml").write_text(closed("[data]\nmin_cell = 2\nmin_rows = 2")),
        }[change]
        return one.rounds(after_training=lambda number: number == 1 and apply())

    kept = replies(stays=True)
    assert calls()["training"] == 2
    assert kept == replies(stays=False)


@pytest.mark.parametrize("restriction", ["min_rows = 1000", 'columns = ["crp"]'])
def test_a_new_restriction_refuses_kept_data(site, restriction):
    one = site("Plain")
    (one.home / "policy.toml").write_text(closed())
    model = one.initial_model()
    request = one.ask(operations.Train(), 1, model).request
    (one.home / "policy.toml").write_text(closed(f"[data]\n{restriction}"))
    assert one.send(request, model).failure.code == "refused"


def test_another_base_is_refused(site):
    one = site("Frozen")
    model = one.initial_model()
    request = one.ask(operations.Train(), 1, model).request
    other = {name[:-1] if "seed=" in name else name: array for name, array in model.items()}
    assert one.send(request, other).failure.code == "other_base"


@pytest.mark.parametrize("protects", ["record", "site"])
def test_a_built_in_task_gives_the_same_private_answers(site, tmp_path, monkeypatch, protects):
    monkeypatch.setattr(PrivateSite, "_random", lambda self, request, purpose: bytes(32))
    data = policy_site.write_table(tmp_path / "table", 100)

    def answers(stays):
        one = site(policy_site.TASK, stays=stays, data=data)
        (one.home / "privacy.key").write_bytes(bytes(32))
        model = one.initial_model()
        one.ask(operations.Train(), 1, model)  # with another split
        for name in "abc":
            reply = one.ask(operations.Train(), 1, model, privacy=policy_site.privacy(name, protects=protects))
            yield reply.release, reply.fingerprint, reply.metrics, [array.tobytes() for array in reply.arrays.values()]

    assert list(answers(stays=True)) == list(answers(stays=False))


@pytest.mark.extended
def test_objects_do_not_accumulate(site):
    one = site("Decodes")
    model, counts = one.initial_model(), []
    for number in range(1, 41):
        one.ask(operations.Train(), number, model)
        one.ask(operations.Evaluate(), number, model)
        if number in (10, 40):
            gc.collect()
            counts.append(len(gc.get_objects()))
    assert counts[1] - counts[0] < 30


def test_the_parts_of_a_request_are_timed(site):
    with task_times.collect() as seconds:
        site("Plain").rounds(1)
    assert seconds.keys() >= {"loading", "training", "evaluation"}


@pytest.mark.parametrize("stage", ["advertise", "share", "agree", "unmask", "forget", "mask"])
def test_only_the_mask_stage_imports_the_task_and_checks_its_columns(site, stage):
    one = site("Plain", stays=False)
    request = Request(phase="secagg", stage=stage, round=1, attempt=1, seed=1)
    (one.home / "policy.toml").write_text(closed('[data]\ncolumns = ["crp"]'))
    assert bool(one.send(request).release.refusal) == (MODULE in sys.modules) == (stage == "mask")
    (one.home / "policy.toml").write_text(closed("[privacy]\nrequired = true\nepsilon = 1"))
    assert bool(one.send(request).release.refusal) == (stage != "forget")


def test_a_site_that_has_refused_to_mask_refuses_the_next_attempt_at_its_start(site):
    one = site("Plain", stays=False)
    (one.home / "policy.toml").write_text(closed('[data]\ncolumns = ["crp"]'))
    requests = [Request(phase="secagg", stage=stage, round=1, attempt=1, seed=1) for stage in ("mask", "advertise")]
    assert [one.send(request).failure.code for request in requests] == ["refused", "refused"]


@pytest.mark.parametrize(("stage", "is_refused"), [("share", False), ("mask", True)])
def test_the_mask_stage_checks_the_group_of_a_private_run(site, stage, is_refused):
    one = site("Plain", stays=False)
    (one.home / "policy.toml").write_text('[privacy]\ngroup = "patient"\nprotects = "patient"')
    options = (
        operations.Train().request(round=1, attempt=1, seed=1, privacy=policy_site.privacy(protects="patient")).options
    )
    reply = one.send(Request(phase="secagg", stage=stage, round=1, attempt=1, seed=1, options=options))
    assert reply.failure.code == ("refused" if is_refused else "session_lost")


def test_labels_and_new_files_are_noticed_at_once_and_many_images_in_turn(tmp_path, monkeypatch):
    monkeypatch.setattr(file_changes, "CHECKED_ENTRIES", 4)
    for name in [*(f"{number}.jpg" for number in range(10, 28)), "labels.csv"]:
        (tmp_path / name).touch()
    (tmp_path / "loop").symlink_to(tmp_path)
    watched = file_changes.WatchedFiles(tmp_path)
    os.utime(tmp_path, (0, 0))
    assert watched.changed() is None
    for name in ("labels.csv", "99.jpg"):
        (tmp_path / name).write_text("new")
        assert watched.changed() == str(tmp_path / name)
    for number in range(10, 28):
        (tmp_path / f"{number}.jpg").write_text("new")
        assert str(tmp_path / f"{number}.jpg") in [watched.changed() for _ in range(5)]
