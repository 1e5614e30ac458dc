"""Models that bring their own loss, compared with Lightning's ``Trainer`` and with plain transformers."""

import dataclasses

import lightning
import pytest
import pytorch_lightning
import torch
import torchmetrics
import transformers
from sklearn.metrics import roc_auc_score
from torch import nn, optim
from torch.nn import functional
from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, TensorDataset

import fl
from fl.data import data_warnings
from fl.errors import FLError, TaskError
from fl.tasks import Site, Task, TrainingConfig, load_model
from fl.tasks.trainer.loop import evaluate, initial_arrays, train

pytestmark = pytest.mark.filterwarnings("ignore:::lightning", "ignore:::pytorch_lightning")

X = torch.randn(22, 3, generator=torch.Generator().manual_seed(0))
Y = (X.sum(1) > 0).long()
DATA = TensorDataset(X, Y)
LOADER, CPU = DataLoader(DATA, batch_size=8), TrainingConfig(device="cpu", epochs=2)


class Steps:
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))

    def training_step(self, batch):
        loss = functional.cross_entropy(self.net(batch[0]), batch[1], label_smoothing=0.2)
        self.log_dict({"train/double": 2 * loss}, on_step=False, on_epoch=True)
        return loss

    def configure_optimizers(self):
        return optim.SGD(self.parameters(), 0.05, momentum=0.9)


def module(package=lightning, **members):
    return type("Module", (Steps, package.LightningModule), members)


def returning(form):
    return {"configure_optimizers": lambda self: form(optim.SGD(self.parameters(), 0.3))}


def task_of(model, data=LOADER, choice=True, **methods):
    members = {"model": lambda _: model(), "train_data": lambda *_: data, "evaluation_data": lambda *_: []}
    return type("Own", (Task,), members | methods, lightning=choice)()


def federated(task, rounds=1, training=CPU):
    arrays = initial_arrays(task, 1)
    for number in range(1, rounds + 1):
        result = train(task, arrays, Site("ulm", round=number), training, seed=1)
        arrays = {name: array + result.update[name] for name, array in arrays.items()}
    return load_model(task, arrays).state_dict(), result.metrics


def trainer(package=lightning, epochs=2, **options):
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    return package.Trainer(accelerator="cpu", max_epochs=epochs, **quiet, **options)


def fitted(task, reference):
    model = load_model(task, initial_arrays(task, 1))
    reference.fit(model, LOADER)
    return model.state_dict()


def one_cycle(self):
    adam = optim.Adam(self.parameters())
    return [adam], [{"scheduler": OneCycleLR(adam, 0.1, self.trainer.estimated_stepping_batches), "interval": "step"}]


def stop(self):
    self.trainer.should_stop = self.current_epoch > 5


def on_train_batch_start(self, batch, index):
    if self.current_epoch > 5:
        return -1
    return None


def frozen_dropout(self):
    Steps.__init__(self)
    self.net.extend([nn.BatchNorm1d(2), nn.Dropout().eval()])


@pytest.mark.parametrize(
    ("rounds", "members"),
    [
        (1, {"__init__": frozen_dropout}),
        (1, {"configure_optimizers": one_cycle}),
        (1, {"configure_optimizers": lambda self: optim.LBFGS(self.parameters(), 0.1, max_iter=2)}),
        (1, {"training_step": lambda self, batch, index: Steps.training_step(self, batch) if index else None}),
        (1, {"on_after_batch_transfer": lambda self, batch, _: (-batch[0], batch[1])}),
        (2, returning(lambda it: [it]) | {"backward": lambda self, loss: (loss / (1 + self.global_step)).backward()}),
        (2, returning(lambda it: ([it], [StepLR(it, 1, 0.5)]))),
        (2, returning(lambda it: ({"optimizer": it, "lr_scheduler": StepLR(it, 3)},))),
        (2, returning(lambda it: {"optimizer": it, "lr_scheduler": {"scheduler": StepLR(it, 1), "frequency": 3}})),
        (2, returning(lambda it: ([it], [{"scheduler": StepLR(it, 1, 0.7), "interval": "step", "frequency": 2}]))),
    ],
)
def test_the_rounds_of_one_site_equal_a_fit_of_lightning(rounds, members):
    task = task_of(module(**members))
    found, expected = federated(task, rounds)[0], fitted(task, trainer(epochs=2 * rounds))
    for name in initial_arrays(task, 1):
        torch.testing.assert_close(found[name], expected[name])


@pytest.mark.parametrize("package", [lightning, pytorch_lightning])
def test_hooks_clipping_and_logged_metrics_equal_those_of_lightning(package):
    calls = []
    names = [
        it for it in dir(package.LightningModule) if it.startswith(("on_fit", "on_train", "on_before", "on_after"))
    ]
    hooks = {it: lambda self, *_, it=it, **__: calls.append((it, self.current_epoch, self.global_step)) for it in names}
    task = task_of(module(package, **{name: hook for name, hook in hooks.items() if "transfer" not in name}))
    found, metrics = federated(task, training=dataclasses.replace(CPU, max_gradient_norm=0.1))
    count, reference = len(calls), trainer(package, gradient_clip_val=0.1)
    torch.testing.assert_close(found, fitted(task, reference))
    assert calls[:count] == calls[count:]
    double = reference.callback_metrics["train/double"].item()
    assert metrics == pytest.approx({"train/double": double, "loss": double / 2})


def test_evaluation_equals_a_validation_of_lightning():
    class Validated(module()):
        def __init__(self):
            super().__init__()
            self.auroc, self.seen = torchmetrics.AUROC("binary"), []

        def forward(self, x):
            return self.net(x)

        def validation_step(self, batch, batch_idx):
            self.auroc.update(self(batch[0]).softmax(1)[:, 1], batch[1])
            self.log_dict({"val_loss": functional.cross_entropy(self(batch[0]), batch[1]), "val_auroc": self.auroc})
            self.seen.append(batch_idx)

        def on_validation_epoch_end(self):
            self.log("batches", float(len(self.seen)))

    arrays = initial_arrays(task := task_of(Validated), 1)
    (expected,) = trainer().validate(model := load_model(task, arrays), LOADER, verbose=False)
    expected |= {"loss": expected["val_loss"], "accuracy": (model(X).argmax(1) == Y).float().mean().item()}
    for data in LOADER, DataLoader(TensorDataset(X.double(), Y), batch_size=8):
        assert evaluate(task, arrays, data, CPU).metrics == pytest.approx(expected)


@pytest.mark.parametrize(
    ("members", "name"),
    [
        ({"automatic_optimization": False}, "manual optimisation"),
        ({"configure_callbacks": lambda self: []}, "configure_callbacks"),
        ({"setup": lambda self, stage: self.net.append(nn.Linear(2, 2))}, "setup to create layers"),
        ({"configure_optimizers": lambda self: self.trainer.datamodule}, "self.trainer.datamodule"),
        (returning(lambda it: None), "no optimiser"),
        (returning(lambda it: (it, it)), "several optimisers"),
        (returning(lambda it: {"optimizer": it, "scheduler": StepLR(it, 1)}), "the key 'scheduler'"),
        (returning(lambda it: {"optimizer": it, "lr_scheduler": ReduceLROnPlateau(it)}), "ReduceLROnPlateau"),
        ({"on_validation_epoch_end": stop}, "early stopping in on_validation_epoch_end"),
        ({"on_train_batch_start": on_train_batch_start}, "early stopping in on_train_batch_start"),
    ],
)
def test_an_unsupported_feature_is_refused_before_the_first_round(members, name):
    with pytest.raises(TaskError, match=name):
        initial_arrays(task_of(module(**members)), 1)


def test_a_class_must_choose_between_the_modules_steps_and_cross_entropy():
    model = module(forward=lambda self, x: self.net(x), automatic_optimization=False)
    training = dataclasses.replace(CPU, class_weights=(1.0, 3.0))
    expected = federated(task_of(lambda: model().net), training=training)[0]
    found = federated(task_of(model, choice=False), training=training)[0]
    torch.testing.assert_close(list(found.values()), list(expected.values()))
    with pytest.raises(TaskError, match="would train with cross entropy"):
        federated(task_of(model, choice=None), training=training)


def test_a_module_without_forward_needs_no_declaration():
    torch.testing.assert_close(federated(task_of(module(), choice=None)), federated(task_of(module())))


def test_unused_settings_and_methods_are_named():
    with data_warnings.collect() as found:
        federated(task_of(module(train_dataloader=lambda _: LOADER)), training=TrainingConfig(learning_rate=0.3))
    assert "train_dataloader" in found[-2].public
    assert "learning_rate has no effect" in found[-1].public


def simulated(directory, model, overrides, **functions):
    sites = {name: TensorDataset(X + shift, Y) for shift, name in enumerate(("ulm", "graz", "bern"))}
    held_out = {name: TensorDataset(data.tensors[0] + 0.01, Y) for name, data in sites.items()}
    task = Task.from_datasets(model, sites, held_out, independent=True, **functions)
    return fl.simulate(
        task,
        directory,
        rounds=2,
        noise="privacy.epsilon" not in overrides,
        overrides={"training.batch_size": 8} | overrides,
    )


@pytest.mark.extended
@pytest.mark.parametrize(
    ("overrides", "members"),
    [
        ({"secagg": {}}, {}),
        ({"strategy.name": "fedprox", "strategy.proximal_mu": 1.0}, {}),
        ({"strategy.name": "scaffold"}, {"configure_optimizers": lightning.LightningModule.configure_optimizers}),
        ({"personalisation.method": "ditto"}, {}),
        ({"privacy.epsilon": 8.0, "secagg": {}}, {}),
    ],
)
def test_a_simulation_equals_that_of_a_task_whose_own_loss_replaces_the_steps(tmp_path, overrides, members):
    plain = module(forward=lambda self, x: self.net(x), automatic_optimization=False, **returning(lambda _: None))
    loss = nn.CrossEntropyLoss(label_smoothing=0.2)
    expected = simulated(tmp_path / "plain", plain, overrides, loss=loss)
    found = simulated(tmp_path / "steps", module(**members), overrides)
    torch.testing.assert_close(found.model().state_dict(), expected.model().state_dict())
    name = "clipped_loss" if "privacy.epsilon" in overrides else "loss"
    assert found.metrics[name] == pytest.approx(expected.metrics[name])


@pytest.mark.parametrize(
    ("overrides", "name"),
    [
        ({"strategy.name": "scaffold"}, "configure_optimizers"),
        ({"privacy.epsilon": 8.0, "secagg": {}}, r"on_after_backward with \[privacy\]"),
        ({"training.class_weights": "balanced"}, "initial parameters.*class_weights"),
        ({"engine.mode": "vectorised"}, "computes its own loss"),
    ],
)
def test_a_run_that_would_bypass_the_module_is_refused(tmp_path, overrides, name):
    with pytest.raises(FLError, match=name):
        simulated(tmp_path / "run", module(on_after_backward=lambda _: None), overrides)


TOKENS = torch.randint(1, 20, (22, 5), generator=torch.Generator().manual_seed(0))
BERT = {"vocab_size": 20, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}


@pytest.mark.parametrize(
    ("kind", "outputs", "labels", "example"),
    [
        ("SequenceClassification", 2, Y, lambda x, y: {"input_ids": x, "label": y, "text": "unused"}),
        ("SequenceClassification", 2, Y, lambda x, y: ({"input_ids": x}, y)),
        ("SequenceClassification", 1, X[:, 0], lambda x, y: (x, y)),
        ("MaskedLM", 2, TOKENS, lambda x, y: {"input_ids": x, "labels": y}),
    ],
)
def test_a_hugging_face_model_needs_no_loss_method(kind, outputs, labels, example):
    steady = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0, "initializer_range": 0.3}
    config, data = transformers.BertConfig(**BERT, **steady, num_labels=outputs), list(map(example, TOKENS, labels))
    task = task_of(lambda: getattr(transformers, f"BertFor{kind}")(config), data)
    model = load_model(task, arrays := initial_arrays(task, 1))
    loss, logits = model(TOKENS, labels=labels)[:2]
    expected, names = {"loss": loss.item()}, None
    if labels is Y:
        expected["accuracy"], names = (logits.argmax(1) == Y).float().mean().item(), ("auroc",)
        expected["auroc"] = roc_auc_score(Y, logits.softmax(1)[:, 1].detach())
    elif outputs == 1:
        expected["rmse"], names = loss.sqrt().item(), ("rmse",)
    found = evaluate(task, arrays, data, dataclasses.replace(CPU, metrics=names)).metrics
    assert found.pop("auroc", 0) == pytest.approx(expected.pop("auroc", 0), abs=0.03)  # from a histogram
    assert found == pytest.approx(expected)
    loss.backward()
    optim.SGD(model.parameters(), 0.05).step()
    torch.testing.assert_close(federated(task, training=TrainingConfig(device="cpu"))[0], model.state_dict())


def test_a_regression_without_a_loss_is_refused():
    with pytest.raises(TaskError, match="cross entropy, but the model has a single output"):
        federated(task_of(lambda: nn.Linear(3, 1), TensorDataset(X, X[:, :1])))
