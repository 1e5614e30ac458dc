"""The run, its file and ``load`` are one model, and what cannot be is refused."""

import subprocess
import sys

import numpy as np
import pytest
from safetensors.numpy import save_file

from fl.protocol.operations import Evaluate, Initialise, Train
from fl.tasks.script import trainer
from fl.tasks.script.supplied.fedfleet_script import PROBLEMS
from tests.fl.tasks.script.test_libraries import HEAD, KERAS, LIGHTNING, TORCH_HEAD, TRANSFORMERS
from tests.fl.tasks.script.test_trainer import ZEROS, by_hand, make_site  # noqa: F401  # a fixture
from tests.support import peers
from tests.support.script_projects import script

# ruff: noqa: F811

slow = pytest.mark.extended


def with_keras(test):
    return slow(pytest.mark.download(pytest.mark.usefixtures("keras")(test)))


@pytest.fixture
def keras(monkeypatch):
    monkeypatch.setenv("FEDFLEET_ENVIRONMENT_OWN", str(peers.python("keras")))


ONE_WEIGHT = """\
import torch
from fedfleet_script import rounds

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)

class Master(torch.optim.Optimizer):
    def __init__(self, parameters, *, share=1.0, every=1, limit=None):
        super().__init__(parameters, dict(lr=1.0))
        self.share, self.every, self.limit, self.steps = share, every, limit, 0

    @torch.no_grad()
    def step(self):
        self.steps += 1
        for weight in self.param_groups[0]["params"]:
            own = self.state[weight].setdefault("own", weight.clone())
            for tensor in (own, weight):
                tensor -= self.param_groups[0]["lr"] * weight.grad
            if self.steps % self.every == 0:
                weight.lerp_(own, self.share)
            if self.limit:
                weight.clamp_(-self.limit, self.limit)

master = torch.nn.Parameter(model.weight.detach().flatten().clone())
optimiser = OPTIMISER
for epoch in rounds(model, examples=100, keep=[optimiser]):
    BEFORE
    model.weight.grad = -torch.ones(1, 1)
    master.grad = -torch.ones(1)
    optimiser.step()
    AFTER
"""


def one_weight(optimiser, before="pass", after="pass"):
    return ONE_WEIGHT.replace("OPTIMISER", optimiser).replace("BEFORE", before).replace("AFTER", after)


def weight(value):
    return {"weight": np.full((1, 1), value, np.float32)}


@pytest.mark.parametrize("options", ["", pytest.param("share=0.5, every=6", marks=slow)], ids=["master", "lookahead"])
def test_an_optimiser_with_its_own_copy_of_the_weights_is_refused_before_its_first_step(make_site, options):
    site = make_site(one_weight(f"Master(model.parameters(), {options})", before="print('stepping')"))
    assert PROBLEMS["optimiser_copy"] in site.failure(arrays=weight(0))
    assert "stepping" not in site.log.read_text()


@slow
def test_an_unknown_optimiser_that_passes_the_trial_trains_unspoiled(make_site):
    site = make_site(one_weight("Master(model.parameters(), share=0.0, limit=2.5)"))
    updates = [site.succeed(Train(), weight(start), number=start // 2 + 1).arrays["weight"].item() for start in (0, 2)]
    assert updates == [1, 0.5]


@slow
@pytest.mark.parametrize("is_refreshed", [False, True])
def test_stand_ins_of_the_weights_must_follow_the_global_model(make_site, is_refreshed):
    refresh = "master.data.copy_(model.weight.flatten())" if is_refreshed else "pass"
    site = make_site(one_weight("torch.optim.SGD([master], 1.0)", refresh, "model.weight.data.copy_(master)"))
    site.succeed(Train(), weight(0), number=1)
    reply = site.ask(Train(), weight(2), number=2)
    assert reply.arrays["weight"] == 1 if is_refreshed else PROBLEMS["optimiser_copy"] in reply.failure.reason


@slow
def test_a_layer_with_a_copy_of_its_scaling_is_refused(make_site):
    scaled = """
net.register_buffer("mean", x.mean(0))
net.centre = net.mean.clone()
for _ in rounds(net, examples=40): pass
"""
    site = make_site(TORCH_HEAD + scaled)
    model = site.succeed(Initialise()).arrays
    assert PROBLEMS["layer_copy"] in site.failure(arrays={**model, "mean": model["mean"] + 1})


@pytest.mark.parametrize(
    "batches", ["iter(train)", "itertools.cycle(train)", "(row for row in train)", "open(__file__)"], ids=str
)
def test_an_iterator_that_a_new_process_would_start_again_is_refused(make_site, batches):
    site = make_site(
        script(before=f"import itertools; batches = {batches}; idle = iter(train)", inside="next(batches)")
    )
    assert trainer.LOST_POSITION in site.failure()
    unread = make_site(script(before=f"import itertools; batches = {batches}; log = open('log', 'w+')"))
    assert unread.succeed(Train(), ZEROS, number=1).warnings == ()


STREAMED = """\
import random
import numpy as np
from fedfleet_script import rounds, stream

class Shuffled:
    def __iter__(self):
        numbers = list(range(7))
        while numbers:
            print("read")
            yield numbers.pop(random.randrange(len(numbers)))

class Stateful:
    start = 0
    def __iter__(self):
        self.next, self.start = self.start, 0
        while self.next < 7:
            print("read")
            self.next += 1
            yield self.next - 1
    def state_dict(self):
        return {"next": self.next}
    def load_state_dict(self, state):
        self.start = state["next"]

model = {"seen": np.zeros(3)}
batches = stream(DATA())
for _ in rounds(model, examples=7):
    model["seen"] += np.array([random.random() * 0 + next(batches) for _ in range(3)], float)
"""


@pytest.mark.parametrize(("data", "reads"), [("Shuffled", 21 + 3 + 6 + 2 + 5 + 1 + 4), ("Stateful", 21)])
def test_a_stream_continues_in_new_processes_and_repeats_a_round_exactly(make_site, data, reads):
    def batches(site, **options):
        start = {"seen": np.zeros(3, np.float32)}
        return [site.succeed(Train(), start, number=number, **options).arrays["seen"] for number in range(1, 8)]

    source = STREAMED.replace("DATA", data)
    new = make_site(source, may_stay=False, num_rounds=7)
    seen = batches(new)
    assert np.sort(np.reshape(seen, (3, 7))).tolist() == [list(range(7))] * 3
    assert new.log.read_text().count("read") == reads
    kept = make_site(source, num_rounds=7)
    np.testing.assert_equal(batches(kept), seen)
    repeated = kept.succeed(Train(), {"seen": np.zeros(3, np.float32)}, number=7, attempt=2)
    np.testing.assert_equal(repeated.arrays["seen"], seen[-1])


CURRICULUM = """\
import numpy as np
from fedfleet_script import rounds, stream

class Scale:
    def __init__(self, factor):
        self.factor = factor
    def __call__(self, number):
        return self.factor * number

class Rows:
    def __init__(self):
        self.seen, self.is_hard, self.transform, self.weights = {}, False, Scale(1), weights
    def __iter__(self):
        for number in range(3):
            self.seen[number] = self.seen.get(number, 0) + 1
            extra = 100 * self.is_hard + getattr(self, "late", 0)
            yield self.transform(self.seen[number]) * self.weights[number] + extra

model = {"sum": np.zeros(1)}
weights = np.ones(3)
data = Rows()
batches = stream(data)
for epoch in rounds(model, examples=3, keep=[weights], alone=5):
    model["sum"] += next(batches) + next(batches)
    weights[epoch % 3] += 1
    if epoch == WHEN:
        data.is_hard, data.transform, data.late = True, Scale(10), 1000
print("finished", *model["sum"])
"""


@pytest.mark.parametrize("epoch", [0, 1, 2])
def test_what_changes_inside_a_streams_data_continues(make_site, epoch):
    site = make_site(CURRICULUM.replace("WHEN", str(epoch)), may_stay=False, num_rounds=5)
    start = {"sum": np.zeros(1, np.float32)}
    total = sum(site.succeed(Train(), start, number=number).arrays["sum"][0] for number in range(1, 6))
    assert total == float(by_hand(site).split("finished")[1])


STOPPING = """
from transformers import TrainerCallback
class Stopping(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop = True
fit(Trainer(Model(), settings, callbacks=[Stopping()],"""
REFUSED = {
    "best": TRANSFORMERS.replace("use_cpu=True", 'use_cpu=True, load_best_model_at_end=True, eval_strategy="steps"'),
    "few_steps": TRANSFORMERS.replace("num_train_epochs=3", "max_steps=2"),
    "devices": LIGHTNING.replace('accelerator="cpu"', 'accelerator="cpu", devices=2'),
    "stopping": LIGHTNING.replace("logger=False", 'callbacks=lightning.pytorch.callbacks.EarlyStopping("val_loss")'),
    "sharded": LIGHTNING.replace("logger=False", "strategy=lightning.pytorch.strategies.ModelParallelStrategy()"),
}


@slow
@pytest.mark.parametrize("problem", REFUSED)
def test_what_cannot_work_in_a_federation_is_refused_before_round_1(make_site, problem):
    assert PROBLEMS[problem] in make_site(REFUSED[problem]).ask(Initialise()).failure.reason


@slow
def test_a_callback_that_stops_the_training_fails_its_round(make_site):
    site = make_site(TRANSFORMERS.replace("\nfit(Trainer(Model(), settings,", STOPPING))
    assert "evaluation.patience" in site.failure(arrays=site.succeed(Initialise()).arrays)


BINS = "bins = layers.Discretization(num_bins=2)\nbins.bin_boundaries = [x.mean()]  # as adapt does\nnet = "


def loaded_outputs(site, model, loading, python=sys.executable):
    """Run a variant of the script by hand, which loads a model and saves its outputs."""
    save_file(dict(model), site.directory / "model.safetensors")
    source = (site.directory / "train.py").read_text()
    (site.directory / "train.py").write_text(
        f"{source.partition('# TRAIN')[0]}from fedfleet_script import load\n{loading}"
    )
    try:
        by_hand(site, python=python)
    except subprocess.CalledProcessError as err:
        pytest.fail(err.stderr)
    return np.load(site.directory / "outputs.npy")


ADAPTED = (
    TRANSFORMERS.partition("fit(Trainer(")[0].replace("nn.Dropout(args.random)", "nn.Dropout(0.5)")
    + """
from peft import LoraConfig, get_peft_model
adapted = get_peft_model(Model(), LoraConfig(r=2, target_modules=["net.0"]))
settings.remove_unused_columns = False
# TRAIN
evaluate = lambda: dict(predictions=adapted(inputs=x, labels=y)["logits"][:, 0], labels=0 * y)
fit(Trainer(adapted, settings, train_dataset=rows[5:]), evaluate=evaluate)
"""
)


@slow
def test_a_peft_model_shares_its_adapters_and_statistics_and_loads_as_it_was_evaluated(make_site):
    site = make_site(ADAPTED)
    model = site.run()
    assert sorted(name.split(".net.")[1] for name in model) == [
        "0.lora_A.default.weight",
        "0.lora_B.default.weight",
        "1.running_mean",
        "1.running_var",
    ]
    evaluated = site.succeed(Evaluate(), model, number=4).metrics["mae"]
    loading = """adapted.requires_grad_(False).eval()
load(adapted, "model.safetensors")
np.save("outputs", adapted(inputs=x, labels=y)["logits"][:, 0])"""
    assert evaluated == pytest.approx(np.abs(loaded_outputs(site, model, loading)).mean(), rel=1e-6)


NORMALISED = f"""{HEAD}
os.environ["KERAS_BACKEND"] = "jax"
import keras

x = x * 10 + 300
scaler = keras.layers.Normalization()
net = keras.Sequential([keras.Input((3,)), scaler, keras.layers.Dense(1)])
net.compile("sgd", "mse", metrics=["mae", keras.metrics.RootMeanSquaredError(name="spread")])
# TRAIN
scaler.adapt(x)
fit(net, x, table[:, 3], validation_split=0.2, verbose=0)
"""


@with_keras
def test_a_keras_scaler_follows_the_global_model_and_the_file(make_site):
    site = make_site(NORMALISED, environment="own")
    model = site.run(1)
    model["0.mean"] = model["0.mean"] + 20  # as another site would move it
    evaluated = site.succeed(Evaluate(), model, number=2)
    assert site.succeed(Train(), model, number=2).metrics["loss"] > 1
    loading = (
        'net.predict(x)\nload(net, "model.safetensors")\nnp.save("outputs", net.predict(x[36:])[:, 0] - table[36:, 3])'
    )
    errors = loaded_outputs(site, model, loading, peers.python("keras"))
    expected = {"loss": np.mean(errors**2), "mae": np.abs(errors).mean(), "spread": np.mean(errors**2) ** 0.5}
    assert evaluated.metrics == pytest.approx(expected, rel=1e-4)
    assert evaluated.sums == {"spread/site_mean": 1}


@with_keras
@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("verbose=0", "callbacks=[keras.callbacks.EarlyStopping()]", "stopping"),
        (
            "[keras.Input((3,)), ",
            "[keras.Input((3,)), bins, ",
            "adapted",
        ),
        ("net.compile(optimiser", 'net.compile("ftrl"', "optimiser_copy"),
    ],
)
def test_keras_is_refused_what_would_differ_between_the_sites(make_site, old, new, problem):
    site = make_site(
        KERAS.replace("BACKEND_NAME", "torch").replace(old, new).replace("net = ", BINS), environment="own"
    )
    initial = site.ask(Initialise())
    failure = initial.failure or site.ask(Train(), initial.arrays, number=1).failure
    assert PROBLEMS[problem] in failure.reason
