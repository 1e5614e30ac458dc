"""Ordinary Lightning habits give the result of its ``Trainer`` in a simulation, or a warning."""

import lightning
import numpy as np
import pytest
import torch
import torchmetrics
from sklearn.metrics import accuracy_score, roc_auc_score
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader

from fl.errors import FLError
from fl.tasks import Site, TrainingConfig, load_model
from fl.tasks.trainer import lightning_module, loop
from tests.fl.tasks.test_habits import TEST_SETS, X, Y, inline, simulated, warned
from tests.fl.tasks.trainer import test_own_loss as reference
from tests.support import habits

pytestmark = pytest.mark.filterwarnings("ignore:::lightning")


class Regression(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Linear(6, 2)

    def forward(self, inputs):
        return self.net(inputs)

    def training_step(self, batch):
        return functional.mse_loss(self(batch[0]), batch[0][:, :2])

    def validation_step(self, batch):
        self.log("val_loss", functional.l1_loss(self(batch[0]), batch[0][:, :2]))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.2)


class WithTrainer(habits.Plain, lightning=True):
    def model(self):
        return Regression()

    def fit(self, model, data, training, seed):
        reference.trainer(epochs=1).fit(model, DataLoader(data, 32))
        return {}


def test_a_module_that_compiles_itself_and_warms_up_from_zero_trains():
    result = simulated(habits.Compiling())
    assert result.metrics["accuracy"] > 0.9
    assert not result.warnings


def test_a_compiled_module_keeps_its_steps():
    result = simulated(inline(lambda: torch.compile(Regression(), backend="eager")))
    assert result.metrics == simulated(inline(Regression)).metrics


def test_a_module_that_fit_trains_is_evaluated_with_its_validation_step():
    result = simulated(WithTrainer(), 1)
    assert result.metrics["loss"] == pytest.approx(functional.l1_loss(result.model()(X), X[:, :2]).item())
    assert not result.warnings


def test_a_validation_step_that_needs_the_trainer_of_fit_is_refused():
    class Module(Regression):
        def validation_step(self, batch):
            return self.trainer.datamodule

    with pytest.raises(FLError, match="cannot be evaluated without a Trainer"):
        simulated(type("Own", (WithTrainer,), {"model": lambda _: Module()})(), 1)


def test_a_schedule_that_reads_the_trainers_length_spans_the_run():
    def one_cycle(self):
        sgd = torch.optim.SGD(self.parameters())
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.OneCycleLR(sgd, 0.5, steps, cycle_momentum=False)
        return [sgd], [{"scheduler": scheduler, "interval": "step"}]

    task = reference.task_of(reference.module(configure_optimizers=one_cycle))
    arrays = loop.initial_arrays(task, 1)
    for number in (1, 2, 3):
        update = loop.train(
            task, arrays, Site("a", round=number, num_rounds=3), TrainingConfig(epochs=2), seed=1
        ).update
        arrays = {name: arrays[name] + update[name] for name in arrays}
    torch.testing.assert_close(
        load_model(task, arrays).state_dict(), reference.fitted(task, reference.trainer(epochs=6))
    )


def test_a_logged_auroc_is_renamed_but_an_accuracy_is_not():
    class Module(Regression):
        def __init__(self):
            super().__init__()
            self.area = torchmetrics.AUROC("binary")
            self.hits = torchmetrics.Accuracy("multiclass", num_classes=2)

        def validation_step(self, batch):
            self.area.update(self(batch[0])[:, 1], batch[1])
            self.hits.update(self(batch[0]), batch[1])
            self.log_dict({"area": self.area, "hits": self.hits})

    result = simulated(inline(Module), 1)
    model = result.model()
    areas = [roc_auc_score(targets, model(inputs)[:, 1].detach()) for inputs, targets in TEST_SETS]
    assert result.metrics["area_site_mean"] == pytest.approx(np.mean(areas), abs=1e-3)
    assert result.metrics["hits"] == pytest.approx(accuracy_score(Y, model(X).argmax(1)))
    assert "area" not in result.metrics
    assert not result.warnings


@pytest.mark.extended
def test_unfreezing_in_one_epoch_names_the_form_that_works():
    class Once(Regression):
        def __init__(self):
            super().__init__()
            self.net.weight.requires_grad_(False)

        def on_train_epoch_start(self):
            if self.current_epoch == 1:
                self.unfreeze()

    class Always(Regression):
        def on_train_epoch_start(self):
            self.net.weight.requires_grad_(self.current_epoch >= 1)

    with pytest.raises(FLError, match=r"unfroze net\.weight"):
        simulated(inline(Once))
    assert "unfreezes net.weight in one epoch" in warned(simulated(inline(Once), run__send_frozen=True))
    result = simulated(inline(Always), 6)
    assert result.metrics["loss"] < 0.05
    assert not result.warnings


def test_a_mean_of_batches_is_not_reported():
    class Module(Regression):
        def validation_step(self, batch):
            self.log("val_loss", functional.cross_entropy(self(batch[0]), batch[1], reduction="sum"))
            self.log("val_iou", torchmetrics.functional.jaccard_index(self(batch[0]).argmax(1), batch[1], "binary"))
            self.log("val_rmse", self(batch[0]).square().mean().sqrt())
            self.log("val_dice", self(batch[0]).sigmoid().mean())

    result = simulated(inline(Module), 1)
    outputs = result.model()(X).detach()
    assert not any(name.startswith(("val_iou", "val_rmse")) for name in result.metrics)
    assert result.metrics["val_dice"] == pytest.approx(outputs.sigmoid().mean().item())
    assert result.metrics["loss"] == pytest.approx(functional.cross_entropy(outputs, Y).item())
    assert "val_iou is not reported" in warned(result)


def test_a_private_sum_refuses_a_hook_that_is_not_a_plain_function():
    module = type("Module", (Regression,), {"on_after_backward": classmethod(lambda _: None)})
    with pytest.raises(FLError, match="on_after_backward"):
        lightning_module.check_per_record(inline(module), module())
