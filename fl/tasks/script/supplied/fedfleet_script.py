"""Lets a training script take part in a fedfleet run. Started by hand, the script trains alone, as before.

    for epoch in rounds(model, examples=len(train), keep=[optimiser], evaluate=validate, alone=args.epochs):
        train_one_epoch(model, loader, optimiser)

``fit`` does the same for the trainers of Hugging Face, Lightning and Keras, and ``pooled`` gives statistics of all
sites' data for preprocessing. This file needs Python 3.8, and the script's own NumPy or torch. Do not edit it: each
site supplies its own copy, and the package ``fedfleet_site``.
"""

from __future__ import annotations

import ctypes
import hashlib
import importlib
import itertools
import json
import numbers
import os
import re
import struct
import sys
import warnings
from typing import Any, Callable, Dict, Iterable, Iterator, Mapping, NamedTuple

__all__ = ["fit", "load", "pooled", "report", "rounds", "setting", "stream"]

SETTINGS_VARIABLE = "FEDFLEET_SCRIPT_SETTINGS"
SOCKET_VARIABLE = "FEDFLEET_SCRIPT_SOCKET"
PIPELINE_SEED_VARIABLE = "FEDFLEET_SCRIPT_PIPELINE_SEED"
LENGTH = struct.Struct("<Q")

STATISTICS = {
    "sum": ("sum",),
    "mean_and_std": ("mean", "std"),
    "median": ("median",),
    "quantiles": ("quantiles",),
    "counts": ("counts",),
}
"""The arrays that ``pooled`` takes, and the values that each gives."""
POOLED_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_ -]{0,62}")
MAX_POOLED_COLUMNS = 5000

PROBLEMS = {
    "model": "rounds needs a torch module, a built Keras model, or a dictionary of floating-point arrays",
    "unbuilt": "the Keras model has no weights yet; call it once on a batch of inputs, as in model(x[:1])",
    "sharded": "a site cannot train with this kind of sharding; use fully_shard in a plain loop, with task.torchrun",
    "resized": "the number of ranks has changed, and each rank's state is its own; restore the site's data_parallel",
    "examples": "rounds needs the number of training examples; pass examples=len(dataset)",
    "alone": "rounds needs the number of epochs for training alone; pass alone=args.epochs",
    "twice": "the script calls rounds twice; a run has one loop",
    "paired": "zip or enumerate around rounds would start again in a new process; use the epoch's number as the index",
    "ranks": "the script has several ranks, but no process group; call init_process_group before rounds",
    "devices": "the trainer has several devices; set task.torchrun = true in the run file, or pass devices=1",
    "keep": "keep has an object without state_dict and load_state_dict; pass a dictionary, or for data use stream()",
    "state": "training leaves a value that cannot be stored, such as a new lambda or iterator; create it beforehand",
    "changed": "the script has other objects than in an earlier round; build the same ones at each start",
    "optimiser_copy": "the optimiser overwrites the global model with its own copy of the weights; use one without",
    "model_copy": "the loop ignores the global model, and computes it from other variables; start each epoch from it",
    "unlisted": "the loop carries an array that does not follow the global model; compute it from the model in each "
    "epoch, or list it in keep if it needs no such update, as a momentum does",
    "records": "the site's files have changed, and the script's state may hold the earlier records; "
    "start a new run, or have the owner discard that state with fl site state delete, "
    "and resume with --reset-missing-state",
    "layer_copy": "a layer has its own copy of a tensor that the run has changed; compute from the tensor itself",
    "adapted": "a layer has adapted to one site's data, which the run's model would lack; pass its vocabulary or bins",
    "proximal": "FedProx needs an optimiser of torch 2 that steps all of the model's trained tensors; use fedavg",
    "empty": "the training data has no batch left; pass a loader or a dataset that can be read again",
    "evaluate": 'evaluate must return a dictionary, such as {"loss": loss, "examples": len(dataset)}',
    "metric": "a metric is neither a number nor a pair of sums; return each number under a name of its own",
    "setting": "setting got a name that is not a key of [training]",
    "fit": "fit needs a Trainer of Hugging Face or Lightning, or a compiled Keras model",
    "validation": "fit cannot use this validation data; pass one finite set, or evaluate=",
    "model_init": "fit does not support a Trainer with model_init; pass the model instead",
    "stopping": "one site cannot stop a run early; remove the trainer's early stopping, and set evaluation.patience",
    "best": "one site cannot choose the run's model; remove load_best_model_at_end, and set evaluation.best_by",
    "checkpoint": "a site cannot start from its own checkpoint; leave it out, and set run.initial_model",
    "batch_size": "auto_find_batch_size would start the training again; set per_device_train_batch_size instead",
    "few_steps": "max_steps leaves a round without a step; raise it, or lower run.rounds or training.epochs",
    "limits": "the data has no length, so max_steps and max_epochs are ambiguous; set only one of them",
    "version": "this library cannot continue between rounds; use Transformers 4.46, Lightning 2, Keras 3 or later",
    "file": "the file does not match the model",
    "pooled_name": "each call of pooled needs a name of its own, of up to 63 letters, digits, spaces, _ and -",
    "pooled_late": "the script calls pooled after its loop has begun; call it before rounds or fit",
    "pooled_nothing": "pooled needs an array for sum, mean_and_std, median, quantiles or counts",
    "pooled_rows": "the arrays and groups of a call of pooled differ in length; give each a row for each example",
    "pooled_axis": "column_axis of pooled must be an axis after the first, which has the rows",
    "pooled_columns": f"pooled takes 1 to {MAX_POOLED_COLUMNS:,} columns or counts; set column_axis, or split the call",
    "pooled_numbers": "pooled got a column that does not consist of numbers; encode it, or pass it as counts",
    "pooled_infinite": "pooled got an infinite value; replace it with NaN, which is a missing value",
    "pooled_q": "quantiles needs q, with shares above 0 and below 1; there are no minima or maxima",
    "pooled_classes": "counts needs classes, a list of distinct numbers or strings that is the same at all sites",
    "pooled_groups": "groups of pooled must have one identifier for each row, and none may be missing",
    "pooled_other": "this call of pooled has other statistics, columns or classes than the run's; "
    "list the columns and classes in the script, and do not derive them from a site's data",
}
"""Only these texts leave a site."""


class UsageError(ValueError):
    """The script uses this module wrongly."""

    def __init__(self, problem: str, detail: str = "") -> None:
        super().__init__(f"{PROBLEMS[problem]} ({detail})" if detail else PROBLEMS[problem])
        self.problem = problem


class Run:
    """The state of this process. ``settings`` is empty if the script trains alone."""

    def __init__(self) -> None:
        self.settings: dict[str, Any] = json.loads(os.environ.get(SETTINGS_VARIABLE, "{}"))
        self.metrics: dict[str, float] = {}
        self.has_loop = False
        self.read_rate: float | None = None
        """The learning rate that ``setting`` last returned."""
        self.test: Callable[[], Mapping[str, Any]] | None = None
        self.export: Callable[..., Any] | None = None


run = Run()


def _at_site(name: str) -> Any:
    return importlib.import_module(f"fedfleet_site.{name}")


def rounds(
    model: Any,
    *,
    examples: int,
    keep: Iterable[Any] = (),
    evaluate: Callable[[], Mapping[str, Any]] | None = None,
    test: Callable[[], Mapping[str, Any]] | None = None,
    export: Callable[..., Any] | None = None,
    alone: int | Iterable[int] | None = None,
) -> Iterator[int]:
    """Yield the numbers of the epochs to train.

    At a site, the first epoch of each round starts from the global model, with seeded generators. The site ends the
    script inside this loop, so the code after the loop runs only when the script trains alone.

    Args:
        model: A torch module, a Keras model, or a dictionary of named arrays or tensors.
        examples: The number of training examples, which is the site's weight.
        keep: The objects whose state lasts between rounds: optimisers, schedulers, gradient scalers, generators,
            arrays, your own objects, and dictionaries and lists of these and of values. ``None`` is ignored. The site
            finds the loop's other variables itself, but only these always continue after a change of its data.
        evaluate: Measures ``model`` on held-out data; it is called only at a site. It returns ``examples``, and by name
            means or pairs of sums. With ``labels``, and ``logits``, ``probabilities``, ``scores`` or
            ``predictions``, the site computes ``evaluation.metrics``. For intervals, give a mean or both sums as arrays
            with a value for each example, and name each example's patient or machine in ``groups``.
        test: Like ``evaluate``, on other data. It is called only for the models that ``evaluate`` has chosen.
        export: Writes ``model`` in a form that can be used; only ``fl model export`` calls it.
        alone: The epochs without a federation, as a number or a ``range``. A run counts from the start of a range.
    """
    if run.settings:
        run.test, run.export = test, export
        epochs: Iterator[int] = _at_site("plain_loop").start(model, examples, keep, evaluate, alone, sys._getframe(1))
        return epochs
    if alone is None:
        raise UsageError("alone")
    return iter(range(alone) if isinstance(alone, numbers.Integral) else alone)  # type: ignore[arg-type]


def stream(data: Iterable[Any]) -> Iterator[Any]:
    """Return an endless iterator over a loader or a dataset, which continues between rounds and after a restart.

    Create it before the loop, and take each epoch's batches with ``next`` or ``itertools.islice``. When the data ends,
    it starts again. Each pass begins with ``set_epoch``, if the data, its sampler or its dataset has that method.
    """
    batches: Iterator[Any] = _at_site("position").Stream(data) if run.settings else _passes(data)
    return batches


def _passes(data: Iterable[Any]) -> Iterator[Any]:
    for epoch in itertools.count():
        set_epoch(data, epoch)
        is_empty = True
        for batch in data:
            is_empty = False
            yield batch
        if is_empty:
            raise UsageError("empty")


def set_epoch(data: Any, epoch: int) -> None:
    """Tell the parts of a loader that shuffle by epoch which pass begins."""
    for part in (data, *(getattr(data, name, None) for name in ("sampler", "batch_sampler", "dataset"))):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def setting(name: str, *, alone: Any = None) -> Any:
    """Return a value of the run file's ``[training]``, or ``alone`` if there is no run or the key has no value.

    Inside the loop, ``learning_rate`` follows the run's schedule, and ``round`` and ``seed`` are those of the round.
    ``rounds`` and ``total_epochs`` are the length of the run. ``only_tests`` is true at an external site.
    """
    if not run.settings:
        return alone
    if name not in run.settings:
        raise UsageError("setting", repr(name))
    value = run.settings[name]
    if name == "learning_rate":
        run.read_rate = value
    return alone if value is None else value


def pooled(
    name: str,
    *,
    sum: Any = None,
    mean_and_std: Any = None,
    median: Any = None,
    quantiles: Any = None,
    q: float | Iterable[float] | None = None,
    counts: Any = None,
    classes: Iterable[Any] | None = None,
    groups: Any = None,
    column_axis: int = -1,
) -> Pooled:
    """Return statistics of each column over all sites' training data. Call it before the loop; it needs NumPy.

        fill = pooled("fill", median=X)
        X = np.where(np.isnan(X), fill.median, X)
        scale = pooled("scale", mean_and_std=X)
        X = (X - scale.mean) / scale.scale

    The values are computed once, and stored with the model. A script that trains alone gets those of its own data.
    Each statistic takes an array, a tensor or a table, with a row for each training example. NaN is a missing value.

    Args:
        name: Identifies the call in the run's report, and in the result of ``load``.
        sum: Gives ``sum``.
        mean_and_std: Gives ``mean``, the sample standard deviation ``std``, and ``scale``.
        median: Gives ``median``.
        quantiles: Gives ``quantiles``, with linear interpolation.
        q: Their shares, as for ``numpy.quantile``.
        counts: Gives ``counts``, with an entry for each of ``classes``. Other values are not counted.
        classes: The same list at all sites.
        groups: The patient or machine of each row, so that the minimum counts apply to those.
        column_axis: The axis of the columns, such as 1 for torch's channels. All other axes are pooled.
    """
    arrays = {"sum": sum, "mean_and_std": mean_and_std, "median": median, "quantiles": quantiles, "counts": counts}
    given = {statistic: array for statistic, array in arrays.items() if array is not None}
    call = PooledCall(name, given, q, classes, groups, column_axis)
    values: Pooled = _at_site("pooling").values_of(call) if run.settings else call.own_values()
    return values


def report(**metrics: Any) -> None:
    """Report means over the training examples, as in ``report(loss=0.3)``. The last values of a round count."""
    for name, value in metrics.items():
        run.metrics[name] = as_number(value, name)


def fit(
    trainer: Any,
    *arguments: Any,
    examples: int | None = None,
    evaluate: Callable[[], Mapping[str, Any]] | None = None,
    test: Callable[[], Mapping[str, Any]] | None = None,
    export: Callable[..., Any] | None = None,
    **options: Any,
) -> Any:
    """Call ``train`` of Hugging Face's ``Trainer``, or ``fit`` of Lightning's ``Trainer`` or of a Keras model.

    At a site, that one call spans the run. It pauses between rounds, and never returns.

    Args:
        trainer: The trainer, or the Keras model.
        *arguments: The arguments of its own method.
        examples: As for ``rounds``; by default the length of the training data.
        evaluate: As for ``rounds``; by default the library's validation data is evaluated.
        test: As for ``rounds``.
        export: As for ``rounds``.
        **options: The keyword arguments of its own method.
    """
    packages = packages_of(trainer)
    if "transformers" in packages:
        adapter = "transformers_fit"
    elif packages & {"lightning", "pytorch_lightning"}:
        adapter = "lightning_fit"
    elif is_keras(trainer) and getattr(trainer, "optimizer", None) is not None:
        adapter = "keras_fit"
    else:
        raise UsageError("fit")
    method = trainer.train if "transformers" in packages else trainer.fit
    if not run.settings:
        return method(*arguments, **options)
    import inspect

    run.test, run.export = test, export
    options = {**inspect.signature(method).bind_partial(*arguments).arguments, **options}
    return _at_site(adapter).Adapter(trainer, options).run(examples, evaluate)


def load(model: Any, path: str | os.PathLike[str]) -> Loaded:
    """Load a run's ``model.safetensors`` into a model of any kind that ``rounds`` takes or ``fit`` trains.

    Returns:
        The model's pooled values by name, as NumPy arrays, and its threshold.
    """
    blocks, metadata = _read_safetensors(path)
    if hasattr(model, "configure_model"):  # Lightning's place for building layers
        model.configure_model()
    weights = Weights(model)
    if hasattr(model, "peft_config"):
        weights.select([*blocks, *adapter_names(model)])
    shapes = {name: block.shape for name, block in blocks.items()}
    for name, shape in [*weights.shapes().items(), *shapes.items()]:
        if shapes.get(name) != shape or name not in weights.shared:
            raise UsageError("file", name)
    weights.write(blocks)
    return Loaded(metadata)


class Loaded(Dict[str, "Pooled"]):
    """A model's pooled values, by the names of their calls.

    Attributes:
        threshold: The score from which the model predicts the second class; ``None`` if the run has chosen none.
        probability: The same as a probability; ``None`` also if the scores are no log odds.
    """

    def __init__(self, metadata: Mapping[str, str]) -> None:
        stored = json.loads(metadata.get("fedfleet.task", "{}")).get("pooled", {})
        for name, entry in stored.items():
            self[name] = Pooled(entry["values"], entry["errors"], entry.get("labels", {}))
        operating_point = json.loads(metadata.get("fedfleet.operating_point", "{}"))
        self.threshold: float | None = operating_point.get("threshold")
        self.probability: float | None = operating_point.get("probability")


def _read_safetensors(path: str | os.PathLike[str]) -> tuple[dict[str, Block], dict[str, str]]:
    blocks = {}
    with open(path, "rb") as file:
        (header_bytes,) = LENGTH.unpack(file.read(LENGTH.size))
        header = json.loads(file.read(header_bytes))
        metadata = header.pop("__metadata__", None) or {}
        for name, entry in header.items():
            if entry["dtype"] != "F32":
                raise UsageError("file", f"{name} is not float32")
            start, stop = entry["data_offsets"]
            file.seek(LENGTH.size + header_bytes + start)
            blocks[name] = Block("float32", entry["shape"], bytearray(file.read(stop - start)))
    return blocks, metadata


# ---- pooled values ----
# Shape letters: N rows, V values of a column (several for each row of windows), C columns.


class Pooled:
    """The values of a call of ``pooled``, each as an attribute. A value that the data does not allow is NaN.

    They have the type of their array, and broadcast against it. The axis of ``q`` is first, that of ``classes`` last.

    Attributes:
        scale: ``std``, or 1 for a constant column, so that it can be divided by.
        error: By the name of a value, how far it can be from that of the pooled records.
        columns: By the name of a value, the names of its table's columns.
        classes: Those of ``counts``, as text.
    """

    sum: Any
    mean: Any
    std: Any
    scale: Any
    median: Any
    quantiles: Any
    counts: Any

    def __init__(
        self,
        values: Mapping[str, Any],
        errors: Mapping[str, Any],
        labels: Mapping[str, Any],
        convert: Callable[[str, Any], Any] = lambda _, array: array[()],
    ) -> None:
        import numpy as np

        arrays = {name: np.array(value, "float64") for name, value in values.items()}
        if "std" in arrays:
            is_constant = arrays["std"] <= 1e-12 * np.abs(arrays["mean"])
            arrays["scale"] = np.where(is_constant, 1.0, arrays["std"])
        for name, array in arrays.items():
            setattr(self, name, convert("std" if name == "scale" else name, array))
        self.error = {name: convert(name, np.array(error, "float64")) for name, error in errors.items()}
        self.columns: dict[str, list[str]] = labels.get("columns", {})
        self.classes: list[str] = labels.get("classes", [])

    def __repr__(self) -> str:
        return f"Pooled({', '.join(f'{name}={getattr(self, name)!r}' for name in self.error)})"


class PooledCall:
    """The checked arguments of ``pooled``."""

    def __init__(self, name: str, arrays: dict[str, Any], q: Any, classes: Any, groups: Any, column_axis: Any) -> None:
        import numpy as np

        if not (isinstance(name, str) and POOLED_NAME.fullmatch(name)):
            raise UsageError("pooled_name")
        if not arrays:
            raise UsageError("pooled_nothing", name)
        self.name = name
        self.groups = groups
        self._arrays = arrays
        self._column_axis = column_axis
        self._shapes = {statistic: self._shape_of(array) for statistic, array in arrays.items()}
        lengths = {shape[:1] for shape in self._shapes.values()}
        if groups is not None:
            lengths.add(self._shape_of(groups)[:1])
        if len(lengths) > 1 or () in lengths:
            raise UsageError("pooled_rows", name)
        (self.num_rows,) = lengths.pop()
        self._q = self._checked_shares(q)
        self._has_q_axis = np.ndim(q) > 0
        self._classes = self._checked_classes(classes)
        for statistic in arrays:
            size = int(np.prod(self._column_shape(statistic))) * (len(self._classes) if statistic == "counts" else 1)
            if self.num_rows and not 1 <= size <= MAX_POOLED_COLUMNS:
                raise UsageError("pooled_columns", f"{name}, {statistic}")

    def _shape_of(self, array: Any) -> tuple[int, ...]:
        import numpy as np

        try:
            return tuple(map(int, array.shape if hasattr(array, "shape") else np.shape(array)))
        except (TypeError, ValueError):
            raise UsageError("pooled_rows", self.name) from None

    def _checked_shares(self, q: Any) -> list[float]:
        import numpy as np

        try:
            shares = [] if q is None else [float(share) for share in (q if np.ndim(q) else [q])]
        except (TypeError, ValueError):
            raise UsageError("pooled_q", self.name) from None
        if bool(shares) != ("quantiles" in self._arrays) or not all(0 < share < 1 for share in shares):
            raise UsageError("pooled_q", self.name)
        return shares

    def _checked_classes(self, classes: Any) -> list[Any]:
        if (classes is not None) != ("counts" in self._arrays) or isinstance(classes, (str, set, frozenset)):
            raise UsageError("pooled_classes", self.name)
        try:
            listed = [] if classes is None else [it.item() if hasattr(it, "item") else it for it in classes]
        except (TypeError, ValueError, RuntimeError):
            raise UsageError("pooled_classes", self.name) from None
        are_plain = all(isinstance(it, (str, numbers.Real)) and not _is_missing(it) for it in listed)
        is_empty = classes is not None and self.num_rows and not listed
        if not are_plain or is_empty or len(set(listed)) < len(listed):
            raise UsageError("pooled_classes", self.name)
        return listed

    def _axis(self, statistic: str) -> int | None:
        num_axes = len(self._shapes[statistic])
        if num_axes == 1:
            return None
        if not (isinstance(self._column_axis, numbers.Integral) and 0 < abs(int(self._column_axis)) < num_axes):
            raise UsageError("pooled_axis", self.name)
        return int(self._column_axis) % num_axes

    def _column_shape(self, statistic: str) -> list[int]:
        """Return the shape in which a value for each column broadcasts against the array."""
        axis = self._axis(statistic)
        if axis is None:
            return []
        num_columns, *later = self._shapes[statistic][axis:]
        return [num_columns] if statistic == "counts" else [num_columns] + [1] * len(later)

    def _source(self, statistic: str) -> str:
        if statistic == "counts":
            return statistic
        return next(other for other, array in self._arrays.items() if array is self._arrays[statistic])

    def sources(self) -> list[str]:
        """Return the first statistic of each distinct array."""
        return sorted(set(map(self._source, self._arrays)))

    def _column_names(self, statistic: str) -> list[str]:
        return [str(column) for column in getattr(self._arrays[statistic], "columns", ())]

    def _class_names(self) -> list[str]:
        """A class is the same as 1, 1.0 and True, because a missing value changes the type of a site's column."""
        return [str(it if isinstance(it, str) or it % 1 else int(it)) for it in self._classes]

    def labels(self) -> dict[str, Any]:
        """Return the names of the columns, by the name of a value, and those of the classes."""
        names = {statistic: self._column_names(statistic) for statistic in self._arrays}
        columns = {
            value: names[statistic] for statistic in names for value in STATISTICS[statistic] if names[statistic]
        }
        return {"columns": columns, "classes": self._class_names()}

    def description(self) -> dict[str, Any]:
        """Return what must be the same at all sites, with a digest in place of the names."""
        arrays = []
        is_grouped = self.groups is not None
        for statistic in self._arrays:
            classes = self._class_names() if statistic == "counts" else []
            names = [self._column_names(statistic), classes]
            argument = {
                "statistic": statistic,
                "shape": self._column_shape(statistic),
                "digest": hashlib.sha256(json.dumps(names).encode()).hexdigest()[:8] if any(names) else "",
                "source": self._source(statistic),
                "num_classes": len(classes),
            }
            arrays.append(argument)
            is_grouped = is_grouped or len(self._shapes[statistic]) > 2
        shares = {"q": self._q, "has_q_axis": self._has_q_axis}
        return {"name": self.name, "arrays": arrays, "is_grouped": is_grouped, **shares}

    def columns_of(self, statistic: str) -> Any:
        """Return an array as float64, shape ``(C, V)``. A class is its index, and any other value the next index."""
        import numpy as np

        array = self._arrays[statistic]
        values = self._class_indices(array) if statistic == "counts" else self._numbers(array, statistic)
        axis = self._axis(statistic)
        values = values[None] if axis is None else np.moveaxis(values, axis, 0)
        return np.ascontiguousarray(values).reshape(len(values), int(np.prod(values.shape[1:])))

    def _numbers(self, array: Any, statistic: str) -> Any:
        import numpy as np

        values = _as_numpy(array)
        try:
            if values.dtype.kind == "O":
                flat = [np.nan if _is_missing(value) else value for value in values.reshape(-1).tolist()]
                values = np.array(flat, "float64").reshape(values.shape)
            if values.dtype.kind not in "biuf" or values.shape != self._shapes[statistic]:
                raise TypeError(values.dtype)
        except (TypeError, ValueError):  # their messages quote a value
            raise UsageError("pooled_numbers", f"{self.name}, {statistic}") from None
        if np.isinf(values).any():
            raise UsageError("pooled_infinite", f"{self.name}, {statistic}")
        return values.astype("float64", copy=False)

    def _class_indices(self, array: Any) -> Any:
        import numpy as np

        values = _as_numpy(array)
        indices = {listed: index for index, listed in enumerate(self._classes)}
        try:
            flat = [np.nan if _is_missing(it) else indices.get(it, len(indices)) for it in values.reshape(-1).tolist()]
        except (TypeError, ValueError):
            raise UsageError("pooled_classes", self.name) from None
        return np.array(flat, "float64").reshape(values.shape)

    def people(self) -> Any:
        """Return the person of each row as a number from 0, shape ``(N,)``."""
        import numpy as np

        if self.groups is None:
            return np.arange(self.num_rows, dtype="int64")
        groups_N = _as_numpy(self.groups)
        if groups_N.ndim != 1 or any(map(_is_missing, groups_N.tolist())):
            raise UsageError("pooled_groups", self.name)
        indices: dict[Any, int] = {}
        return np.array([indices.setdefault(group, len(indices)) for group in groups_N.tolist()], "int64")

    def own_values(self) -> Pooled:
        """Return the exact values of this process's data."""
        import numpy as np

        self.people()  # so that a script fails alone as it would at a site
        values: dict[str, Any] = {}
        for statistic in self._arrays:
            values_CV = self.columns_of(statistic)
            if not self.num_rows:
                values_CV = np.full((len(values_CV), 1), np.nan)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", RuntimeWarning)  # about a column without values
                found = self._own(statistic, values_CV)
            shape = self._column_shape(statistic)
            if statistic == "counts":
                shape = [*shape, len(self._classes)]
            elif statistic == "quantiles" and self._has_q_axis:
                shape = [len(self._q), *shape]
            values.update(zip(STATISTICS[statistic], (array.reshape(shape) for array in found)))
        return self.result(values, {name: 0.0 * np.abs(value) for name, value in values.items()})

    def _own(self, statistic: str, values_CV: Any) -> list[Any]:
        import numpy as np

        if statistic == "sum":
            return [np.nansum(values_CV, 1)]
        if statistic == "counts":
            counts = [(values_CV == index).sum(1) for index in range(len(self._classes))]
            return [np.array(counts).T]
        if statistic == "mean_and_std":
            is_constant_C = np.nanmin(values_CV, 1) == np.nanmax(values_CV, 1)
            return [np.nanmean(values_CV, 1), np.where(is_constant_C, 0.0, np.nanstd(values_CV, 1, ddof=1))]
        return [np.nanquantile(values_CV, self._q if statistic == "quantiles" else 0.5, axis=1)]

    def result(self, values: Mapping[str, Any], errors: Mapping[str, Any]) -> Pooled:
        """Return these values in the types of the call's arrays."""
        return Pooled(values, errors, self.labels(), self._converted)

    def _converted(self, name: str, values: Any) -> Any:
        statistic = next(statistic for statistic, names in STATISTICS.items() if name in names)
        array = self._arrays[statistic]
        if is_tensor(array):
            torch = sys.modules["torch"]
            dtype = torch.float64 if array.dtype == torch.float64 else torch.float32
            return torch.tensor(values, dtype=dtype, device=array.device)
        if is_instance(array, "pandas", "DataFrame") and len(array.columns):
            pandas = sys.modules["pandas"]
            if statistic == "counts":
                return pandas.DataFrame(values, index=array.columns, columns=self._classes or None)
            if values.ndim == 2:
                return pandas.DataFrame(values, index=self._q, columns=array.columns)
            return pandas.Series(values, index=array.columns)
        is_single = statistic != "counts" and str(getattr(array, "dtype", "")) in ("float16", "float32")
        return (values.astype("float32") if is_single else values)[()]


def _as_numpy(array: Any) -> Any:
    import numpy as np

    if is_tensor(array):
        tensor = array.detach().cpu()
        return (tensor.double() if tensor.is_floating_point() else tensor).numpy()
    if isinstance(array, np.ma.MaskedArray):
        return np.where(np.ma.getmaskarray(array), np.nan, array.data.astype(object))
    return np.array(array, object) if isinstance(array, (list, tuple)) else np.asarray(array)


def _is_missing(value: Any) -> bool:
    if value is None or value is getattr(sys.modules.get("pandas"), "NA", None):
        return True
    return bool(value != value)  # NaN


# ---- arrays ----


class Block(NamedTuple):
    """An array as bytes. ``owner`` keeps the memory alive."""

    dtype: str
    shape: list[int]
    data: Any
    owner: Any = None


def is_instance(value: Any, module: str, name: str) -> bool:
    """Test for a library's class without importing the library. Unlike ``isinstance``, it wakes no lazy proxy."""
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


def is_tensor(value: Any) -> bool:
    """Whether a value is a tensor of torch."""
    return is_instance(value, "torch", "Tensor")


def is_sharded(value: Any) -> bool:
    """Whether a value is a tensor whose parts are at several ranks."""
    return is_instance(value, "torch.distributed.tensor", "DTensor")


def gathered(tensor: Any) -> Any:
    """Return the whole of a sharded tensor. All ranks must call this."""
    return tensor.detach().to(tensor.device_mesh.device_type).full_tensor()


def block_of(value: Any, *, as_float32: bool = False) -> Block:
    """View a tensor or an array as bytes. A tensor needs no NumPy."""
    if is_tensor(value):
        tensor = (gathered(value) if is_sharded(value) else value.detach()).cpu()
        tensor = (tensor.float() if as_float32 else tensor).contiguous()
        size_bytes = tensor.numel() * tensor.element_size()
        memory = (ctypes.c_char * size_bytes).from_address(tensor.data_ptr()) if size_bytes else b""
        return Block(str(tensor.dtype).rpartition(".")[2], list(tensor.shape), memory, tensor)
    import numpy as np

    array = np.asarray(value.numpy() if hasattr(value, "assign") else value, "float32" if as_float32 else None, "C")
    return Block(array.dtype.name, list(array.shape), array.reshape(-1).view("uint8").data, array)


def tensor_of(block: Block) -> Any:
    """Copy a block into a tensor on the CPU."""
    torch = sys.modules["torch"]
    tensor = torch.empty(block.shape, dtype=getattr(torch, block.dtype), device="cpu")
    if tensor.numel():
        source = (ctypes.c_char * len(block.data)).from_buffer(block.data)
        ctypes.memmove(tensor.data_ptr(), source, len(block.data))
    return tensor


def array_of(block: Block) -> Any:
    """Copy a block into an array of NumPy."""
    import numpy as np

    return np.frombuffer(block.data, block.dtype).reshape(block.shape).copy()


def overwritten(value: Any, block: Block) -> Any:
    """Write into an array, or return a new one if it is immutable."""
    if is_sharded(value):
        distribute = sys.modules["torch.distributed.tensor"].distribute_tensor
        shards = distribute(tensor_of(block), value.device_mesh, value.placements, src_data_rank=None)
        value.detach().to_local().copy_(shards.to_local())
        return value
    if is_tensor(value):
        value.detach().copy_(tensor_of(block))
        return value
    import numpy as np

    array = array_of(block).astype(value.dtype, copy=False)
    if isinstance(value, np.ndarray) and value.flags.writeable:
        value[...] = array
        return value
    return sys.modules["jax"].numpy.asarray(array) if packages_of(value) & {"jax", "jaxlib"} else array


def as_number(value: Any, name: str) -> float:
    """Convert the value of a metric."""
    try:
        if isinstance(value, (str, bytes)):
            raise TypeError(value)
        return float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError, RuntimeError):
        raise UsageError("metric", name) from None


# ---- models ----


def packages_of(value: Any) -> set[str]:
    """Return the packages that define a value's class and its bases."""
    return {str(cls.__module__).partition(".")[0] for cls in type(value).__mro__}


def is_keras(value: Any) -> bool:
    """Whether a value is an object of Keras."""
    return bool(packages_of(value) & {"keras", "tf_keras"})


def is_floating(value: Any) -> bool:
    """Whether a value is an array of floating-point numbers."""
    return bool(value.is_floating_point()) if is_tensor(value) else "float" in str(getattr(value, "dtype", ""))


def _wrapped_name(module: Any) -> str | None:
    """Return the name under which a wrapper holds its module, or ``None`` for any other module."""
    nn = sys.modules["torch"].nn
    if isinstance(module, (nn.DataParallel, nn.parallel.DistributedDataParallel)):
        return "module"
    return "_orig_mod" if "_orig_mod" in module._modules else None  # torch.compile


def _unwrapped(module: Any) -> Any:
    name = _wrapped_name(module)
    return _unwrapped(module._modules[name]) if name else module


def plain_name(module: Any, key: str) -> str:
    """Remove from a key of the module's state what the wrappers of its parts have added."""
    parts = []
    for part in key.split("."):
        if module is None or part != _wrapped_name(module):
            parts.append(part)
        module = None if module is None else module._modules.get(part)
    return ".".join(parts)


def adapter_names(model: Any) -> list[str]:
    """Return the tensors that a PEFT model trains. One that was loaded for inference has at least its adapters."""
    parameters = dict(model.named_parameters())
    trained = [name for name, parameter in parameters.items() if parameter.requires_grad]
    adapters = [name for name in parameters if set(name.split(".")) & set(model.peft_config)]
    return [plain_name(model, name) for name in trained or adapters]


class Weights:
    """The floating-point arrays of a model, by names that do not depend on its wrappers.

    Attributes:
        model: What the script has passed.
        module: The model without its wrappers, if it is a module of torch.
        shared: The names of the arrays that belong to the run's model.
    """

    def __init__(self, model: Any) -> None:
        self.module: Any = None
        self.model = model
        if is_instance(model, "torch.nn", "Module") and not is_keras(model):
            self.module = _unwrapped(model)
            if any(type(part).__name__ == "FullyShardedDataParallel" for part in model.modules()):
                raise UsageError("sharded")
        elif is_keras(model) and hasattr(model, "built"):
            if not (model.built and model.weights):  # build(shape) does not reach the layers of a subclass
                raise UsageError("unbuilt")
        elif not isinstance(model, dict):
            raise UsageError("model", type(model).__name__)
        self._unselected: set[str] = set()
        self.shared = list(self.arrays())
        if not self.shared or (isinstance(model, dict) and len(self.shared) < len(model)):
            raise UsageError("model")

    def select(self, names: Iterable[str]) -> None:
        """Share only these arrays."""
        self._unselected |= set(self.shared) - set(names)
        self.shared = list(self.arrays())

    def entries(self) -> dict[str, Any]:
        """Return all arrays that the model would save. FSDP2 shards its parameters again for this."""
        if self.module is not None:
            state = self.module.state_dict(keep_vars=True)
            return {plain_name(self.module, key): value for key, value in state.items() if is_tensor(value)}
        if isinstance(self.model, dict):
            return {str(name): value for name, value in self.model.items()}
        # The names of Keras's layers depend on how many others the process has created.
        short_names = (variable.name.rpartition("/")[2].partition(":")[0] for variable in self.model.weights)
        names = (f"{index}.{name}" for index, name in enumerate(short_names))
        return dict(zip(names, self.model.weights))

    def arrays(self) -> dict[str, Any]:
        """Return the shared arrays as they are now, with any that training has added."""
        entries = self.entries().items()
        return {name: value for name, value in entries if is_floating(value) and name not in self._unselected}

    def shapes(self) -> dict[str, list[int]]:
        """Return the shapes of the shared arrays."""
        return {name: list(value.shape) for name, value in self.arrays().items()}

    def write(self, blocks: dict[str, Block]) -> None:
        """Move blocks into the model, in the way of its library, so that layers can refresh what they derive."""
        if self.module is not None:
            self._write_module(blocks)
        elif isinstance(self.model, dict):
            for key, value in list(self.model.items()):
                if str(key) in blocks:
                    self.model[key] = overwritten(value, blocks.pop(str(key)))
        else:
            self._write_keras(blocks)

    def _write_module(self, blocks: dict[str, Block]) -> None:
        state = self.module.state_dict()
        for key, value in list(state.items()):
            name = plain_name(self.module, key)
            if name not in blocks:
                del state[key]
            elif is_sharded(value):
                overwritten(state.pop(key), blocks.pop(name))
            else:
                state[key] = tensor_of(blocks.pop(name))
        self.module.load_state_dict(state, strict=False)

    def _write_keras(self, blocks: dict[str, Block]) -> None:
        changed = set()
        for name, variable in self.arrays().items():
            array = array_of(blocks.pop(name))
            if not variable.trainable and (array != variable.numpy()).any():
                changed.add(id(variable))
            variable.assign(array)
        for layer in self.model._flatten_layers(include_self=False):
            if not layer.trainable_weights and any(id(variable) in changed for variable in layer.weights):
                self._refresh(layer)

    def _refresh(self, layer: Any) -> None:
        """Let a layer such as ``Normalization`` derive its constants again, which compiled functions contain too."""
        before = dict(vars(layer))
        if type(layer).load_own_variables.__qualname__ != "Layer.load_own_variables":
            store: dict[str, Any] = {}
            layer.save_own_variables(store)
            layer.load_own_variables(store)
        elif hasattr(layer, "finalize_state"):
            layer.finalize_state()
        if any(value is not before.get(name) for name, value in vars(layer).items()):
            for purpose in ("train", "test", "predict"):
                if getattr(self.model, f"{purpose}_function", None) is not None:
                    getattr(self.model, f"make_{purpose}_function")(force=True)
