"""Linear regression by gradient descent, with a trainer in plain NumPy."""

import dataclasses
import zlib

import numpy as np

from fl.tasks import Task
from fl.tasks.interface.results import EvaluationResult, LoopReport, TrainResult
from fl.tasks.interface.trainer import Trainer

SLOPES = np.array([0.5, -1.0, 0.25])


def examples(site_id, part):
    generator = np.random.default_rng(zlib.crc32(f"{site_id} {part}".encode()))
    inputs = generator.normal(size=(generator.integers(20, 90), 3))
    targets = inputs @ SLOPES + generator.normal(scale=0.1, size=len(inputs))
    return list(zip(inputs, targets, strict=True))


def stacked(pairs):
    return np.array([pair[0] for pair in pairs]), np.array([pair[1] for pair in pairs])


class GradientDescent(Trainer):
    def initial_arrays(self, seed, *, with_frozen):
        return {"slopes": np.zeros(3, np.float32)}

    def train(self, work):
        inputs, targets = stacked(self.task.train_data(work.site))
        errors = inputs @ work.arrays["slopes"] - targets
        step = -work.training.learning_rate * inputs.T @ errors / len(errors)
        report = LoopReport("cpu", "float32", len(errors), 0, 0, 0.0, 0.0, None, None)
        return TrainResult(
            {"slopes": step.astype(np.float32)}, len(errors), {"loss": np.mean(errors**2).item()}, report
        )

    def evaluate(self, arrays, site, training):
        inputs, targets = stacked(self.task.evaluation_data(site))
        errors = inputs @ arrays["slopes"] - targets
        return EvaluationResult(len(errors), {"loss": np.mean(errors**2).item()})


@dataclasses.dataclass(frozen=True)
class Regression(Task):
    _fedfleet_trainer = GradientDescent

    def model(self):
        raise NotImplementedError("this task has no torch model")

    def train_data(self, site):
        return examples(site.id, "training")

    def evaluation_data(self, site):
        return examples(site.id, "evaluation")
