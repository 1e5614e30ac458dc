import common
import lightning
import torch
import torch_parts
from common import case
from fedfleet_script import fit
from lightning.pytorch import callbacks
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from torch.utils.data import DataLoader
from torch_parts import net

is_sized = isinstance(torch_parts.dataset, list)
is_manual = case.optimiser == "manual"
generator = torch.Generator().manual_seed(3)


class Data(lightning.LightningDataModule):
    def train_dataloader(self):
        size = 6 + self.trainer.current_epoch if case.data == "reloaded" else 6
        workers = {"num_workers": 1, "persistent_workers": True} if case.data == "workers" else {}
        order = {"shuffle": True, "generator": generator} if case.data == "shuffled" else {}
        return DataLoader(torch_parts.dataset, size, **order, **workers)

    def val_dataloader(self):
        return DataLoader(torch_parts.held_out, 4)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = not is_manual
        self.validations = 0
        if case.callback == "averaging":  # which copies the model before its setup
            self.net = net

    def setup(self, stage):
        self.net = net

    def on_train_epoch_start(self):
        common.step(self.current_epoch, self.validations)
        if self.current_epoch == 1:
            net.norm.eval()

    def training_step(self, batch, index):
        optimiser = self.optimizers()
        common.step(batch[0].sum(), optimiser.param_groups[0]["lr"], self.global_step, index, net.norm.training)
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        self.log("train_loss", loss, on_step=False, on_epoch=True)
        if not is_manual:
            return loss
        self.manual_backward(loss)
        if self.trainer.fit_loop.total_batch_idx % 3 == 2:  # so gradients last from one epoch into the next
            optimiser.step()
            optimiser.zero_grad()
        return None

    def validation_step(self, batch):
        self.log("val_loss", nn.functional.cross_entropy(self.net(batch[0]), batch[1]))

    def on_validation_epoch_end(self):
        self.validations += 1

    def on_train_epoch_end(self):
        common.step(self.trainer.callback_metrics["train_loss"])

    def configure_optimizers(self):
        trained = [parameter for parameter in self.parameters() if parameter.requires_grad]
        optimiser = (
            torch.optim.AdamW(trained, 0.05) if case.optimiser == "adam" else torch.optim.SGD(trained, 0.05, 0.9)
        )
        if is_manual or case.callback == "finetuning":
            return optimiser
        schedule = {
            "by step": {"scheduler": lr_scheduler.LambdaLR(optimiser, lambda step: 0.9**step), "interval": "step"},
            "by epoch": {"scheduler": lr_scheduler.StepLR(optimiser, 1, 0.7)},
            "plateau": {
                "scheduler": lr_scheduler.ReduceLROnPlateau(optimiser, factor=0.5, patience=1, threshold=0.9),
                "monitor": "train_loss",
            },
        }
        return {"optimizer": optimiser, "lr_scheduler": schedule[case.schedule]}


class Finetuning(callbacks.BaseFinetuning):
    def freeze_before_training(self, module):
        self.freeze(net.first)

    def finetune_function(self, module, epoch, optimiser):
        if epoch == 1:
            self.unfreeze_and_add_param_group(net.first, optimiser, lr=0.02)


chosen = {
    "finetuning": Finetuning(),
    "averaging": callbacks.WeightAveraging(avg_fn=swa_utils.get_ema_avg_fn(0.7)),
    "accumulation": None if is_manual else callbacks.GradientAccumulationScheduler({0: 1, 1: 3}),
}.get(case.callback)
limit = {"max_steps": case.max_steps} if case.max_steps > 0 else {"max_epochs": common.EPOCHS}
trainer = lightning.Trainer(
    **limit,
    accumulate_grad_batches=1 if is_manual or case.callback == "accumulation" else case.accumulation,
    limit_train_batches=5 if case.data == "limited" else None,
    val_check_interval=2 if case.evaluation == "steps" and is_sized else None,
    reload_dataloaders_every_n_epochs=2 if case.data == "reloaded" else 0,
    callbacks=chosen,
    accelerator="cpu",
    logger=False,
    enable_progress_bar=False,
)
fit(trainer, Model(), Data(), examples=40)
torch_parts.finish()
