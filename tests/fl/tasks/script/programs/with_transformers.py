import common
import torch
import torch_parts
from common import case
from fedfleet_script import fit
from torch import nn
from torch_parts import net
from transformers import Trainer, TrainerCallback, TrainingArguments

seen = []


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net

    def forward(self, inputs, labels):
        logits = self.net(inputs)
        if self.training:
            seen.append(len(inputs))
            common.step(inputs.sum(), trainer.optimizer.param_groups[0]["lr"], trainer.state.global_step, sum(seen))
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


class Unfreezing(TrainerCallback):
    def on_train_begin(self, *_, **__):
        self.epochs = 0

    def on_epoch_begin(self, *_, **__):
        self.epochs += 1
        common.step(self.epochs)

    def on_step_end(self, args, state, control, **_):
        if state.global_step in (1, 3):
            net.first.requires_grad_(state.global_step == 3)


class Anchoring(TrainerCallback):
    """Pulls a layer towards its first weights, as strongly as the last logged loss says."""

    strength = 0.0

    def on_train_begin(self, *_, **__):
        self.anchor = net.last.weight.detach().clone()

    def on_log(self, *_, logs, **__):
        self.strength = logs.get("loss", self.strength)

    def on_step_end(self, *_, **__):
        net.last.weight.data.lerp_(self.anchor, self.strength / 5)


def collate(rows):
    inputs, labels = zip(*rows, strict=True)
    return {"inputs": torch.stack(inputs), "labels": torch.tensor(labels)}


is_plateau = case.schedule == "reduce_lr_on_plateau"
is_sized = isinstance(torch_parts.dataset, list)
settings = TrainingArguments(
    "out",
    num_train_epochs=common.EPOCHS,
    max_steps=case.max_steps if case.max_steps > 0 or is_sized else 14,
    per_device_train_batch_size=6,
    per_device_eval_batch_size=4,
    gradient_accumulation_steps=case.accumulation,
    learning_rate=0.05,
    optim=case.optimiser,
    lr_scheduler_type=case.schedule,
    lr_scheduler_kwargs={"patience": 1, "factor": 0.5, "threshold": 0.9} if is_plateau else {},
    metric_for_best_model="loss" if is_plateau else None,
    warmup_steps=2,
    eval_strategy="steps" if is_plateau else case.evaluation,
    eval_steps=2,
    logging_steps=3,
    train_sampling_strategy="random" if case.data == "shuffled" else "sequential",
    dataloader_num_workers=1 if case.data == "workers" else 0,
    dataloader_persistent_workers=case.data == "workers",
    remove_unused_columns=False,
    report_to="none",
    use_cpu=True,
    disable_tqdm=True,
)
callbacks = {"none": [], "unfreezing": [Unfreezing()], "anchoring": [Anchoring()]}[case.callback]
data = {"train_dataset": torch_parts.dataset, "eval_dataset": torch_parts.held_out}
trainer = Trainer(Model(), settings, collate, callbacks=callbacks, **data)
fit(trainer, examples=40)
torch_parts.finish()
