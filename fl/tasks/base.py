"""The ``Task`` interface: a model, a site's data, a loss and metrics.

A task is a frozen dataclass derived from ``Task``. Its fields are its options: the keys of the ``[task]`` table of a
run file, validated by ``fl.config.load``. Implement ``model``, ``train_data`` and ``evaluation_data``; the other
methods have defaults for classification. Sites call them through ``fl.tasks.trainer``. A complete example::

    from dataclasses import dataclass

    import numpy as np
    import torch
    from torch import nn
    from torch.utils.data import TensorDataset

    from fl.tasks import Site, Task


    @dataclass(frozen=True)
    class Wards(Task):
        hidden: int = 32

        def model(self):
            return nn.Sequential(nn.Linear(8, self.hidden), nn.ReLU(), nn.Linear(self.hidden, 3))

        def train_data(self, site: Site):
            return self._read(site.data_dir / "train.npz")

        def evaluation_data(self, site: Site):
            return self._read(site.data_dir / "test.npz")

        def _read(self, path):
            with np.load(path) as file:
                return TensorDataset(torch.from_numpy(file["signs"]), torch.from_numpy(file["ward"]))

``examples/own_task`` is a runnable example. The rest of the system relies on these rules:

* Data is a dataset with a length, a ``DataLoader``, or a tuple of arrays. An example is an ``(input, target)`` pair, a
  dictionary, a longer tuple that ends with the target, or only an input.
* ``loss`` is a mean over the examples of the batch, so that a batch can be split into micro-batches.
* ``model`` and the readers may draw from the global generators of torch, NumPy and Python, which are seeded.
* Only the tensors of ``state_dict()`` whose ``role`` is ``shared`` leave the site; data never does.
* Methods raise ``TaskError`` for invalid data, naming the path and the offending column or value.
"""

from __future__ import annotations

import abc
import dataclasses
import inspect
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fl.config import load, to_dict
from fl.errors import TaskError
from fl.system.text import counted
from fl.tasks.data.loading import batch_keys as _batch_keys
from fl.tasks.data.loading import structure
from fl.tasks.interface import opt_in
from fl.tasks.interface.site import Site as Site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer import own_loss
from fl.tasks.weights.frozen import Role

if TYPE_CHECKING:
    from torch import Tensor, nn

    from fl.tasks.data.summary import DataSummary
    from fl.tasks.data.survey import Survey
    from fl.tasks.export.serving import ServingModule
    from fl.tasks.interface.hooks import TrainingHook
    from fl.tasks.interface.variables import StrategyVariables
    from fl.tasks.trainer.optimisers import Optimiser


@dataclasses.dataclass(frozen=True)
class Task(abc.ABC):
    """Base class of learning problems: a model, each site's data, a loss and metrics.

    Subclass it as a frozen dataclass whose fields are the options of ``[task]``, and implement ``model``,
    ``train_data`` and ``evaluation_data``. The other methods have defaults for classification. To train a
    ``LightningModule`` through its own steps, declare the class as ``class Name(Task, lightning=True)``.
    For dictionary batches, ``class Name(Task, batch_keys=("img", "seg"))`` names each input and then the target.

    Two further methods are used only if a class keyword opts in, as in ``class Name(Task, evaluate=True)``:

    * ``evaluate(self, model, data)`` replaces the built-in evaluation, as ``fit`` replaces the training loop. It gets
      the model on the device in evaluation mode, without gradients, and the object that ``evaluation_data`` returned.
      It returns, by name, means over the examples, or pairs of sums ``(numerator, denominator)``.
    * ``site_weight(self, data)`` gets the object that ``train_data`` returned. It returns the site's weight in the mean
      of the updates, as a whole number.
    """

    metric_directions: ClassVar[Mapping[str, str]] = {}
    """Whether ``"lower"`` or ``"higher"`` values of each custom metric are better, such as ``{"mape": "lower"}``.

    Write it as a literal, because the centre reads it without importing the task.
    """

    def __init_subclass__(
        cls,
        *,
        lightning: bool | None = None,
        evaluate: bool | None = None,
        site_weight: bool | None = None,
        batch_keys: Sequence[str] | None = None,
        **options: Any,
    ) -> None:
        """Take the class keywords."""
        super().__init_subclass__(**options)
        for method, is_used in (("evaluate", evaluate), ("site_weight", site_weight)):
            if is_used is not None:
                opt_in.declare(cls, method, is_used=is_used)
        if batch_keys is not None:
            cls._named_batch_keys = _batch_keys.checked(batch_keys)  # type: ignore[attr-defined]
        if lightning is not None:
            cls._is_lightning = lightning  # type: ignore[attr-defined]

    @staticmethod
    def from_datasets(
        model: Callable[[], nn.Module],
        train: Any,
        evaluation: Any = None,
        *,
        split: Any = None,
        target: str | Sequence[str] | None = None,
        columns: Sequence[str] | None = None,
        classes: Sequence[str | int] | None = None,
        loss: Callable[..., Any] | None = None,
        metrics: Mapping[str, Callable[..., Any]] | None = None,
        metric_directions: Mapping[str, str] | None = None,
        optimiser: Callable[..., Any] | None = None,
        optimizer: Callable[..., Any] | None = None,
        collate: Callable[[list[Any]], Any] | None = None,
        example: Any = None,
        independent: bool = False,
        evaluate: Callable[[Any, Any], Mapping[str, Any]] | None = None,
        site_weight: Callable[[Any], int] | None = None,
        batch_keys: Sequence[str] | None = None,
        group: Any = None,
    ) -> Task:
        """Make a task from a model and data: a ``Dataset``, a ``DataLoader``, arrays ``(X, y)`` or a data frame.

        A ``LightningDataModule`` as ``train`` also provides the evaluation data, if it has a ``val_dataloader``.

        Args:
            model: A class or function that builds a new model without arguments.
            train: Each site's data by name, one dataset for all sites, or a function of a ``Site`` that reads its data.
                Only a task with a function can be deployed.
            evaluation: As ``train``; one dataset is divided equally. By default each site holds out about a
                fifth: of the groups, of the distinct rows of arrays and data frames, or else of the examples.
            split: How one dataset is divided: a kind or table of ``[split]``, a column, or each example's site.
            target: The target column or columns of a data frame.
            columns: Its input columns; by default all others. Required if a function returns the data frame.
            classes: The labels, in the order of the model's outputs. They renumber a dataset with ``class_to_idx``.
            loss: A function of outputs and targets that returns the mean loss; by default ``Task.loss``.
            metrics: Functions of outputs and targets by name; by default the accuracy.
            metric_directions: As ``Task.metric_directions``.
            optimiser: A class, or a function of the parameters. A function with the required argument ``lr`` also gets
                the round's learning rate; a class keeps its own unless the run sets ``training.learning_rate``.
                ``parameters.named()`` has the names.
            optimizer: Another spelling of ``optimiser``.
            collate: A function that makes a batch from a list of examples.
            example: One input without a batch axis, whose shape and type describe the exported model.
            independent: Declare for differential privacy that each example is computed from one record of its own.
            evaluate: A function of the model and a site's evaluation data that replaces the built-in evaluation. It
                returns, by name, means over the examples or pairs of sums ``(numerator, denominator)``.
            site_weight: A function of a site's training data that returns its weight; by default the examples count.
            batch_keys: For dictionary batches, the key of each input and then that of the target: ``("img", "seg")``.
            group: Whom each example belongs to, such as its patient: a data frame's column, a function of a site's
                data that returns one value for each example, or these values for one dataset. No group is in both sets.

        Raises:
            TaskError, ConfigError: If an argument or the data is invalid.
        """
        from fl.tasks.inline import methods, sources

        if optimiser is not None and optimizer is not None:
            raise TaskError("optimiser and optimizer are the same argument", hint="pass one of them")
        members = methods.members(model, loss, metrics, optimiser or optimizer, collate, example)
        members |= sources.members(train, evaluation, split, target, columns, classes, group)
        members |= {"metric_directions": metric_directions or {}, "_is_independent": independent}
        members["__module__"] = sys._getframe(1).f_globals.get("__name__", "__main__")
        keywords: dict[str, Any] = {"lightning": True, "batch_keys": batch_keys}
        for name, function in (("evaluate", evaluate), ("site_weight", site_weight)):
            if function is not None:
                members[name] = staticmethod(methods.checked(name, function, *opt_in.ARGUMENTS[name]))
                keywords[name] = True
        task: Task = type("from_datasets", (Task,), members, **keywords)()
        return task

    @abc.abstractmethod
    def model(self) -> nn.Module:
        """Return a new model on the CPU, with the same architecture at every site and at the centre."""

    @abc.abstractmethod
    def train_data(self, site: Site) -> Any:
        """Return the site's training set: a dataset, a ``DataLoader``, a ``LightningDataModule``, or arrays.

        Raises:
            TaskError: If the data is missing, unreadable or invalid, or there are no examples.
        """

    @abc.abstractmethod
    def evaluation_data(self, site: Site) -> Any:
        """Return the site's evaluation set, which must be disjoint from its training set.

        Raises:
            TaskError: If the data is missing, unreadable or invalid.
        """

    def collate(self, examples: list[Any]) -> Any:
        """Combine examples into a batch, for instance by padding them; by default torch stacks them.

        A ``DataLoader`` with a ``collate_fn`` uses that function instead.
        """
        from torch.utils.data import default_collate

        return default_collate(examples)

    def has_stable_split(self, site: Site) -> bool:
        """Whether the task guarantees that a training example never moves into ``evaluation_data``.

        Return true if, for example, each site keeps the two sets in separate files. It is not needed for a task that
        passes ``keys`` or ``groups`` to ``fl.tasks.shards.divide``. Without either, evaluations warn and gates
        fail once a site's data has changed since training, and always under differential privacy.
        """
        return False

    def centre_data(self) -> Any:
        """Return the held-out dataset for centralised evaluation; by default ``None``, as the centre has no data."""
        return None

    def with_options(self, options: Mapping[str, Any]) -> Task:
        """Return a copy of the task with some options replaced, such as ``scale`` after global standardisation."""
        return load(type(self), {**to_dict(self), **options}, table="task")

    def role(self, name: str, tensor: Tensor) -> Role:
        """Return how a tensor takes part in federated training; by default ``is_shared`` decides.

        * ``"shared"``: uploaded and aggregated.
        * ``"frozen"``: part of the frozen base. Each site builds it with ``model()`` from the run's seed, and takes
          part only if its digest matches the run's. Training must not change it.
        * ``"local"``: trained, stored in the site's state from round to round, and never sent.

        Args:
            name: The tensor's key in ``state_dict()``.
            tensor: A floating-point parameter, or a persistent buffer, of a fresh model.
        """
        return "shared" if self.is_shared(name, tensor) else "frozen"

    def is_shared(self, name: str, tensor: Tensor) -> bool:
        """Whether the default ``role`` shares a tensor; by default parameters that require a gradient, and buffers."""
        from torch import nn

        return tensor.requires_grad or not isinstance(tensor, nn.Parameter)

    def fit(self, model: nn.Module, data: Any, training: TrainingConfig, seed: int) -> Mapping[str, float]:
        """Train a model in place for one round. Override this to replace the built-in training loop.

        The method is then responsible for honouring ``training`` and for reproducibility. Without ``evaluate``,
        evaluation uses ``loss`` and ``metrics``. So does record- or patient-level privacy, which never calls ``fit``.
        Call ``fl.report_progress`` to show in the run's status how far a long training is.

        Args:
            model: The model with the global parameters, on the device, in training mode.
            data: The object that ``train_data`` returned.
            training: The hyperparameters for this round and site.
            seed: The seed for this round and site, below ``2**32``.

        Returns:
            Metrics as means over the examples, such as ``{"loss": 0.3}``.
        """
        raise NotImplementedError

    def strategy_hooks(self, variables: StrategyVariables) -> Sequence[TrainingHook]:
        """Return the hooks that read a custom strategy's variables during one round's training, and reply to them.

        It is called only if the strategy declares ``site_variables``, and such a strategy needs it.
        """
        raise NotImplementedError

    def loss(self, model: nn.Module, inputs: Any, targets: Any) -> Tensor:
        """Return the mean loss of a batch as a differentiable scalar; by default cross entropy.

        If the model has a loss of its own, the default uses that: the ``training_step`` of a ``LightningModule``
        (with ``lightning=True``), or the ``loss`` in the output of a Hugging Face model.

        Args:
            model: The model, on the device, in training or evaluation mode.
            inputs: A batch of inputs, on the device.
            targets: A batch of targets, on the device; for the default, class indices, int64, shape ``(N,)``.
        """
        if uses_training_step(self, model):
            loss: Tensor = own_loss.step_loss(model, _batch_keys.for_step(self, inputs, targets))
        else:
            loss = own_loss.default_loss(model, inputs, targets)
        return loss

    def optimiser(self, parameters: Iterable[nn.Parameter], training: TrainingConfig) -> Optimiser:
        """Return a new optimiser for one round, such as one of ``torch.optim``; by default ``training.optimiser``.

        ``parameters.named()`` returns pairs of a name and a parameter, for parameter groups.
        """
        from fl.tasks.trainer.optimisers import SGD, Adam

        return (SGD if training.optimiser == "sgd" else Adam)(parameters, training)

    def metrics(self, outputs: Any, targets: Any) -> Mapping[str, float]:
        """Return metrics as means over a batch; by default the accuracy. The training loop adds ``loss``.

        The default has an accuracy only for integer targets and at least two class scores on axis 1. A single output
        has none, because it may be a logit, a probability or a regression.

        A value may also be a scalar tensor. That is faster on a GPU, because ``.item()`` synchronises it at each step.

        Args:
            outputs: The model's output for the batch during ``loss``, detached.
            targets: The targets of the same batch.
        """
        return {name: values.mean().item() for name, values in default_metrics(self, outputs, targets).items()}

    def record_metrics(self, outputs: Any, targets: Any) -> Mapping[str, Tensor]:
        """Return per-example metrics, which differential privacy clips one by one; by default the accuracy.

        Args:
            outputs: The model's detached output for a batch.
            targets: The targets of the same batch.

        Returns:
            A tensor of shape ``(N,)`` for each metric. The default returns none if the task overrides ``metrics``.
        """
        if type(self).metrics is not Task.metrics:
            return {}
        return default_metrics(self, outputs, targets)

    def check_private(self) -> None:  # noqa: B027  # most tasks have nothing to refuse
        """Reject options that make one example's features depend on other examples, which breaks differential privacy.

        Examples are standardisation by the site's own mean, class weights from counts, deduplication, and a vocabulary
        built from the data. The default rejects nothing.

        Raises:
            TaskError: Naming the option and an alternative.
        """

    def patients(self, site: Site, part: Literal["training", "evaluation"]) -> npt.NDArray[Any] | None:
        """Return the patient of each training or evaluation example, for ``privacy.protects = "patient"``.

        Returns:
            Integers or strings, shape ``(N,)``, in dataset order. No patient may be in both parts. The default,
            ``None``, means that examples are independent.
        """
        return None

    def source_rows(self, site: Site, part: Literal["training", "evaluation"]) -> npt.NDArray[Any] | None:
        """Return the record, such as a row of the site's table, from which each example was derived.

        Under record-level differential privacy, all examples of one record share one clipped contribution, so that
        oversampling and augmentation do not weaken the guarantee. By default, a site refuses a private run
        unless the class that overrides ``train_data`` or ``evaluation_data``, or a subclass, also overrides this
        method (``patients`` for patient-level privacy). If each example is a record of its own, return the
        indices that ``fl.tasks.shards.divide`` selected.

        Returns:
            Integers or strings, shape ``(N,)``, in dataset order. No record may be in both parts. The default,
            ``None``, declares nothing.
        """
        return None

    def person_ids(self, site: Site, part: Literal["training", "evaluation"]) -> npt.NDArray[Any] | None:
        """Return the person of each example for the owner's ``data.min_people``; by default ``patients``."""
        return self.patients(site, part)

    def used_columns(self) -> tuple[str, ...] | None:
        """Return the run file's names of the columns that the task reads; by default ``None``, which means unknown.

        A site compares them with the columns that its owner allows, and records them in its egress log.
        """
        return None

    def check_access(self, site: Site) -> None:
        """Refuse options that the owner's restrictions (``site.access``) forbid, without reading any data.

        A site calls this before any other method, including ``model``. The default checks ``used_columns``.

        Raises:
            TaskError: Naming the option or the column.
        """
        group = getattr(self, "group", None)
        group = group if isinstance(group, str) else None
        columns = self.used_columns() or ()
        site.access.check_group(group, site.task)
        keys = [name for name in columns if name == group]
        site.access.check_columns([name for name in columns if name != group], keys, site.task)

    def weighted_loss(self, model: nn.Module, inputs: Any, targets: Any, weights: Tensor) -> Tensor:
        """Return the class-weighted loss for ``training.class_weights``; by default weighted cross entropy.

        A task that overrides ``loss`` must also override this method to support class weights.

        Args:
            model: The model, on the device.
            inputs: A batch of inputs, on the device.
            targets: A batch of targets, on the device.
            weights: The class weights, float32, shape ``(C,)``. Balanced weights average 1 over all sites' examples.

        Raises:
            TaskError: If the task overrides ``loss`` but not this method.
        """
        if type(self).loss is not Task.loss and not getattr(self, "_is_cross_entropy", False):
            raise TaskError(
                f"training.class_weights is set, but the task {type(self).__name__} has a custom loss",
                hint="implement its weighted_loss method, or leave class_weights out",
                public=True,
            )
        return weighted_cross_entropy(own_loss.logits_in(structure.call_model(model, inputs)), targets, weights)

    def predictions(self, outputs: Any, targets: Any) -> tuple[Tensor, Tensor]:
        """Return the predictions and ground truth from which ``evaluation.metrics`` are computed.

        Args:
            outputs: The model's detached output for a batch.
            targets: The targets of the same batch.

        Returns:
            Logits ``(N, C)`` and class indices ``(N,)``; for regression, predictions and targets, both ``(N,)``.
        """
        logits = own_loss.logits_in(outputs)
        return outputs if logits is outputs else logits.squeeze(1), targets

    def ratio_metrics(self, outputs: Any, targets: Any) -> Mapping[str, tuple[float, float]]:
        """Return custom metrics that are ratios, each as a numerator and a denominator summed over a batch.

        Both are added over all batches and sites before dividing. For a Dice score, return twice the overlap and the
        total size of both masks. Every evaluation reports all of them.

        Both must be sums over single examples. A count of pairs, as in a C-index, depends on the batch size. To detect
        that, the method is also called on the halves of the first batches.

        Args:
            outputs: The model's detached output for a batch.
            targets: The targets of the same batch.
        """
        return {}

    def serving_module(self, model: nn.Module) -> ServingModule:
        """Return the trained model with its preprocessing and input schema, for ``fl model export``.

        Args:
            model: The trained model in evaluation mode, on the CPU. The method may modify it.
        """
        raise NotImplementedError

    def check_export(self) -> None:
        """Reject options with which the model cannot be exported; by default only a task without ``serving_module``.

        Raises:
            TaskError: Naming the option and an alternative.
        """
        if not overrides(self, "serving_module"):
            raise TaskError(
                f"the task {type(self).__name__} does not describe its inputs, so its model cannot be exported",
                hint="implement its serving_module method; see docs/how-to/write-a-task.md",
            )

    def labels(self, source: Path | None) -> npt.NDArray[Any]:
        """Return the label of each example of a shared dataset, shape ``(N,)``, for partitioning it among sites.

        Args:
            source: The dataset, or ``None`` for the task's default dataset.

        Raises:
            TaskError: If the task cannot be divided among sites, or the data is unreadable.
        """
        raise self._indivisible()

    def example_groups(self, source: Path | None) -> npt.NDArray[Any] | None:
        """Return the group of each example of a shared dataset, such as the patient of each visit.

        Partitioning never splits a group. By default, examples are independent.

        Args:
            source: As for ``labels``.

        Returns:
            Integers or strings, shape ``(N,)``, in the order of ``labels``; ``None`` if there are no groups. A task
            with groups should also pass them to ``fl.tasks.shards.divide`` when it splits a site's own data.
        """
        return None

    def example_column(self, source: Path | None, column: str) -> Sequence[Any]:
        """Return each example's value in a column of a shared dataset, for ``population.column``.

        Args:
            source: As for ``labels``.
            column: The column that holds each example's site. The model must not read it.

        Returns:
            Strings or integers, in the order of ``labels``.

        Raises:
            TaskError: If the task has no such column.
        """
        raise TaskError(
            f"the task {type(self).__name__} has no column {column} to name sites by",
            hint="implement its example_column method, or give each site a directory with population.data",
        )

    def data_summary(self, site: Site) -> DataSummary:
        """Summarise and validate a site's data for ``fl data inspect``; by default count all examples."""
        from fl.tasks.data.summary import summarise

        return summarise(self, site)

    def survey(self, site: Site) -> Survey:
        """Return a site's data by column, for federated statistics (``fl data describe``); by default its classes."""
        from fl.tasks.data.survey import survey
        from fl.tasks.data.units import count_people

        found = survey(self, site)
        if site.access.id_column is None or found.unreadable:
            return found
        return dataclasses.replace(found, people=count_people(self, site))

    def write_shard(self, source: Path | None, indices: npt.NDArray[np.int64], directory: Path) -> None:
        """Write some examples of a shared dataset as one site's data directory (its ``data_dir``).

        Args:
            source: As for ``labels``.
            indices: The examples, as indices into ``labels``.
            directory: An existing directory, in which the task may create any files.

        Raises:
            TaskError: If the task cannot be divided among sites, or the data is unreadable.
        """
        raise self._indivisible()

    def _indivisible(self) -> TaskError:
        return TaskError(
            f"the task {type(self).__name__} cannot divide data among sites",
            hint="implement its labels and write_shard methods, or give each site its own data directory",
        )


def default_metrics(task: Task, outputs: Any, targets: Any) -> dict[str, Tensor]:
    """Return each example's accuracy if there is one. Only types and shapes decide that, as privacy requires."""
    from torch import Tensor

    if not overrides(task, "loss"):
        outputs = own_loss.logits_in(outputs)
    if not (isinstance(outputs, Tensor) and isinstance(targets, Tensor)) or targets.is_floating_point():
        return {}
    if outputs.ndim < 2 or outputs.shape[1] < 2:
        return {}
    if outputs.ndim == 3 and outputs.shape[1] == outputs.shape[2] and overrides(task, "loss"):
        return {}  # a sequence's class scores may be on either axis
    predicted = outputs.argmax(dim=1, keepdim=targets.ndim == outputs.ndim)
    if predicted.shape != targets.shape:
        return {}
    hits = (predicted == targets).float()
    if hits.ndim > 1:  # a label per pixel or token, where one without a score, such as -100 or 255, is padding
        is_label = (targets >= 0) & (targets.long() < outputs.shape[1])
        hits = hits.flatten(1).sum(1) / is_label.flatten(1).sum(1).clamp(min=1)
    return {"accuracy": hits}


def overrides(task: Task, method: str) -> bool:
    """Whether a task, or the task that it wraps, overrides a method of ``Task``."""
    return getattr(getattr(task, method), "__func__", None) is not getattr(Task, method)


def assigns_roles(task: Task) -> bool:
    """Whether a task decides itself which tensors are shared."""
    return overrides(task, "role") or overrides(task, "is_shared")


def has_fit(task: Task) -> bool:
    """Whether a task overrides ``fit``; an option or a helper that happens to be called ``fit`` does not count."""
    return overrides(task, "fit") and inspect.ismethod(task.fit) and len(inspect.signature(task.fit).parameters) == 4


def uses_training_step(task: Task, model: nn.Module) -> bool:
    """Whether a model is a ``LightningModule`` whose steps provide its task's loss."""
    # A module with ``forward`` also works as a plain one, so its task must opt in with ``lightning=True``.
    has_step = offers_training_step(task, model)
    return has_step and bool(getattr(task, "_is_lightning", not own_loss.defines(model, "forward")))


def offers_training_step(task: Task, model: nn.Module) -> bool:
    return own_loss.defines(model, "training_step") and not overrides(task, "loss")


def weighted_cross_entropy(outputs: Tensor, targets: Tensor, weights: Tensor) -> Tensor:
    """Return the mean over the examples of the cross entropy times the class weight.

    Unlike torch, this divides by the number of examples instead of the sum of their weights. Batches can therefore be
    split into micro-batches, and sites with many examples of a rare class have more influence.
    """
    from torch.nn import functional

    classes = outputs.shape[1]
    check_weights(weights, classes)
    weights = weights.double() if outputs.element_size() == 8 else weights
    return functional.cross_entropy(outputs, targets, weights, reduction="sum") / (outputs.numel() // classes)


def check_weights(weights: Tensor, classes: int) -> None:
    """Check that there is one weight per class of the model.

    Raises:
        TaskError: If their numbers differ.
    """
    if len(weights) != classes:
        raise TaskError(
            f"training.class_weights has {counted(len(weights), 'weight')}, but the model has {classes} classes",
            hint="give one weight per class, in the order of the model's outputs",
            public=True,
        )
