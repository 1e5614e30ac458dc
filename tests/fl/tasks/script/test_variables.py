"""What a plain loop changes lasts between rounds, also if it is not in keep."""

import os
import textwrap

import numpy as np
import pytest

from fl.protocol.operations import Evaluate, Train
from fl.tasks._script import trainer
from fl.tasks._script.supplied.fedfleet_script import PROBLEMS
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


def source_of(before, inside, *, form="module", epochs=ROUNDS):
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
    """Round 2 is repeated in a kept process, and round 3 has a new one."""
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


@pytest.mark.parametrize("form", FORMS)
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
    epochs = ROUNDS.replace("alone", "keep=[weights], alone")
    source = source_of(
        "weights = [np.ones(2) for _ in range(1500)]", "weights[7] *= 2; step = weights[7]", epochs=epochs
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
        self.cache[index] = lambda: rows[index, :2]
        return self.cache[index]() * (1 + self.is_doubled)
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
def test_loaders_datasets_and_estimators_continue_without_their_caches(make_site):
    site = site_of(make_site, source_of(DATASET, CURRICULUM))
    np.testing.assert_allclose(with_restart(site), alone(site), rtol=1e-5)


def test_a_value_that_cannot_be_stored_is_refused_if_a_later_epoch_reads_it(make_site):
    site = site_of(make_site, source_of("rule = abs", "step = rule(-1); rule = lambda value: value"))
    assert PROBLEMS["state"] in site.failure(arrays=START)


@pytest.mark.parametrize("has_records", [False, True])
def test_stored_records_never_replace_those_of_changed_files(make_site, has_records):
    site = site_of(make_site, source_of("v = np.zeros(2)", f"v += 1; {'rows = rows[::-1]; ' * has_records}step = v"))
    model, _ = train(site, START, 1)
    path = site.data / "table.npy"

    os.utime(path)
    touched, warnings = train(site, model, 2)
    assert ((touched["w"] - model["w"]).tolist(), warnings) == ([2, 2], ())

    np.save(path, np.load(path)[:-1])
    changed, warnings = train(site, touched, 3)
    expected = ([1, 1], (trainer.DROPPED_VARIABLES,)) if has_records else ([3, 3], ())
    assert ((changed["w"] - touched["w"]).tolist(), warnings) == expected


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
    site = site_of(make_site, source_of(before, inside), may_stay=may_stay)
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
