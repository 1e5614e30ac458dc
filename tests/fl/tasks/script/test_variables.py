"""What a plain loop changes lasts between rounds, also if it is not in keep."""

import os
import textwrap

import numpy as np
import pytest

from fl.protocol.operations import Evaluate, Train
from fl.tasks.script.supplied.fedfleet_script import PROBLEMS
from tests.fl.tasks.script.test_trainer import by_hand, make_site  # noqa: F401  # a fixture

# ruff: noqa: F811

HELPER = """\
calls = 0
sizes = []

def count():
    global calls
    calls += 1
    return calls
"""
FORMS = {
    "module": "{body}",
    "function": "def main():\n{indented}\nmain()",
}
BODY = """\
import collections, contextlib, functools, itertools, pathlib, sys
import numpy as np
import helper
from fedfleet_script import rounds

rows = np.load(pathlib.Path(sys.argv[2], "table.npy"))
model = {{"w": np.array([0.25, 0.5])}}
{before}
for epoch in {epochs}:
{inside}
    model["w"] += step
print("finished", *model["w"])
"""
ROUNDS = "rounds(model, examples=40, alone=4, evaluate=lambda: dict(examples=20, loss=helper.count()))"
CASES = {
    "array in place": ("v = np.zeros(2)", "v *= 0.9; v += 1; step = v"),
    "array anew": ("v = np.zeros(2)", "v = 0.9 * v + 1; step = v"),
    "first assigned in the loop": ("", "if epoch == 0:\n    v = np.ones(2)\nv = 2 * v; step = v"),
    "flag": ("is_first = True", "step = 1 if is_first else 3; is_first = False"),
    "containers": (
        "losses = []; seen = collections.Counter()",
        "losses.append(epoch); seen['a'] += 1; step = sum(losses) + seen['a']",
    ),
    "generator": ("random = np.random.default_rng(1)", "step = random.random(2)"),
    "shuffled records": ("random = np.random.default_rng(1)", "random.shuffle(rows); step = rows[0, :2]"),
    "object": (
        "class Meter:\n    def __init__(self): self.sum = 0\nmeter = Meter()",
        "meter.sum += 1; step = meter.sum",
    ),
    "object with a partial checkpoint": (
        "class Run:\n    def __init__(self): self.steps = 0\n    def state_dict(self): return {}\n"
        "    def load_state_dict(self, state): pass\nrun = Run()",
        "run.steps += 1; step = run.steps",
    ),
    "slots": ("class Run:\n    __slots__ = ('steps',)\nrun = Run(); run.steps = 0", "run.steps += 1; step = run.steps"),
    "function": (
        "def count(seen=[]):\n    seen.append(1); count.calls += 1; return len(seen) * count.calls\ncount.calls = 0",
        "step = count()",
    ),
    "column": ("table = np.ones((600_000, 2))", "table[:, 1] *= 2; step = table[7]"),
    "array of objects": ("parts = np.array([np.ones(2), np.ones(3)], object)", "parts[0] *= 2; step = parts[0]"),
    "long list": (
        "records = [{'x': x} for x in range(2000)]; random = np.random.default_rng(1)",
        "random.shuffle(records); step = records[0]['x']",
    ),
    "batches": (
        "class Batches:\n    order = np.arange(5)\n    def __iter__(self):\n"
        "        self.order = np.roll(self.order, 1); return iter(self.order)\nbatches = Batches()",
        "step = next(iter(batches))",
    ),
    "one entry of a large array": ("table = np.ones(3_000_001)", "table[1_000_003] *= 2; step = table[1_000_003]"),
    "an item of a long list": (
        "records = [{'x': np.ones(2), 'n': 0} for _ in range(2000)]",
        "record = records[77]; record['x'] *= 2; record['n'] += 1; step = record['x'] + record['n']",
    ),
    "an item of a long list, later": (
        "records = {n: [n] for n in range(2000)}",
        "records[7][0] += epoch > 0; step = records[7][0]",
    ),
    "a library's private attribute": (
        "import configparser; settings = configparser.ConfigParser(); settings.read_dict({'a': {'n': '1'}})",
        "settings['a']['n'] += '1'; step = len(settings['a']['n'])",
    ),
    "what reading a dataset leaves": (
        "class Rows:\n    def __init__(self): self.seen = {}; self.weights = [1, 1]\n"
        "    def __getitem__(self, index):\n        self.seen[index] = self.seen.get(index, 0) + 1\n"
        "        return self.seen[index] * self.weights[index]\ndata = Rows()",
        "data.weights[1] += 1; step = data[1]",
    ),
    "a dataset's open shard": (
        "class Rows:\n    def __init__(self): self.file = self.number = None; self.reads = 0\n"
        "    def __getitem__(self, index):\n        self.reads = self.reads + 1\n        if self.number != index:\n"
        "            self.file, self.number = open(__file__), index\n"
        "        return self.reads + self.file.tell()\ndata = Rows()",
        "step = data[1]",
    ),
    "an attribute that each epoch assigns first": (
        "class Run: batches = None\nrun = Run()",
        "run.batches = (row for row in rows); step = next(run.batches)[:2]",
    ),
    "a mask": ("table = np.ma.array(np.arange(1.0, 9), mask=False)", "table[epoch] = np.ma.masked; step = table.sum()"),
    "class": ("class Clock:\n    ticks = 0", "Clock.ticks += 1; step = Clock.ticks"),
    "another module": ("", "helper.sizes.append(1); step = helper.count() + len(helper.sizes)"),
    "decorated function": (
        "seen = []\n@contextlib.contextmanager\ndef noting():\n    seen.append(1); yield len(seen)",
        "with noting() as step: pass",
    ),
    "only in a handler": ("spare = [5, 6, 7, 8]", "try:\n    step = 1 // 0\nexcept Exception:\n    step = spare.pop()"),
    "only in a comprehension": ("spare = [5, 6, 7, 8]", "step = sum(spare.pop() for _ in range(1))"),
    "the model's own array": ("w = model['w']", "w = w * 1.5; model['w'] = w; step = 0"),
    "what each epoch assigns first": (
        "batches = scale = None",
        "batches = (row for row in rows); scale = lambda row: row[:2] * 2; step = scale(next(batches))",
    ),
}


def source_of(before, inside, *, form="module", epochs=ROUNDS, keep=""):
    epochs = epochs.replace("alone=", f"keep=[{keep}], alone=")
    body = BODY.format(before=before, inside=textwrap.indent(inside, "    "), epochs=epochs)
    return FORMS[form].format(body=body, indented=textwrap.indent(body, "    "))


def site_of(make_site, source, **options):
    return make_site(source, files={"helper.py": HELPER}, num_rounds=4, **options)


def alone(site):
    return np.array(by_hand(site).split("finished")[1].split(), float)


def train(site, model, number):
    reply = site.succeed(Train(), model, number=number)
    return {name: model[name] + reply.arrays[name] for name in model}, reply.warnings


START = {"w": np.array([0.25, 0.5], np.float32)}


def with_restart(site):
    """Round 2 is repeated in a loaded process, and round 3 has a new one."""
    model = START
    for number in range(1, 5):
        if number == 2:
            site.succeed(Train(), model, number=number, attempt=2)
        if number == 3:
            site.processes.close()
        site.succeed(Evaluate(), model, number=number)
        model, warnings = train(site, model, number)
        assert not warnings
    return model["w"]


@pytest.mark.parametrize("form", [pytest.param("module", marks=pytest.mark.extended), "function"])
@pytest.mark.parametrize("case", CASES)
def test_a_run_takes_the_steps_of_the_script_alone(make_site, case, form):
    site = site_of(make_site, source_of(*CASES[case], form=form))
    np.testing.assert_allclose(with_restart(site), alone(site), rtol=1e-5)


@pytest.mark.parametrize(
    ("before", "epochs"),
    [
        (f"numbers = map(int, {ROUNDS})", "numbers"),
        (f"def epochs():\n    for epoch in {ROUNDS}:\n        yield epoch", "epochs()"),
    ],
    ids=["iterator", "generator"],
)
def test_the_variables_are_those_of_the_function_that_takes_the_epochs(make_site, before, epochs):
    site = site_of(
        make_site, source_of(f"{before}\nv = np.zeros(2)", "v += 1; step = v", form="function", epochs=epochs)
    )
    np.testing.assert_allclose(with_restart(site), alone(site), rtol=1e-5)


@pytest.mark.parametrize("epochs", [f"enumerate({ROUNDS})", f"zip({ROUNDS}, [1, 2, 3, 4])"], ids=["enumerate", "zip"])
def test_a_count_beside_the_epochs_is_refused(make_site, epochs):
    assert PROBLEMS["paired"] in site_of(make_site, source_of("", "step = 1", epochs=epochs)).failure(arrays=START)


def test_a_long_list_in_keep_is_stored_whole(make_site):
    source = source_of(
        "weights = [np.ones(2) for _ in range(1500)]", "weights[7] *= 2; step = weights[7]", keep="weights"
    )
    site = site_of(make_site, source)
    np.testing.assert_allclose(with_restart(site), alone(site), rtol=1e-5)


DATASET = """\
import torch
from sklearn.linear_model import SGDRegressor
class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.cache, self.is_doubled, self.file = {}, False, None
    def __len__(self):
        return len(rows)
    def __getitem__(self, index):
        self.file = self.file or (line for line in "abc")
        self.cache[index] = rows[index, :2]
        return self.cache[index] * (1 + self.is_doubled)
data = Rows()
loader = torch.utils.data.DataLoader(data, 2, shuffle=True, generator=torch.Generator().manual_seed(1))
estimator = SGDRegressor(shuffle=False)"""
CURRICULUM = """\
step = next(iter(loader)).sum(0).numpy() + estimator.partial_fit(rows[:, :2], rows[:, 3]).coef_
if epoch == 0:
    data.is_doubled = True
if epoch == 1:
    loader = torch.utils.data.DataLoader(data, 5, shuffle=True, generator=loader.generator)"""


@pytest.mark.extended
def test_loaders_datasets_and_estimators_continue_without_what_reading_has_opened(make_site):
    site = site_of(make_site, source_of(DATASET, CURRICULUM))
    np.testing.assert_allclose(with_restart(site), alone(site), rtol=1e-5)


LIBRARIES = {
    "pandas": (
        "import pandas as pd; table = pd.DataFrame({'x': [1.0, 2], 'name': ['a', 'b']})",
        "table.loc[1, 'x'] *= 2; table.loc[0, 'name'] += 'a'; step = table.x[1] + len(table.name[0])",
    ),
    "polars": (
        "import polars as pl; table = pl.DataFrame({'x': [1.0, 2]})",
        "table[1, 'x'] = 2 * table[1, 'x']; step = table[1, 'x']",
    ),
    "scipy": (
        "import scipy.sparse; table = scipy.sparse.lil_array((3, 3))",
        "table[1, 2] += 1; step = table[1, 2]",
    ),
    "warm start": (
        "from sklearn.ensemble import GradientBoostingRegressor as Trees\n"
        "trees = Trees(n_estimators=0, warm_start=True)",
        "trees.n_estimators += 1; trees.random_state = 0; step = trees.fit(rows[:, :1], rows[:, 3]).predict([[0]])",
    ),
    "a write through data": (
        "import torch; table = torch.nn.Parameter(torch.ones(300_000), False)",
        "table.data[1001:1003] *= -1; step = float(table[1001])",
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("case", LIBRARIES)
def test_a_librarys_object_that_changes_in_place_continues(make_site, case):
    site = site_of(make_site, source_of(*LIBRARIES[case]))
    np.testing.assert_allclose(with_restart(site), alone(site), rtol=1e-5)


@pytest.mark.parametrize(
    ("before", "inside"),
    [
        ("flags = bytearray(3)", "flags[0] += 1; step = flags[0]"),
        ("class Row: n = 0\nseen = {Row()}", "for row in seen: row.n += 1; step = row.n"),
    ],
    ids=["bytes", "set"],
)
def test_a_change_in_place_that_cannot_be_restored_is_refused(make_site, before, inside):
    assert PROBLEMS["state"] in site_of(make_site, source_of(before, inside)).failure(arrays=START)


ACCELERATED = """\
import torch
from accelerate import Accelerator
accelerator = Accelerator(gradient_accumulation_steps=3)
net = torch.nn.Linear(2, 1)
loader = torch.utils.data.DataLoader(torch.tensor(rows[:10]).float(), 2)
net, optimiser, loader = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.1, 0.5), loader)
torch.nn.init.ones_(net.weight); torch.nn.init.ones_(net.bias)"""
ACCUMULATING = """\
for batch in loader:
    with accelerator.accumulate(net):
        accelerator.backward((net(batch[:, :2]) - batch[:, 3:]).square().mean())
        optimiser.step(); optimiser.zero_grad()
step = net.weight[0].detach().numpy()"""


@pytest.mark.extended
def test_a_loop_with_accelerate_continues(make_site):
    site = site_of(make_site, source_of(ACCELERATED, ACCUMULATING))
    np.testing.assert_allclose(with_restart(site), alone(site), rtol=1e-5)


def test_an_attribute_that_could_not_be_stored_is_refused_when_it_is_used(make_site):
    inside = "if not epoch:\n    run.batches = [(row for row in rows)]\nstep = len(run.batches)"
    site = site_of(make_site, source_of("class Run: batches = ()\nrun = Run()", inside), may_stay=False)
    model, _ = train(site, START, 1)
    assert PROBLEMS["state"] in site.ask(Train(), model, number=2).failure.reason


def test_a_value_that_cannot_be_stored_is_refused_if_a_later_epoch_reads_it(make_site):
    site = site_of(make_site, source_of("rule = abs", "step = rule(-1); rule = lambda value: value"))
    assert PROBLEMS["state"] in site.failure(arrays=START)


def after_other_files(make_site, before, inside):
    """Return a site whose table has lost its first row after round 1, and that round's model."""
    site = site_of(make_site, source_of(f"v = np.zeros(2); {before}", f"v += 1; {inside}", keep="v"))
    model, _ = train(site, START, 1)
    np.save(site.data / "table.npy", np.load(site.data / "table.npy")[1:])
    return site, model


SHUFFLES = {
    "none": "pass",
    "anew": "rows = rows[::-1]; ones = ones[::-1]",
    "in place": "rows[:] = rows[::-1].copy()",
    "list": "order.reverse()",
}


@pytest.mark.parametrize("case", SHUFFLES)
def test_other_files_replace_shuffled_records_and_the_rest_continues(make_site, case):
    before = "ones = np.ones(50); order = list(range(len(rows))); losses = []"
    inside = f"losses.append(0.5); {SHUFFLES[case]}; step = v + [len(rows) + len(order), len(losses)]"
    site, model = after_other_files(make_site, before, inside)
    trained, warnings = train(site, model, 2)
    expected = [2 + 2 * len(np.load(site.data / "table.npy")), 4]
    assert ((trained["w"] - model["w"]).tolist(), warnings) == (expected, ())


RECORDS = {
    "changed records": ("", "rows[:, 0] += 1"),
    "a value for each record": ("weights = np.ones(len(rows))", "weights[epoch] = 0"),
    "a cache": ("cache = {}", "cache.setdefault('rows', rows.copy())"),
    "a pool that the loop fills": ("pool = []", "pool = pool or list(map(tuple, rows)); pool.pop()"),
    "a few records": ("window = []", "window = window or [(float(a), float(b)) for a, b, *_ in rows[:1]]"),
    "a small array": ("last = None", "last = rows[0, :2].copy() if last is None else last"),
    "a pool": ("pool = list(range(len(rows)))", "pool.pop()"),
    "a dataset's cache": (
        "pass\nclass Rows:\n    def __init__(self): self.labels = {}\n"
        "    def __getitem__(self, index): return self.labels.setdefault(index, 1)\ndata = Rows()",
        "data[0]",
    ),
}


@pytest.mark.parametrize("case", RECORDS)
def test_a_state_that_may_hold_records_refuses_other_files(make_site, case):
    before, inside = RECORDS[case]
    site, model = after_other_files(make_site, before or "pass", f"{inside}; step = v")
    assert PROBLEMS["records"] in site.ask(Train(), model, number=2).failure.reason


def test_a_shuffle_outlasts_files_that_were_only_touched(make_site):
    site = site_of(make_site, source_of("", "rows = np.roll(rows, 1, 0); step = rows[0, :2]"))
    model = START
    for number in range(1, 5):
        os.utime(site.data / "table.npy")
        model, _ = train(site, model, number)
    np.testing.assert_allclose(model["w"], alone(site), rtol=1e-5)


GRADIENT = "def gradient(w): return rows[:, :2].T @ (rows[:, :2] @ w - rows[:, 3]) / len(rows)\n"
COPIES = {
    "list": (
        "own = [0.25, 0.5]",
        "own = [float(a - 0.1 * b) for a, b in zip(own, gradient(model['w']))]\nmodel['w'][:] = own",
    ),
    "logarithm": (
        "log = np.log(model['w'])",
        "for _ in range(3):\n    log -= 0.1 * gradient(model['w'])\n    model['w'] = np.exp(log)",
    ),
    "written first": (
        "half = model['w'] / 2",
        "model['w'][:] = 2 * half\nhalf -= 0.05 * gradient(model['w'])\nmodel['w'][:] = 2 * half",
    ),
    "labels": (
        "labels = np.arange(len(rows)) % 2",
        "model['w'] = np.array([rows[labels == n, 0].mean() for n in (0, 1)])\n"
        "labels = abs(rows[:, :1] - model['w']).argmin(1)",
    ),
    "dual": (
        "model['w'][:] = 0; dual = np.zeros(len(rows))",
        "dual += 0.01\nmodel['w'][:] = 0\nfor share, row in zip(dual, rows):\n    model['w'] += share * row[:2]",
    ),
    "never read": ("half = model['w'] / 2", "half -= 0.05 * gradient(2 * half); model['w'] = 2 * half"),
}
NO_COPIES = {
    "momentum": ("v = np.zeros(2)", "v = 0.9 * v + gradient(model['w'])\nw = model['w']; model['w'] = w - 0.1 * v"),
    "signs": ("v = np.zeros(2)", "v = 0.9 * v + gradient(model['w'])\nmodel['w'] = -0.1 * np.sign(v) + model['w']"),
    "solved outright": (
        "losses = []",
        "model['w'] = np.linalg.lstsq(rows[:, :2], rows[:, 3], None)[0]; losses.append(0.5)",
    ),
    "k-means": (
        "pass",
        "labels = abs(rows[:, :1] - model['w']).argmin(1)\n"
        "model['w'] = np.array([rows[labels == n, 0].mean() for n in (0, 1)])",
    ),
    "k-means on a sample": (
        "random = np.random.default_rng(1); rows[::2, 0] += 50; best = 1.0",
        "sample = random.permutation(rows)[:20]; best /= 2\nlabels = abs(sample[:, :1] - model['w']).argmin(1)\n"
        "model['w'] = np.array([sample[labels == n, 0].mean() for n in (0, 1)])",
    ),
    "first step discards the start": (
        "steps = 0",
        "for row in rows:\n    steps += 1\n    model['w'] = (1 - 1 / steps) * model['w'] + row[:2] * epoch / steps",
    ),
    "converging helper": (
        "v = np.zeros(2)\ndef descend(w, target):\n    for _ in range(30):\n"
        "        v[:] = 0.5 * v + gradient(w - target); w = w - 0.2 * v\n    return w",
        "model['w'] = descend(model['w'], epoch)",
    ),
}


STALE = {
    "average": ("w = model['w'].copy()", "w -= 0.1 * gradient(w)\nmodel['w'] += 0.2 * (w - model['w'])"),
    "residual": (
        "residual = rows[:, 3] - rows[:, :2] @ model['w']",
        "change = 0.01 * rows[:, :2].T @ residual\nmodel['w'] += change\nresidual -= rows[:, :2] @ change",
    ),
}


@pytest.mark.parametrize("case", [*COPIES, *STALE])
def test_an_unlisted_array_is_refused_once_the_global_model_is_not_the_sites_own(make_site, case):
    before, inside = (COPIES | STALE)[case]
    site = site_of(make_site, source_of(GRADIENT + before, f"{inside}\nstep = 0"))
    model, _ = train(site, START, 1)
    assert PROBLEMS["unlisted"] in site.ask(Train(), {"w": model["w"] + 0.1}, number=2).failure.reason


@pytest.mark.parametrize("case", COPIES)
def test_a_model_that_is_computed_from_listed_variables_is_refused(make_site, case):
    before, inside = COPIES[case]
    inside = inside.replace("own = ", "own[:] = ").replace("labels = ", "labels[:] = ")
    keep = before.rpartition(";")[2].split()[0]
    site = site_of(make_site, source_of(GRADIENT + before, f"{inside}\nstep = 0", keep=keep))
    model, _ = train(site, START, 1)
    assert PROBLEMS["model_copy"] in site.ask(Train(), {"w": model["w"] + 0.1}, number=2).failure.reason


@pytest.mark.parametrize("case", NO_COPIES)
def test_a_model_that_is_assigned_passes_its_trial_and_trains_as_alone(make_site, case):
    before, inside = NO_COPIES[case]
    site = site_of(make_site, source_of(GRADIENT + before, f"{inside}\nstep = 0"))
    model = START
    for number in range(1, 5):
        model, _ = train(site, model, number)
    np.testing.assert_allclose(model["w"], alone(site), rtol=1e-5)


MASTERS = {
    "in place": ("master = model['w'].copy()", "master += 1; model['w'][:] = master; step = 0"),
    "anew": ("masters = [model['w'].copy()]", "masters = [masters[0] + 1]; model['w'][:] = masters[0]; step = 0"),
    "refreshed": ("master = np.zeros(2)", "master[:] = model['w'] + 1; model['w'][:] = master; step = 0"),
}


@pytest.mark.parametrize("may_stay", [True, False])
@pytest.mark.parametrize("case", MASTERS)
def test_master_weights_follow_the_global_model(make_site, case, may_stay):
    site = site_of(make_site, source_of(*MASTERS[case]), may_stay=may_stay)
    for number in (1, 2, 3):
        model = {"w": START["w"] + 10 * number}
        assert site.succeed(Train(), model, number=number).arrays["w"].tolist() == [1, 1]


OTHER_FORMS = """\
import numpy as np
from fedfleet_script import rounds

class Master:
    def state_dict(self): return vars(self)
    def load_state_dict(self, state): vars(self).update(state)

model = {"bias": np.zeros(1), "matrix": np.arange(2.0, 8).reshape(2, 3), "late": np.zeros(2)}
bias = 0.0
master = Master()
master.matrix = model["matrix"].T.copy()
for epoch in rounds(model, examples=40, keep=[master]):
    bias += 1
    master.matrix += 1
    late = late + 1 if epoch > 1 else model["late"] + 1
    model["bias"][0], model["matrix"], model["late"][:] = bias, master.matrix.T.copy(), late
    if not epoch:
        late = None
"""


@pytest.mark.parametrize("may_stay", [True, False])
def test_a_number_a_transpose_and_a_later_copy_follow_too(make_site, may_stay):
    site = site_of(make_site, OTHER_FORMS, may_stay=may_stay)
    for number in (1, 2, 3, 4):
        built = {"bias": np.zeros(1), "matrix": np.arange(6).reshape(2, 3), "late": np.arange(2)}
        model = {name: (10 * number + array).astype(np.float32) for name, array in built.items()}
        update = site.succeed(Train(), model, number=number).arrays
        assert {value for array in update.values() for value in array.flat} == {1}


@pytest.mark.parametrize("may_stay", [True, False])
def test_a_momentum_is_no_copy_although_it_equals_the_model_after_one_step(make_site, may_stay):
    before = "model['w'][:] = 0; momentum = np.zeros(2); last = np.zeros(2); teacher = model['w'].copy()"
    inside = "momentum += 3; last += momentum; step = last - model['w'] + teacher"
    site = site_of(make_site, source_of(before, inside, keep="momentum"), may_stay=may_stay)
    for number in (1, 2, 3):
        model = {"w": np.full(2, 10 * (number - 1), np.float32)}
        assert site.succeed(Train(), model, number=number).arrays["w"].tolist() == [3 * number] * 2


MIXED = """\
import torch
from fedfleet_script import rounds

model = torch.nn.Linear(2, 1).bfloat16()
torch.nn.init.zeros_(model.bias)
torch.nn.init.constant_(model.weight, 0.5)
masters = MASTERS
for _ in rounds(model, examples=40):
    for master in masters:
        master += 3 / 512  # over a third of the distance between two values of bfloat16 from 2 to 4
    torch.nn.utils.vector_to_parameters(torch.cat([it.flatten() for it in masters]).bfloat16(), model.parameters())
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    "masters",
    [
        "[tensor.detach().float() for tensor in model.parameters()]",
        "[torch.nn.utils.parameters_to_vector(model.parameters()).detach().float()]",
    ],
    ids=["separate", "joined"],
)
def test_more_precise_master_weights_keep_what_the_model_cannot_represent(make_site, masters):
    site = make_site(MIXED.replace("MASTERS", masters), may_stay=False)
    updates = []
    for number, value in ((1, 2), (2, 3)):
        model = {"weight": np.full((1, 2), value, np.float32), "bias": np.full(1, value, np.float32)}
        arrays = site.succeed(Train(), model, number=number).arrays
        updates.append([*arrays["weight"][0], *arrays["bias"]])
    assert updates == [[0] * 3, [1 / 64] * 3]
