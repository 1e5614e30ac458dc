"""A real script answers a site's worker."""

import contextlib
import dataclasses
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import psutil
import pytest
from sklearn import metrics

from fl import disclosure
from fl.disclosure.bundle_source import write_manifest
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Evaluate, Initialise, Train
from fl.protocol.site_state import StateRef
from fl.tasks import Site, TrainingConfig, create
from fl.tasks.script import command, loaded_script, trainer
from fl.worker.state_store import MemoryStore
from fl.worker.worker import Worker
from tests.support import script_projects
from tests.support.script_projects import SCRIPT, line_of, script
from tests.support.waiting import wait_until

ZEROS = {"slopes": np.zeros(3, np.float32)}


class ScriptSite:
    """One site with a script, whose requests follow the rounds of a run."""

    def __init__(self, directory, source, *, may_stay=True, training=None, num_rounds=3, **options):
        table, bundle = script_projects.bundled(directory, source, **options)
        write_manifest(bundle, directory)
        self.directory = directory
        self.log = directory / "output.log"
        self.processes = loaded_script.Processes(1)
        self.place = loaded_script.Place(processes=self.processes, directory=directory, may_stay=may_stay, log=self.log)
        self.data = script_projects.write_sites(directory) / "north"
        task = create(table.pop("name"), table, search_path=directory)
        site = Site("north", self.data, num_rounds=num_rounds)
        self.worker = Worker(task, training or TrainingConfig(), site, policy=OPEN, store=MemoryStore())

    def ask(self, operation, arrays=None, *, number=0, attempt=1):
        state = StateRef(run="run", round=number - 1, attempt=min(1, number - 1)) if number else None
        request = operation.request(round=number, attempt=attempt, seed=number)
        with loaded_script.placed(self.place), disclosure.running_app(self.directory):
            return self.worker.answer(request, arrays, state=state)

    def run(self, num_rounds=3, *, repeats=False):
        model = self.succeed(Initialise()).arrays
        for number in range(1, num_rounds + 1):
            if repeats:  # an attempt that is never aggregated, and an evaluation
                self.succeed(Train(), {name: array + 1 for name, array in model.items()}, number=number, attempt=2)
                self.succeed(Evaluate(), model, number=number)
            update = self.succeed(Train(), model, number=number).arrays
            model = {name: model[name] + update[name] for name in model}
        return model

    def succeed(self, *arguments, **options):
        reply = self.ask(*arguments, **options)
        assert reply.failure is None, self.log.read_text()[-3000:]
        return reply

    def failure(self, operation=None, arrays=ZEROS):
        return self.ask(operation or Train(), arrays, number=1).failure.reason

    @property
    def starts(self):
        return self.log.read_text().count("started")


@pytest.fixture
def make_site(tmp_path):
    with contextlib.ExitStack() as stack:

        def make(source=SCRIPT, **options):
            site = ScriptSite(tmp_path / str(len(os.listdir(tmp_path))), source, **options)
            stack.callback(site.processes.close)
            return site

        yield make


def by_hand(site, *arguments, python=sys.executable):
    shutil.copy(command.SUPPLIED / "fedfleet_script.py", site.directory)
    argv = [python, "train.py", "--data", site.data, *arguments]
    return subprocess.run(argv, cwd=site.directory, capture_output=True, text=True, check=True).stdout


def test_a_single_site_gives_the_model_of_the_script_run_by_hand(make_site):
    site = make_site(training=TrainingConfig(epochs=2))
    expected = script_projects.federated_average(3, epochs=2, sites=["north"])
    np.testing.assert_allclose(site.run()["slopes"], expected, rtol=1e-5)
    assert site.log.read_text().splitlines() == [f"started ['--data', '{site.data}']"]
    alone = by_hand(site, "--epochs", "6").split("finished")[1].split()
    np.testing.assert_allclose(np.array(alone, float), expected)


@pytest.mark.guarantee
def test_kept_and_new_processes_and_repeated_rounds_give_the_same_bits(make_site):
    source = script(before="train = np.random.permutation(train)[:20]; model['slopes'] += np.random.rand(3)")
    options = {"arguments": "--data {data} --noise 0.5"}
    sites = [make_site(source, may_stay=may_stay, **options) for may_stay in (True, False, True)]
    models = [sites[0].run(), sites[1].run(), sites[2].run(repeats=True)]
    assert len({model["slopes"].tobytes() for model in models}) == 1
    assert [site.starts for site in sites] == [1, 4, 1]  # one for each request: the initial model and three rounds


@pytest.mark.parametrize("may_stay", [True, False])
def test_the_scripts_other_variables_still_refer_to_the_objects_in_keep(make_site, may_stay):
    before = """\
import collections
velocity = np.zeros(3)
seen = collections.Counter()
generator = np.random.default_rng(3)
state |= {"nested": [(velocity, seen)], "generator": generator, "function": np.tanh, "best": model["slopes"]}"""
    inside = """\
velocity *= 0.9
    velocity += gradient
    seen["epochs"] += 1
    model["slopes"] += state["function"](velocity) / seen["epochs"] + generator.random() + state["best"] * (epoch > 0)
    state["best"] = velocity / 2"""
    site = make_site(script(before=before, inside=inside), may_stay=may_stay)
    model = site.run(repeats=True)
    np.testing.assert_allclose(model["slopes"], np.array(by_hand(site).split("finished")[1].split(), float), rtol=1e-5)


@pytest.mark.parametrize("is_read_again", [False, True])
def test_a_loop_that_ignores_the_runs_schedule_is_refused(make_site, is_read_again):
    read = "rate = setting('learning_rate')"
    site = make_site(script(before=read, inside=read if is_read_again else "pass"))
    failure = site.ask(Train(overrides={"learning_rate": 0.25}), ZEROS, number=1).failure
    assert failure is None if is_read_again else trainer.STALE_RATE in failure.reason


@pytest.mark.parametrize(("number", "is_idle", "warnings"), [(1, True, []), (2, False, [trainer.CONVERGED])])
def test_arrays_that_stay_the_same_are_a_fault_in_round_1_and_later_a_suspicion(make_site, number, is_idle, warnings):
    site = make_site(script(inside="model['slopes'] = np.zeros(3)"))
    *_, reply = [site.succeed(Train(), ZEROS, number=one) for one in range(1, number + 1)]
    assert (reply.report.get("is_idle", False), list(reply.warnings)) == (is_idle, warnings)


@pytest.mark.guarantee
def test_the_initial_model_is_a_plain_statistic_of_the_stated_examples(make_site):
    site = make_site(script(before="model['slopes'] = train[:, :3].mean(0)"))
    release = site.succeed(Initialise()).release
    assert (release.protection, release.rows) == ("plain", 40)
    policy = dataclasses.replace(OPEN, version=2, data=dataclasses.replace(OPEN.data, min_rows=41))
    site.worker = dataclasses.replace(site.worker, policy=policy)
    reply = site.ask(Initialise())
    assert (reply.arrays, reply.failure.code) == (None, "refused")


def test_an_infinite_constant_is_named_before_the_run(make_site):
    site = make_site(script(before="model['mask'] = np.full(2, -np.inf)"))
    assert "mask starts with NaN or infinity" in site.ask(Initialise()).failure.reason


@pytest.mark.parametrize("alone", ["alone=range(first, 9)", "alone=iter(range(first, 9))"])
def test_the_epochs_count_from_a_ranges_first_start_even_if_the_script_later_resumes(make_site, alone):
    before = "first = 5 if os.path.exists('checkpoint') else 1; open('checkpoint', 'w')"
    source = script(before=before, inside="print('epoch', epoch, setting('round'), setting('total_epochs'))")
    site = make_site(source.replace("alone=args.epochs", alone), may_stay=False)
    for number in (1, 2):
        site.succeed(Train(), ZEROS, number=number)
    assert [line for line in site.log.read_text().splitlines() if line.startswith("epoch")] == [
        "epoch 1 1 3",
        "epoch 2 2 3",
    ]


def test_the_script_starts_again_when_its_data_changes(make_site):
    site = make_site()
    assert site.succeed(Train(), ZEROS, number=1).num_examples == 40
    np.save(site.data / "table.npy", script_projects.table_of("west"))
    assert site.succeed(Train(), ZEROS, number=2).num_examples == 15


def test_settings_and_variables_reach_the_script(make_site):
    source = script(inside="print(setting('learning_rate'), setting('max_batches', alone=7), os.environ['WHERE'])")
    site = make_site(source, variables={"WHERE": "{site}:{epochs}:{{data}}"})
    site.succeed(Train(overrides={"learning_rate": 0.25}), ZEROS, number=1)
    assert site.log.read_text().splitlines()[-1] == "0.25 7 north:3:{data}"


@pytest.mark.guarantee
def test_a_trained_model_never_leaves_as_the_initial_one(make_site):
    site = make_site()
    site.succeed(Evaluate(), {"slopes": np.ones(3, np.float32)})
    assert not site.succeed(Initialise()).arrays["slopes"].any()
    site.succeed(Train(), ZEROS, number=1)
    assert "already trained" in site.ask(Initialise()).failure.reason


@pytest.mark.guarantee
@pytest.mark.parametrize(
    ("place", "statement", "expected"),
    [
        ("inside", "{}['Kari Nordmann']", "KeyError: see"),
        ("inside", "raise type('Kari', (ValueError,), {})('Kari')", "ValueError: see"),
        ("before", "import absent", "ModuleNotFoundError, absent is not installed"),
        ("before", "open('Kari.yaml')", "FileNotFoundError"),
        ("before", "b'Kari\\xff'.decode()", "UnicodeDecodeError"),
        ("before", "def broken(:", "SyntaxError"),
    ],
)
def test_an_exception_leaves_as_its_class_and_line(make_site, place, statement, expected):
    source = script(**{place: statement})
    files = {"helper.py": "import fedfleet_script"}
    site = make_site(source, files=files, code={"files": list(files)})
    reason = site.failure()
    assert reason.startswith(expected)
    assert reason.endswith(f"(at train.py:{line_of(statement, source)})")
    assert "Kari" not in reason
    assert statement in site.log.read_text()


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"inside": "break"}, "exited with status 0 inside its loop; do not leave the loop"),
        ({"before": "sys.exit()"}, "exited with status 0 before it called rounds"),
        ({"before": "sys.exit('Kari')"}, "exited with status 1 before it called rounds"),
        ({"inside": "os.fork() or __import__('time').sleep(600); os.abort()"}, "killed by SIGABRT inside its loop"),
        ({"before": "model['slopes'] = np.zeros(4)"}, "run's: its slopes does not have the shape [3]; its tensors"),
        ({"before": "model['Kari'] = np.zeros(4)"}, "differs from the run's: it has an additional tensor;"),
        ({"before": "model['Kari'] = model.pop('slopes')"}, "differs from the run's: it lacks slopes;"),
        ({"inside": "state['Kari'] = lambda: 1"}, "a value that cannot be stored"),
        ({"inside": "model['more'] = np.zeros(2)"}, "added, removed or resized a tensor"),
        ({"before": "model['count'] = np.zeros(2, int)"}, "dictionary of floating-point arrays"),
        ({"before": "train = train[:0]"}, "number of examples is not from 1"),
        ({"inside": "state['Kari'] = (row for row in train)"}, "a value that cannot be stored"),
        ({"inside": "report(Kari='ill')"}, "neither a number nor a pair"),
        ({"inside": "setting('Kari')"}, "not a key of [training]"),
    ],
    ids=str,
)
def test_a_script_that_breaks_the_contract_gets_a_clear_error(make_site, changes, expected):
    site = make_site(script(**changes))
    reason = site.failure()
    assert expected in reason
    assert "Kari" not in reason
    assert str(site.data) not in reason
    wait_until(lambda: not processes_in(site.directory))


def processes_in(directory):
    return [process for process in psutil.process_iter(["cwd"]) if process.info["cwd"] == str(directory)]


@pytest.mark.extended
def test_the_scripts_processes_end_when_the_sites_process_is_killed(tmp_path):
    inside = "os.fork(); open('training', 'w'); __import__('time').sleep(600)"
    program = f"""
import pathlib
from tests.fl.tasks.script.test_trainer import ScriptSite, script
ScriptSite(pathlib.Path({str(tmp_path)!r}), script(inside={inside!r})).failure()
"""
    with subprocess.Popen([sys.executable, "-c", program], cwd=Path(__file__).parents[4]) as site:
        try:
            wait_until((tmp_path / "training").exists, 120)
            assert len(processes_in(tmp_path)) >= 2
        finally:
            site.kill()
    wait_until(lambda: not processes_in(tmp_path))


GENERATOR = np.random.default_rng(0)
LABELS = GENERATOR.integers(0, 2, 300)
LOGITS = GENERATOR.normal(size=300) + 2 * LABELS - 1
RISKS = 1 / (1 + np.exp(-LOGITS))


def evaluating(make_site, returned, names=None):
    source = SCRIPT.replace("evaluate=validate", f"evaluate=lambda: {returned!r}")
    return make_site(source, training=TrainingConfig(metrics=names))


@pytest.mark.parametrize(
    "outputs",
    [{"logits": LOGITS}, {"probabilities": RISKS[:, None]}, {"probabilities": np.column_stack([1 - RISKS, RISKS])}],
    ids=["logit", "risk", "distribution"],
)
def test_scores_give_the_metrics_of_scikit_learn_and_do_not_leave(make_site, outputs):
    returned = {name: values.tolist() for name, values in {**outputs, "labels": LABELS}.items()}
    reply = evaluating(make_site, {**returned, "dice": (3, 4)}, ("auroc", "f1", "dice")).succeed(Evaluate(), ZEROS)
    expected = {
        "loss": metrics.log_loss(LABELS, RISKS),
        "accuracy": metrics.accuracy_score(LABELS, RISKS > 0.5),
        "auroc": pytest.approx(metrics.roc_auc_score(LABELS, RISKS), abs=1e-3),
        "f1": metrics.f1_score(LABELS, RISKS > 0.5, average="macro"),
        "dice": 0.75,
    }
    assert reply.metrics == {
        name: pytest.approx(value) if name != "auroc" else value for name, value in expected.items()
    }
    assert reply.num_examples == 300
    assert reply.arrays is None


def test_predictions_give_the_metrics_of_a_regression(make_site):
    returned = {"predictions": LOGITS[:, None].tolist(), "labels": LABELS.tolist()}
    reply = evaluating(make_site, returned, ("rmse", "r2")).succeed(Evaluate(), ZEROS)
    expected = {
        "mae": metrics.mean_absolute_error(LABELS, LOGITS),
        "rmse": metrics.root_mean_squared_error(LABELS, LOGITS),
        "r2": metrics.r2_score(LABELS, LOGITS),
    }
    assert reply.metrics == pytest.approx(expected)


@pytest.mark.parametrize(
    ("returned", "expected"),
    [
        (0.9, "must return a dictionary"),
        ({"loss": 0.2}, "does not state its number of examples"),
        ({"scores": [[0.1, 0.2]], "labels": [0]}, 'name them "logits"'),
        ({"logits": [0.1, 0.2], "labels": [0]}, "no single, whole number"),
        ({"logits": [0.1]}, "does not pair its labels"),
        ({"logits": [0.1, 0.3], "labels": [1, 2]}, "not the numbers of its model's classes"),
        ({"logits": [0.1], "labels": ["Kari"]}, "does not consist of numbers"),
        ({"probabilities": [1.7], "labels": [1]}, "not distributions"),
        ({"loss": 0.2, "examples": 4}, "evaluation.metrics has auroc"),
    ],
    ids=str,
)
def test_an_ambiguous_evaluation_is_refused(make_site, returned, expected):
    assert expected in evaluating(make_site, returned, ("auroc",)).failure(Evaluate())


def test_an_environment_is_selected_by_the_name_that_its_owner_gave_it(make_site, tmp_path, monkeypatch):
    wrapper = tmp_path / "python"
    wrapper.write_text(f'#!/bin/sh\necho through the wrapper\nexec {sys.executable} "$@"\n')
    wrapper.chmod(0o700)
    site = make_site(environment="old-numpy")
    assert "has no environment old-numpy" in site.failure()
    monkeypatch.setenv("FEDFLEET_ENVIRONMENT_OLD_NUMPY", str(tmp_path / "absent"))
    assert site.failure() == "the interpreter of the environment old-numpy is not an executable file"
    owners = dataclasses.replace(site.worker.site, _interpreter=str(wrapper))
    site.worker = dataclasses.replace(site.worker, site=owners)
    site.succeed(Train(), ZEROS, number=1)
    assert "through the wrapper" in site.log.read_text()
