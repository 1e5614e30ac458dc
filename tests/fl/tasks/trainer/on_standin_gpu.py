"""Tests that need the stand-in GPU. ``test_standin_gpu.py`` runs them in one process, which imports torch once."""

import contextlib
import dataclasses
import json
import random
import sqlite3
import threading

import numpy as np
import pytest
import torch
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

import fl
from edge.status import probe, selftest
from fl.arrays import vector_of
from fl.data import data_warnings
from fl.errors import TaskError
from fl.protocol import operations
from fl.tasks import Site, Task, TrainingConfig, create
from fl.tasks.data.loading import loaders
from fl.tasks.keep_loaded import run
from fl.tasks.per_example import sums
from fl.tasks.per_example.metrics import sum_metrics
from fl.tasks.runtime import device
from fl.tasks.trainer import optimisers, prefetch
from fl.tasks.trainer.loop import evaluate, initial_arrays, train
from fl.tasks.trainer.measurements import LOGGING_INTERVAL
from fl.tasks.trainer.workers import pool
from fl.worker.privacy import PrivateSite
from tests.support import policy_site
from tests.support.kept_site import KeptSite
from tests.support.tasks import Largest, examples

pytestmark = pytest.mark.filterwarnings("ignore:An output with one or more elements")  # the stand-in's mse_loss

SITE = Site("ward")
WORDS = ["<unk>", "</s>", "fever", "cough", "calm", "sleeps", "the", "patient"]


def config(device, **options):
    return TrainingConfig(device=device, **{"precision": "float32", "batch_size": 8, **options})


def trained(task, device="cuda", progress=None, **options):
    return train(task, initial_arrays(task, 1), SITE, config(device, **options), seed=1, progress=progress)


def evaluated(task, device="cuda", **options):
    return evaluate(task, initial_arrays(task, 1), task.train_data(SITE), config(device, **options))


def distance(result, expected):
    return np.linalg.norm(vector_of(result.update) - vector_of(expected.update)) / np.linalg.norm(
        vector_of(expected.update)
    )


def counter(name):
    return torch.cuda.standin(name).value


def prefetch_threads():
    return [thread for thread in threading.enumerate() if thread.name.startswith(prefetch.THREAD_NAME)]


@pytest.fixture(autouse=True)
def _reset_gpu():
    capacity_bytes = counter("capacity_bytes")
    yield
    torch.cuda.standin("capacity_bytes").value = capacity_bytes
    torch.cuda.standin("has_asserted").value = 0
    assert not prefetch_threads()


@pytest.fixture(scope="module")
def builtin(tmp_path_factory):
    """The name and options of each built-in task and variant."""
    import tokenizers
    import transformers as hf

    path = tmp_path_factory.mktemp("data")
    rows = [
        {"text": f"{'the ' * (n % 3)}patient {WORDS[2 + n % 4]}", "label": n % 2, "x": n, "y": n % 7} for n in range(40)
    ]
    (path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    for n, pixels in enumerate(np.random.default_rng(0).integers(256, size=(40, 8, 8), dtype=np.uint8)):
        (path / "images" / str(n % 2)).mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(path / "images" / str(n % 2) / f"{n}.png")
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: n for n, word in enumerate(WORDS)}, "<unk>"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(1)
    hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=len(WORDS), initializer_range=0.2, **sizes)).save_pretrained(
        path / "base"
    )
    hf.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>").save_pretrained(path / "base")
    table = {"path": str(path / "rows.jsonl")}
    text = {**table, "base": str(path / "base"), "max_tokens": 8}
    return {
        "digits": ("digits", {}),
        "tabular": ("tabular", {**table, "columns": ["x", "y"], "target": "label", "classes": [0, 1]}),
        "regression": ("tabular", {**table, "columns": ["x"], "target": "y", "target_std": 2.0}),
        "images": ("images", {"path": str(path / "images"), "size": 8, "channels": 1, "width": 8}),
        "text": ("text", {**text, "classes": [0, 1]}),
        "generation": ("text", text),
    }


@pytest.mark.parametrize("name", ["digits", "tabular", "regression", "images", "text", "generation"])
def test_a_builtin_task_matches_the_cpu_and_runs_in_mixed_precision(builtin, name):
    task = create(*builtin[name])
    options = {"max_batches": 3, "proximal_mu": 0.1, "max_gradient_norm": 1.0}
    expected, exact = trained(task, "cpu", **options), trained(task, **options)
    assert exact.report.device == "cuda"
    assert distance(exact, expected) < 1e-4
    assert exact.metrics == pytest.approx(expected.metrics, rel=1e-5)
    automatic = trained(task, "auto", precision="auto", **options).report.precision
    assert automatic == ("bfloat16" if name in ("images", "text", "generation") else "float32")
    mixed = trained(task, "auto", precision="bfloat16", **options)
    assert (mixed.report.device, mixed.report.precision) == ("cuda", "bfloat16")
    assert 1e-4 < distance(mixed, expected) < 0.25
    options = {"batch_size": 20, "metrics": {"regression": ("rmse",), "generation": ()}.get(name, ("auroc", "f1"))}
    on_gpu, on_cpu = evaluated(task, precision="auto", **options), evaluated(task, "cpu", **options)
    assert on_gpu.metrics == pytest.approx(on_cpu.metrics, rel=1e-5)


@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("name", ["tabular", "images", "text"])
def test_a_kept_model_stays_on_its_device_and_gives_the_same_replies(builtin, tmp_path, name, device):
    task, models = {"name": name, **builtin[name][1]}, []
    kept = KeptSite(tmp_path / "kept", task, stays=True, device=device)
    replies = kept.rounds(after_training=lambda number: models.append(run._latest[0]._model.value))
    assert models[0] is models[-1]
    assert {parameter.device.type for parameter in models[0].parameters()} == {device}
    assert replies == KeptSite(tmp_path / "new", task, stays=False, device=device).rounds()


def test_diverged_regression_is_still_explained(tmp_path):
    (tmp_path / "all.csv").write_text("x,y\n" + "\n".join(f"{n},{1e6 + n}" for n in range(100)))
    task = create("tabular", {"path": str(tmp_path / "all.csv"), "columns": ["x"], "target": "y"})
    with pytest.raises(TaskError, match="training diverged, because y is far from 0"):
        trained(task, epochs=2)


def test_a_gpu_without_bfloat16_trains_in_float32(monkeypatch, builtin):
    monkeypatch.setenv("STANDIN_BF16", "0")
    assert trained(create(*builtin["images"]), precision="auto").report.precision == "float32"


@dataclasses.dataclass(frozen=True)
class Binary(Largest):
    def loss(self, model, inputs, targets):
        return nn.BCELoss()(model(inputs)[:, 0].sigmoid(), (targets == 0).float())


def test_bceloss_falls_back_to_float32_and_reports_it(caplog, builtin):
    images = create(*builtin["images"])
    task = type("Binary", (type(images),), {"loss": Binary.loss})(**dataclasses.asdict(images))
    result = trained(task, precision="auto")
    assert result.report.precision == "float32"
    assert distance(result, trained(task)) == 0
    assert "training in float32, because the task Binary uses BCELoss" in caplog.text
    assert evaluated(task, precision="auto").metrics == pytest.approx(evaluated(task, "cpu").metrics)


@pytest.mark.parametrize("function", [trained, evaluated])
def test_bceloss_in_explicit_bfloat16_is_refused_with_the_fix(function):
    with pytest.raises(TaskError, match="uses BCELoss") as caught:
        function(Binary(), precision="bfloat16")
    assert "BCEWithLogitsLoss" in caught.value.hint


class Acidity(nn.Linear):
    def forward(self, inputs):
        outputs = torch.zeros(len(inputs), 1, device=inputs.device)
        outputs.index_add_(0, torch.arange(len(inputs), device=inputs.device), super().forward(inputs))
        return 7.4 + 0.05 * outputs


def test_a_custom_model_trains_in_float32_by_default():
    inputs = torch.linspace(-1, 1, 60).view(20, 3)
    task = fl.Task.from_datasets(lambda: Acidity(3, 1), lambda _: (inputs, 7.4 + 0.05 * inputs[:, :1]), loss=nn.L1Loss)
    assert distance(trained(task, precision="auto"), trained(task, "cpu")) < 1e-5


@pytest.mark.parametrize("function", [trained, evaluated])
@pytest.mark.parametrize("library", ["torchmetrics", "scikit-learn"])
def test_a_librarys_metrics_have_the_values_of_the_cpu(function, library):
    import torchmetrics
    from sklearn.metrics import accuracy_score, f1_score

    metrics = {"acc": torchmetrics.Accuracy("multiclass", num_classes=3)}
    if library == "scikit-learn":
        metrics["acc"] = lambda outputs, targets: accuracy_score(targets, outputs.argmax(1))
        metrics["macro"] = lambda outputs, targets: f1_score(targets, outputs.argmax(1), average="macro")
    task = fl.Task.from_datasets(Largest().model, Largest().train_data, metrics=metrics)
    on_gpu = function(task).metrics
    reported = {"macro": "macro_site_mean"} if function is trained else {}  # an evaluation marks it in its sums
    assert on_gpu.keys() == {"loss", *(reported.get(name, name) for name in metrics)}
    assert on_gpu == pytest.approx(function(task, "cpu").metrics, rel=1e-5)


def test_a_full_gpu_uses_micro_batches_with_the_same_result():
    task, options = Largest(number=4096), {"batch_size": 2048}
    before_bytes = counter("allocated_bytes")
    expected = trained(task, **options)
    torch.cuda.standin("capacity_bytes").value = (before_bytes + expected.report.peak_memory_bytes) // 2
    result = trained(task, **options)
    assert result.report.out_of_memory >= 1
    assert distance(result, expected) < 1e-5
    assert result.metrics == pytest.approx(expected.metrics, rel=1e-5)
    torch.cuda.standin("capacity_bytes").value = 100
    with pytest.raises(TaskError, match="do not fit into the memory of cuda"):
        trained(task, **options)


@dataclasses.dataclass(frozen=True)
class NoRoomForCublas(Largest):
    def use_memory(self, number):
        if number > 2:
            raise RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`")


def test_a_failed_cublas_allocation_counts_as_out_of_memory():
    result = trained(NoRoomForCublas())
    assert (result.report.out_of_memory, result.report.micro_batch_size) == (2, 2)
    assert distance(result, trained(Largest(), "cpu")) < 1e-5


class Lazy(Dataset):
    def __init__(self, number, transform):
        self.examples, self.transform = examples(number), transform

    def __len__(self):
        return len(self.examples)

    def __getitem__(self, index):
        inputs, target = self.examples[index]
        return self.transform(inputs, index), target


@dataclasses.dataclass(frozen=True)
class Transformed(Largest):
    transform: object = lambda inputs, index: inputs
    loss = Task.loss  # so that class weights apply

    def train_data(self, site):
        return Lazy(self.number, self.transform)


@dataclasses.dataclass(frozen=True)
class TensorMetrics(Largest):
    def metrics(self, outputs, targets):
        return {"largest": outputs.amax(1).mean(), "one": 1.0}

    def ratio_metrics(self, outputs, targets):
        return {"share": ((outputs.argmax(1) == targets).sum(), len(targets))}


@pytest.mark.parametrize(
    ("function", "kind", "options"),
    [
        (trained, Largest, {}),
        (trained, Transformed, {"optimiser": "adam", "max_gradient_norm": 1.0, "class_weights": (1.0, 2.0, 3.0)}),
        (trained, TensorMetrics, {"proximal_mu": 0.1, "precision": "bfloat16"}),
        (evaluated, Transformed, {"metrics": ("auroc",)}),
        (evaluated, TensorMetrics, {"metrics": ("share",)}),
    ],
)
def test_each_logging_interval_adds_one_synchronisation_and_only_asynchronous_copies(function, kind, options):
    def counts(intervals):
        before = np.array([counter("synchronisations"), counter("async_copies")])
        result = function(kind(number=2 * intervals * LOGGING_INTERVAL), batch_size=2, **options)
        return np.array([counter("synchronisations"), counter("async_copies")]) - before, result

    (one, result), (three, _) = counts(1), counts(3)
    assert (three - one).tolist() == [2, 2 * 2 * LOGGING_INTERVAL]  # inputs and targets
    if "precision" not in options:
        expected = function(kind(number=2 * LOGGING_INTERVAL), "cpu", batch_size=2, **options)
        assert result.metrics == pytest.approx(expected.metrics, rel=1e-4)


def test_all_batches_but_the_first_are_loaded_in_the_background_with_the_same_random_stream():
    is_main = []

    def transform(inputs, index):
        is_main.append(threading.current_thread() is threading.main_thread())
        return inputs

    task = Transformed(transform=transform, dropout=0.3)
    result = trained(task, epochs=2)
    assert is_main == ([True] * 8 + [False] * 42) * 2
    with pytest.MonkeyPatch.context() as patch:  # CUDA's dropout draws differently from the CPU's
        patch.setattr("fl.tasks.trainer.loops.built_in.open_epoch", foreground_epoch)
        assert distance(result, trained(task, epochs=2)) == 0


def foreground_epoch(dataset, batch_size, device, *, pin_memory, **sampling):
    return contextlib.closing(prefetch.batches.batches(dataset, batch_size, **sampling))


@pytest.mark.parametrize("draw", [random.random, np.random.rand, lambda: torch.rand(())])
def test_random_augmentation_draws_the_same_numbers_as_on_the_cpu(draw):
    threads = set()

    def transform(inputs, index):
        threads.add(threading.current_thread())
        return inputs + draw()

    task = Transformed(transform=transform)
    assert distance(trained(task, epochs=2), trained(task, "cpu", epochs=2)) < 1e-5
    assert threads == {threading.main_thread()}


def test_a_dataset_that_is_bound_to_its_thread_still_trains():
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        task = Transformed(transform=lambda inputs, index: inputs * database.execute("select 1").fetchone()[0])
        assert distance(trained(task), trained(task, "cpu")) < 1e-5


def test_errors_in_the_dataset_and_in_the_loop_end_the_thread():
    def transform(inputs, index):
        if index == 30:
            raise TaskError("unreadable")
        return inputs

    def interrupt(done, total):
        assert prefetch_threads()
        raise KeyboardInterrupt

    with pytest.raises(TaskError, match="unreadable"):
        evaluated(Transformed(transform=transform))
    with pytest.raises(KeyboardInterrupt) as caught:
        trained(Transformed(), progress=interrupt)
    assert caught.traceback  # still refers to the loader
    assert not prefetch_threads()


class WithWorkers(Transformed):
    def train_data(self, site):
        return DataLoader(super().train_data(site), 8, shuffle=True, num_workers=1)


def test_loader_workers_fill_pinned_memory_with_the_batches_of_the_cpu():
    task = WithWorkers(transform=lambda inputs, index: inputs + torch.rand(()))
    with data_warnings.collect() as notes:
        assert distance(trained(task, epochs=2), trained(task, "cpu", epochs=2)) < 1e-5
        with pool.opened(loaders.read(task, SITE), torch.device("cuda")) as workers:
            assert all(inputs.is_pinned() for inputs, _ in workers.epoch([torch.arange(4)]))
    assert not notes


def test_loader_workers_fall_back_for_a_dataset_that_uses_cuda():
    with data_warnings.collect() as notes:
        result = trained(WithWorkers(transform=lambda inputs, index: inputs.cuda()))
    assert len(notes) == 1
    assert distance(result, trained(WithWorkers())) == 0


def test_automatic_loader_workers_change_no_result(builtin, monkeypatch):
    task = create(*builtin["images"])
    expected = trained(task, epochs=2)
    monkeypatch.setattr(pool, "MIN_AUTOMATIC_EXAMPLES", 4)
    assert distance(trained(task, epochs=2), expected) == 0


def private_sums(task, device):
    arguments = task, initial_arrays(task, 1), SITE, config(device)
    gradients = sums.sum_gradients(*arguments, clip=1.0, seed=1)
    return gradients.vector, sum_metrics(*arguments, limits={"loss": 5.0, "accuracy": 1.0}).vector


def test_private_sums_match_the_cpu():
    task = Largest(number=100)
    for on_gpu, on_cpu in zip(private_sums(task, "cuda"), private_sums(task, "cpu"), strict=True):
        assert on_gpu == pytest.approx(on_cpu, abs=1e-5)
    arguments = task, initial_arrays(task, 1), SITE
    on_gpu, on_cpu = (sums.clipped_update(*arguments, config(it), clip=0.1, seed=1) for it in ("cuda", "cpu"))
    assert on_gpu.vector == pytest.approx(on_cpu.vector, abs=1e-5)


def test_a_kept_pretrained_model_gives_the_private_replies_of_a_new_process(builtin, tmp_path, monkeypatch):
    monkeypatch.setattr(PrivateSite, "_random", lambda self, request, purpose: bytes(32))

    def replies(stays):
        site = KeptSite(tmp_path / str(stays), {"name": "text", **builtin["text"][1]}, stays=stays, device="cuda")
        (site.home / "privacy.key").write_bytes(bytes(32))
        model = site.initial_model()
        for name in "ab":
            reply = site.ask(operations.Train(), 1, model, privacy=policy_site.privacy(name))
            yield reply.metrics, vector_of(reply.arrays).tolist()

    assert list(replies(stays=True)) == list(replies(stays=False))


class Recurrent(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.layer = kind(1, 3, batch_first=True)

    def forward(self, inputs):
        return self.layer(inputs.unsqueeze(-1))[0][:, -1]


@pytest.mark.parametrize("kind", [nn.LSTM, nn.GRU, nn.RNN])
def test_private_sums_of_a_recurrent_model_match_the_cpu_despite_cudnn(monkeypatch, kind):
    monkeypatch.setattr(torch.backends.cudnn, "is_acceptable", lambda tensor: tensor.is_cuda)
    monkeypatch.setattr(torch.cuda, "device_of", contextlib.nullcontext)
    task = fl.Task.from_datasets(lambda: Recurrent(kind), Largest().train_data)
    np.testing.assert_equal(private_sums(task, "cuda"), private_sums(task, "cpu"))
    model = Recurrent(kind)
    inputs, targets = examples(8).tensors
    expected = sums.sum_of_tensors(model, task.loss, inputs, targets, 1.0, None)
    on_gpu = sums.sum_of_tensors(model.cuda(), task.loss, inputs.cuda(), targets.cuda(), 1.0, None)
    assert expected.vector.any()
    assert on_gpu.vector == pytest.approx(expected.vector)
    assert all(parameter.is_cuda for parameter in model.parameters())


@dataclasses.dataclass(frozen=True)
class Tokens(Largest):
    """The last record's token may be outside the embedding."""

    last: int = 1

    def model(self):
        return nn.Sequential(nn.Embedding(4, 3))

    def train_data(self, site):
        return TensorDataset(torch.tensor([0, 1, 2, 3, self.last]), torch.tensor([0, 1, 2, 0, 1]))

    def evaluation_data(self, site):
        inputs, targets = self.train_data(site).tensors
        return TensorDataset(inputs, (targets + 1) % 3)


def test_a_device_side_assert_does_not_reveal_a_failing_record(caplog):
    task = Tokens(last=99)
    gradients, metrics = private_sums(task, "cuda")
    assert counter("has_asserted")
    assert "computing on the CPU" in caplog.text
    expected = private_sums(task, "cpu")
    assert (gradients.tolist(), metrics.tolist()) == (expected[0].tolist(), expected[1].tolist())
    assert 0 < np.linalg.norm(gradients - private_sums(Tokens(), "cpu")[0]) <= 1


def test_a_device_side_assert_gives_a_zero_update_under_site_level_privacy():
    task = Tokens(last=99)
    for _ in range(2):  # the second time, the GPU is unusable from the start
        result = sums.clipped_update(task, initial_arrays(task, 1), SITE, config("cuda"), clip=1.0, seed=1)
        assert counter("has_asserted")
        assert not result.vector.any()


def test_several_gpus_cause_one_warning(monkeypatch, caplog):
    monkeypatch.setattr(device, "_warns_of_unused_gpus", True)
    trained(Largest())
    assert not caplog.text
    monkeypatch.setenv("STANDIN_GPUS", "2")
    monkeypatch.setattr(torch.cuda, "_cached_device_count", None)
    trained(Largest())
    trained(Largest())
    assert caplog.text.count("2 GPUs are visible, but a task uses only one") == 1


def test_the_selftest_passes_and_warns_of_a_second_gpu(monkeypatch):
    monkeypatch.setenv("STANDIN_GPUS", "2")
    monkeypatch.setattr(torch.cuda, "_cached_device_count", None)
    monkeypatch.setattr(probe, "nvidia_gpus", lambda: probe.read_gpus("0, NVIDIA L4, 23034, 4, 0, 580.65"))
    monkeypatch.setattr("fl.tasks.trainer.selftest.BATCH_SIZE", 4)
    monkeypatch.setattr("fl.tasks.trainer.selftest.THROUGHPUT_S", 0.001)
    checks = {check.name: check for check in selftest.run(require_gpu=True)}
    assert list(checks) == [
        "torch",
        "driver",
        "device",
        "kernels",
        "outer product",
        "training step",
        "throughput",
        "data parallel",
    ]
    # The ranks start in a new process, which has no stand-in. A site need not use them, so that is not a failure.
    problems = {name: check.status for name, check in checks.items() if check.status != "ok"}
    assert problems == {"device": "warning", "data parallel": "warning"}
    assert "only the first of 2 GPUs" in checks["device"].detail
    assert list(checks["training step"].values) == ["float32", "bfloat16"]
    assert checks["throughput"].values["device"] == "cuda"


@pytest.mark.parametrize("factor", [1.1, float("nan")])
def test_the_selftest_detects_a_wrong_result(monkeypatch, factor):
    update = optimisers.SGD._update
    monkeypatch.setattr("fl.tasks.trainer.selftest.BATCH_SIZE", 4)
    monkeypatch.setattr(
        optimisers.SGD,
        "_update",
        lambda self, tensors, gradients: update(self, tensors, [factor * it for it in gradients]),
    )
    check = selftest.run()[-1]
    assert (check.name, check.status) == ("training step", "failed")
    assert "the float32 update differs from the CPU's" in check.detail


@pytest.mark.parametrize("kind", [nn.BatchNorm1d, nn.InstanceNorm1d])
def test_running_statistics_are_updated_in_training_as_on_the_cpu(kind):
    inputs = 5 + torch.randn(8, 3, 4)
    on_cpu = kind(3, track_running_stats=True)
    on_gpu = kind(3, track_running_stats=True).cuda()
    for is_training in (True, True, False):
        expected = on_cpu.train(is_training)(inputs)
        torch.testing.assert_close(on_gpu.train(is_training)(inputs.cuda()).cpu(), expected)
        torch.testing.assert_close(on_gpu.state_dict(), on_cpu.state_dict(), check_device=False)


def test_the_update_of_a_model_with_batch_normalisation_equals_the_cpus():
    task = Largest(normalised=True, number=48)  # a last batch of two would amplify rounding errors a hundredfold
    assert distance(trained(task), trained(task, "cpu")) < 1e-6
