"""The interface between the worker and whatever trains a task. Models cross it only as named NumPy arrays.

To add a trainer, derive from ``Trainer``, and name the class in the task's attribute ``_fedfleet_trainer``.
``fl.tasks.trainer.selection`` selects it. The owner's policy, masking and the journal stay outside a trainer.
"""

from __future__ import annotations

import abc
import contextlib
import dataclasses
import enum
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from fl.arrays import F32, Arrays
from fl.errors import TaskError
from fl.tasks.interface import opt_in
from fl.tasks.interface.rehearsal_evidence import Sets
from fl.tasks.interface.results import EvaluationResult, TrainResult
from fl.tasks.interface.site import Site
from fl.tasks.interface.training import TrainingConfig

Progress = Callable[[int, int], None]
"""Called after each batch with the number of batches done and of all batches."""


class Feature(enum.Enum):
    """Something that a run may need of its trainer. The value names it in a refusal.

    The first five only need the trainer's own code, except that ``"balanced"`` class weights are counted with
    ``Task.model``. The others work on a torch module, so only ``TorchTrainer`` may declare them. Any other key of
    ``[training]`` is the trainer's to follow, as it is for a task's own ``fit``.
    """

    CLASS_WEIGHTS = "training.class_weights"
    PROXIMAL_TERM = 'training.proximal_mu, the strategy fedprox or round.work = "equal_time"'
    POOLED_METRICS = "evaluation.metrics"
    TASK_METHODS = "a task's own evaluate or site_weight"
    SITE_PRIVACY = '[privacy] with protects = "site"'
    CENTRAL_DATA = "training or evaluation at the centre"
    PERSONALISATION = "[personalisation]"
    PRIVACY = "[privacy]"
    HOOKS = "a strategy with variables"
    GRADIENT_HOOKS = "corrections to each gradient"
    BUILT_IN_OPTIMISER = "the built-in optimisers"
    DATA_PARALLEL = "data-parallel training"
    VECTORISED = "vectorised simulation"


@dataclasses.dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a trainer cannot provide a feature. Both texts may leave the site."""

    cause: str
    hint: str | None = None

    def as_error(self) -> TaskError:
        """Return the refusal of a run that needs the feature."""
        return TaskError(self.cause, hint=self.hint, public=True)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Work:
    """One local training. ``fl.tasks.trainer.loop.train`` describes the fields."""

    arrays: Arrays
    site: Site
    training: TrainingConfig
    seed: int
    effort: float = 1.0
    progress: Progress | None = None
    pin_memory: bool = True
    hooks: Sequence[Any] = ()
    local: Arrays | None = None
    is_private: bool = False

    @property
    def features(self) -> list[Feature]:
        """The features that this training needs."""
        arguments = {
            Feature.HOOKS: self.hooks,
            Feature.PERSONALISATION: self.local,
            Feature.SITE_PRIVACY: self.is_private,
        }
        return features_of(self.training) + [feature for feature, argument in arguments.items() if argument]


class Trainer(abc.ABC):
    """Trains and evaluates one task. Each call may get a new instance, so state belongs in ``site.state``."""

    features: ClassVar[frozenset[Feature]] = frozenset()
    """What the class implements. A run that needs anything else is refused."""

    def __init__(self, task: Any) -> None:
        self.task = task
        if opt_in.methods_of(task):
            self.require(Feature.TASK_METHODS)

    @abc.abstractmethod
    def initial_arrays(self, seed: int, *, with_frozen: bool) -> dict[str, F32]:
        """Return a new model's float32 arrays, which are the same for the same seed."""

    @abc.abstractmethod
    def train(self, work: Work) -> TrainResult:
        """Train on the site's data, starting from the global arrays, which must not be modified.

        The update has their names and shapes, in any order.
        """

    @abc.abstractmethod
    def evaluate(self, arrays: Arrays, site: Site, training: TrainingConfig) -> EvaluationResult:
        """Evaluate on the site's evaluation set. An empty set gives no examples and no metrics.

        The centre notices a changed set only if ``fl.divide`` or ``fingerprints.evaluation_data`` has selected it.
        """

    @property
    def starts_own_ranks(self) -> bool:
        """Whether the trainer applies the owner's ``data_parallel`` itself."""
        return False

    def request(self) -> contextlib.AbstractContextManager[None]:
        """Return the context of one request, whose calls may share what they have loaded."""
        return contextlib.nullcontext()

    def restart(self) -> None:  # noqa: B027  # most trainers keep nothing
        """End any loaded process, because the next training must not depend on earlier ones."""

    def stated_count(self, site: Site) -> int | None:
        """Return the number of training examples; ``None`` if the worker can count ``Task.train_data``."""
        return None

    def stated_classes(self, site: Site, training: TrainingConfig) -> int | None:
        """Return the model's number of classes, or 0 if unknown here; ``None`` if the worker can count each class."""
        return None

    def buffer_names(self, seed: int) -> list[str]:
        """Return the arrays that are running statistics, for which secure aggregation needs a wider range."""
        return []

    def integer_names(self, arrays: Arrays, seed: int) -> list[str]:
        """Return the initial arrays that stand for integer or Boolean buffers, whose mean the centre rounds."""
        return []

    def private_names(self, site: Site, arrays: Arrays | None = None) -> tuple[str, ...] | None:
        """For site-level privacy, return the arrays that get noise; ``None`` if the worker can inspect ``Task.model``.

        A ``TaskError`` refuses the model. It leaves the site, so it must not depend on the values of ``arrays``.
        """
        return None

    def whole_model(self, base_entry: str) -> dict[str, F32] | None:
        """Return a new model's arrays with those of its frozen base; ``None`` if the base stays at the sites."""
        return None

    def describe_sets(self, site: Site, seed: int) -> Sets | None:
        """For a rehearsal, compare the sets of a round with this seed; ``None`` if the examples cannot be read."""
        return None

    def obstacle(self, feature: Feature) -> Obstacle | None:
        """Return why a feature is unavailable for this task, or ``None``. A subclass may build a model to find out.

        Only class weights, gradient hooks, the built-in optimisers, data-parallel training and vectorised simulation
        can depend on the task in this way. For the other features, ``features`` alone decides.
        """
        return None if feature in self.features else _not_implemented(feature)

    def require(self, *needed: Feature) -> None:
        """Raise a ``TaskError`` for the first feature that the class lacks. Unlike ``obstacle``, this is cheap."""
        for feature in needed:
            if feature not in self.features:
                raise _not_implemented(feature).as_error()


def features_of(training: TrainingConfig) -> list[Feature]:
    """Return the features that a run's training settings need."""
    settings = {
        Feature.CLASS_WEIGHTS: training.class_weights,
        Feature.PROXIMAL_TERM: training.proximal_mu,
        Feature.POOLED_METRICS: training.metrics,
        Feature.PERSONALISATION: training.personalisation,
    }
    return [feature for feature, setting in settings.items() if setting]


def privacy_feature(protects: str) -> Feature:
    """Return the feature that a value of ``privacy.protects`` needs."""
    return Feature.SITE_PRIVACY if protects == "site" else Feature.PRIVACY


def _not_implemented(feature: Feature) -> Obstacle:
    return Obstacle(f"the task's trainer does not support {feature.value}", "leave that out, or use a PyTorch task")
