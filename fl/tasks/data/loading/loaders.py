"""Turns whatever a task returns as data into a dataset whose length is its number of examples.

A ``DataLoader`` is taken apart, and never iterated, so that its order comes from the round's seed and a resumed run
repeats it. Every consumer of a task's data calls ``read`` or ``adapt``, which leave a plain dataset unchanged.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import inspect
import itertools
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from fl.data import data_warnings
from fl.errors import TaskError
from fl.tasks.data.loading import batch_keys, class_names, data_modules, structure, uncounted, worker_settings
from fl.tasks.interface import loaded_parts, opt_in
from fl.tasks.interface.site import Site
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.user_code import code, late_imports, seeds

if TYPE_CHECKING:
    import torch

MAX_PASSES = 20
"""A custom sampler's examples are found by iterating it until it yields no new one, at most this often."""

STREAM_WITHOUT_WORKERS = (
    "num_workers is ignored for an IterableDataset, which is read into memory once; "
    "use a dataset with __getitem__, or iterate the DataLoader in the task's own fit"
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Batched:
    """A dataset with its own way to form batches. All indices, except that of ``[]``, refer to ``dataset``."""

    dataset: Any
    rows: Sequence[int]
    """The examples that can be drawn, each once."""
    source: Any
    """The object that the task returned, for its own ``fit``."""
    collate: Callable[[list[Any]], Any] | None = None
    batch_size: int | None = None
    is_shuffled: bool = True
    drop_last: bool = False
    sampler_name: str = ""
    draw: Callable[[torch.Generator], list[Any]] | None = None
    """Returns one pass of the sampler: indices, or lists of them if there are ``groups``."""
    groups: Sequence[Sequence[int]] | None = None
    """For a batch sampler: batches that hold each example once."""
    workers: worker_settings.WorkerSettings | None = None
    warnings: tuple[str, ...] = ()

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, place: int) -> Any:
        return self.dataset[self.rows[place]]

    def index_batches(self, batch_size: int, generator: torch.Generator | None) -> Sequence[Sequence[int]]:
        """Return the batches of a training epoch or, without a generator, batches that hold each example once."""
        order = self.rows
        if generator and self.draw:
            order = drawn = self.draw(generator)
            if self.groups is not None:
                return drawn
        elif self.groups is not None:
            return self.groups
        elif generator and self.is_shuffled:
            order = _shuffled(order, generator)
        stop = len(order) - (len(order) % batch_size if generator and self.drop_last else 0)
        return [order[start : start + batch_size] for start in range(0, stop, batch_size)]


class Stream:
    """An ``IterableDataset`` that is read into memory on first use."""

    def __init__(self, source: Any) -> None:
        self._source, self._length = source, len(source)

    @functools.cached_property
    def _examples(self) -> list[Any]:
        examples = list(itertools.islice(self._source, self._length + 1))
        if len(examples) != self._length:
            problem = f"the dataset {_name(self._source)} does not yield as many examples as its __len__ says"
            raise TaskError(problem, hint="correct __len__, and start again in each __iter__", public=True)
        return examples

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, place: int) -> Any:
        return self._examples[place]


class Streamed(list[Any]):
    """The examples of a ``Stream``."""


def read(task: Any, site: Any, part: str = "training") -> Any:
    """Return a site's training or evaluation data as a dataset. It is read under the site's stable seed."""
    return read_seeded(task, site, part)[0]


def read_seeded(task: Any, site: Any, part: str, replaced: Mapping[str, int] | None = None) -> tuple[Any, seeds.Used]:
    """As ``read``, and also return the libraries whose global generators the reader used; see ``seeds.seeded``."""
    return loaded_parts.read(task, site, None if replaced else part, lambda: _call_reader(task, site, part, replaced))


def _call_reader(task: Any, site: Any, part: str, replaced: Mapping[str, int] | None) -> tuple[Any, seeds.Used]:
    with _reading(site, replaced, task) as used, late_imports.isolated(task):
        source = task.train_data(site) if part == "training" else task.evaluation_data(site)
        data = as_dataset(task, source, part)
        is_passed_on = _has_fit(task) if part == "training" else opt_in.uses(task, "evaluate")
        if isinstance(data, Batched) and isinstance(data.dataset, Stream) and not is_passed_on:
            data = dataclasses.replace(data, dataset=Streamed(data.dataset._examples))  # its __iter__ may split
    if data is not source:
        _check_people(task, site, part, data)
    if not code.is_built_in(task.train_data):
        class_names.check(task, data.dataset if isinstance(data, Batched) else data, site)
    return data, used


def centre_data(task: Any) -> Any:
    """Return a task's ``centre_data``, read under a stable seed."""
    with _reading(Site("centre")):
        return _without_data_module(task, task.centre_data(), "evaluation")


def _reading(
    site: Site, replaced: Mapping[str, int] | None = None, task: Any = None
) -> contextlib.AbstractContextManager[seeds.Used]:
    with contextlib.suppress(ImportError):  # the task reports that
        import torch  # noqa: F401  # its generator would not be seeded if the reader imported it
    return seeds.reading(site, replaced, task)


def as_dataset(task: Any, source: Any, part: str) -> Any:
    """As ``adapt``, but keep the object that a reader returned, for the task's methods that receive it."""
    if isinstance(source, uncounted.Uncounted):
        return source
    source = _without_data_module(task, source, part)
    is_for_fit = part == "training" and _has_fit(task)
    is_for_evaluate = part == "evaluation" and opt_in.uses(task, "evaluate")
    is_for_evaluate = is_for_evaluate and not isinstance(source, Mapping)  # the evaluation refuses a dictionary
    if (is_for_fit or is_for_evaluate) and (kind := uncounted.kind_of(source)):
        return uncounted.wrap(task, source, part, f"it is {kind}")
    try:
        data = adapt(task, source)
    except TaskError as err:
        if not is_for_fit:
            raise
        return uncounted.wrap(task, source, part, err.message)
    is_passed_on = is_for_fit or opt_in.uses(task, "site_weight" if part == "training" else "evaluate")
    if is_passed_on and isinstance(source, tuple) and data is not source:
        return dataclasses.replace(batched(data), source=source)
    return data


def _without_data_module(task: Any, source: Any, part: str) -> Any:
    """Replace a data module with its loader, also for ``fit``, where a ``Trainer`` would split it again."""
    is_passed_on = _has_fit(task) if part == "training" else opt_in.uses(task, "evaluate")
    if is_passed_on and hasattr(source, "__len__"):  # these methods have always received any object with a length
        return source
    return data_modules.resolve(source, part)


def source_of(data: Any) -> Any:
    """Return the object that the task's reader returned."""
    return data.source if isinstance(data, Batched | uncounted.Uncounted) else data


def augmenting(data: Any) -> list[Any]:
    """Return the objects that may augment a dataset's examples. Loaders and samplers only order them."""
    if not isinstance(data, Batched):
        return [data]
    return [data.collate] if isinstance(data.dataset, Stream) else [data.dataset, data.collate]  # a stream may split


def _has_fit(task: Any) -> bool:
    fit = getattr(task, "fit", None)
    return inspect.ismethod(fit) and fit.__module__ != "fl.tasks.base" and len(inspect.signature(fit).parameters) == 4


def warnings_of(task: Any, data: Any) -> tuple[str, ...]:
    """Return the parts of a ``DataLoader`` that the training loop ignores, or that a resumed run cannot repeat."""
    return data.warnings if isinstance(data, Batched) and not _has_fit(task) else ()


def _check_people(task: Any, site: Any, part: str, data: Any) -> None:
    """Refuse to count people towards the owner's minimum whose examples a sampler leaves out."""
    if isinstance(data, Batched) and len(data) < len(data.dataset):
        people = seeds.identifiers(task.person_ids, site, part)
        if people is not None and len(people) > len(data):
            raise TaskError(
                f"the task's person_ids or patients include {part} data that the DataLoader's sampler leaves out",
                hint="select the examples with a Subset, and return only their people",
                public=True,
            )


def adapt(task: Any, data: Any) -> Any:
    """Return a dataset, ``DataLoader`` or tuple of arrays as a dataset. ``task`` provides ``collate``, or is ``None``.

    Raises:
        TaskError: If the examples cannot be counted.
    """
    data = _with_collate(task, data)
    keys = batch_keys.of_task(task)
    if not keys or not hasattr(data, "__len__"):
        return data
    data = batched(data)
    return dataclasses.replace(data, collate=batch_keys.Selector(keys, batch_keys.own_collate(data.collate)))


def _with_collate(task: Any, data: Any) -> Any:
    from torch.utils.data import DataLoader, IterableDataset

    collate, source = collate_of(task), data
    if isinstance(data, DataLoader):
        data = _from_loader(data)
    elif isinstance(data, tuple) and data and all(getattr(part, "ndim", 0) for part in data):
        data = _from_arrays(data, has_collate=collate is not None)
    elif isinstance(data, IterableDataset) and hasattr(data, "__len__"):
        data = Batched(dataset=Stream(data), rows=range(len(source)), source=source)
    if collate is None or not hasattr(data, "__len__"):
        return data
    if data is source and (problem := _why_not_collating(task, data)):
        warning = f"the task's collate method is not used for batches, because it {problem}; correct or rename it"
        data_warnings.warn(warning, public=warning)
        return data
    data = batched(data)
    return data if data.collate else dataclasses.replace(data, collate=collate)


def _why_not_collating(task: Any, data: Any) -> str:
    """Recognise a ``collate`` with another purpose in a task that works without it."""
    import torch

    if isinstance(data, Batched) or hasattr(getattr(task.with_options, "__self__", task), "_held_data"):
        return ""
    with deterministic(0, torch.device("cpu"), cpu_threads=1):
        try:
            examples = [copy.copy(data[place]) for place in range(min(len(data), 2))]
            stacked = torch.utils.data.default_collate(examples)
        except Exception:  # the examples need a collate function, or training reports the error
            return ""
        if not isinstance(stacked, (list, tuple)) or not all(map(torch.is_tensor, stacked)):
            return ""
        try:
            targets = structure.split(task.collate(examples))[1]
        except Exception as err:  # a user's method may raise anything
            return f"raises {type(err).__name__} for a list of examples"
    needs_targets = getattr(task.loss, "__module__", "") == "fl.tasks.base"
    return "returns no targets" if needs_targets and not structure.has_targets(targets) else ""


def collate_of(task: Any) -> Callable[[list[Any]], Any] | None:
    """Return a task's own ``collate``; an option, or a helper that the task uses itself, does not count."""
    collate: Any = getattr(task, "collate", None)
    if getattr(collate, "__module__", "") in ("fl.tasks.base", "torch.utils.data._utils.collate"):
        return None
    try:
        with contextlib.suppress(ValueError):  # a built-in function has no signature
            inspect.signature(collate).bind([])
    except TypeError:
        return None
    owner = getattr(task.with_options, "__self__", task)  # also behind a simulation's wrapper
    if not hasattr(owner, "_held_data") and code.uses_own(type(owner), "collate"):
        return None
    found: Callable[[list[Any]], Any] = collate
    return found


def check_private(task: Any, data: Any = None) -> None:
    """Refuse batching that record- and patient-level differential privacy cannot follow."""
    if collate := batch_keys.own_collate(data.collate) if isinstance(data, Batched) else collate_of(task):
        raise TaskError(
            f"[privacy] cannot use the collate function {_name(collate)}, which can make a record depend on others",
            hint='pad each example to a fixed length in the dataset, or set privacy.protects = "site"',
            public=True,
        )
    if isinstance(data, Batched) and data.draw:
        raise TaskError(
            f"[privacy] cannot use the sampler {data.sampler_name}, because a private round uses each record once",
            hint='leave it out and list training.class_weights, or set privacy.protects = "site"',
            public=True,
        )


def listed_targets(dataset: Any) -> npt.NDArray[Any] | None:
    """Return a dataset's ``targets`` if one example of each class has that target, which a transform may change."""
    with contextlib.suppress(AttributeError, TypeError, ValueError):
        targets = np.asarray(dataset.targets)
        if type(dataset).__module__.startswith("fl."):
            return targets
        if targets.shape == (len(dataset),):
            places = np.unique(targets, return_index=True)[1].tolist()
            if all(np.array_equal(structure.split(dataset[place])[1], targets[place]) for place in places):
                return targets
    return None


def head(data: Any) -> Any:
    """Return a dataset of only the first example."""
    from torch.utils.data import Subset

    if isinstance(data, Batched):
        return dataclasses.replace(data, rows=data.rows[:1], draw=None, groups=None)
    return Subset(data, [0])


def concatenate(datasets: Sequence[Any]) -> Any:
    """Pool datasets. Each keeps its sampler, and the first provides the batch size and the collate function."""
    import torch
    from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

    if all(type(part) is TensorDataset for part in datasets):  # batching one is much faster
        return with_tensors(datasets[0], map(torch.cat, zip(*(part.tensors for part in datasets), strict=True)))
    if not any(isinstance(part, Batched) for part in datasets):
        return ConcatDataset(datasets)
    parts = [batched(part) for part in datasets]
    whole: Any = ConcatDataset([part.dataset for part in parts])
    first, has_groups = parts[0], any(part.groups is not None for part in parts)

    def pooled(size: int, generator: torch.Generator | None) -> list[list[int]]:
        return [
            [offset + row for row in batch]
            for part, offset in zip(parts, [0, *whole.cumulative_sizes], strict=False)
            for batch in part.index_batches(size, generator)
        ]

    def draw(generator: torch.Generator) -> list[Any]:
        drawn = pooled(size, generator)
        return _shuffled(drawn if has_groups else [row for (row,) in drawn], generator)

    size = max(part.batch_size or 1 for part in parts) if has_groups else 1
    groups = pooled(size, None)
    rows, name = [row for batch in groups for row in batch], max(part.sampler_name for part in parts)
    source: Any = Subset(whole, rows)
    workers = worker_settings.for_parts([(part.workers, part.dataset) for part in parts])
    if isinstance(first.source, DataLoader):
        collate = batch_keys.own_collate(first.collate)
        options = worker_settings.as_arguments(workers) | {"collate_fn": collate, "drop_last": first.drop_last}
        source = DataLoader(source, first.batch_size, bool(rows), **options)
    elif isinstance(first.source, tuple):
        columns = zip(*(part.source for part in parts), strict=True)
        source = tuple(torch.cat(it) if torch.is_tensor(it[0]) else np.concatenate(it) for it in columns)
    merged = dataclasses.replace(first, dataset=whole, rows=rows, source=source, is_shuffled=True, sampler_name=name)
    return dataclasses.replace(
        merged, draw=draw if name else None, groups=groups if has_groups else None, workers=workers
    )


def with_tensors(dataset: Any, tensors: Iterable[Any]) -> Any:
    """Return a ``TensorDataset`` of other tensors, which remembers if ``from_datasets`` made this one from arrays."""
    result = type(dataset)(*tensors)
    if hasattr(dataset, "_is_from_arrays"):
        result._is_from_arrays = True
    return result


def batched(data: Any) -> Batched:
    return data if isinstance(data, Batched) else Batched(dataset=data, rows=range(len(data)), source=data)


def _name(value: Any) -> str:
    value = getattr(value, "func", value)
    return str(getattr(value, "__name__", type(value).__name__))


def _shuffled(values: Sequence[Any], generator: torch.Generator) -> list[Any]:
    import torch

    return [values[place] for place in torch.randperm(len(values), generator=generator).tolist()]


def _from_arrays(parts: tuple[Any, ...], *, has_collate: bool) -> Any:
    import torch
    from torch.utils.data import TensorDataset

    if len({part.shape[0] for part in parts}) > 1:
        problem = "the arrays of the task's data have different lengths"
        lengths = ", ".join(str(part.shape[0]) for part in parts)
        raise TaskError(f"{problem}: {lengths}", hint="give each array one row per example", public=problem)
    arrays = [part if torch.is_tensor(part) else np.require(part, requirements=["C", "W", "E"]) for part in parts]
    if all(torch.is_tensor(array) or array.dtype.kind in "biufc" for array in arrays):
        return TensorDataset(*map(torch.as_tensor, arrays))
    if not has_collate:
        hint = "convert it to numbers, or give the task a collate function"
        raise TaskError("an array of the task's data holds strings or objects", hint=hint, public=True)
    return list(zip(*arrays, strict=True))


def _from_loader(loader: Any) -> Batched:
    from torch.utils import data

    dataset, batcher = loader.dataset, loader.batch_sampler
    if batcher is None:
        hint = "let its dataset yield single examples, and set batch_size"
        raise TaskError("the examples of a DataLoader with batch_size=None cannot be counted", hint=hint, public=True)
    if type(loader).__iter__ is not data.DataLoader.__iter__:
        hint = "move that code into the dataset or a collate function"
        raise TaskError(f"the DataLoader {_name(loader)} overrides __iter__, which is not used", hint=hint, public=True)
    if not hasattr(dataset, "__len__"):
        raise TaskError(f"the dataset {_name(dataset)} has no length", hint="give it a __len__", public=True)
    is_plain = type(batcher) is data.BatchSampler
    sampler = batcher.sampler if is_plain else batcher
    found = Batched(
        dataset=dataset,
        rows=range(len(dataset)),
        source=loader,
        collate=None if loader.collate_fn is data.default_collate else loader.collate_fn,
        batch_size=batcher.batch_size if is_plain else None,
        drop_last=is_plain and batcher.drop_last,
        workers=worker_settings.of_loader(loader),
    )
    kind: type = type(sampler)
    if isinstance(dataset, data.IterableDataset):
        # Workers would repeat or reorder its examples, which must stay aligned with the task's ``patients``.
        warnings = (STREAM_WITHOUT_WORKERS,) if found.workers else ()
        return dataclasses.replace(found, dataset=Stream(dataset), is_shuffled=False, workers=None, warnings=warnings)
    if kind is data.SequentialSampler:
        return dataclasses.replace(found, rows=range(len(sampler)), is_shuffled=False)
    rows: Sequence[int]
    if kind is data.RandomSampler:
        rows = range(len(sampler.data_source))
        is_permutation = not sampler.replacement and len(sampler) == len(rows)
    elif kind is data.SubsetRandomSampler:
        rows = list(dict.fromkeys(map(int, sampler.indices)))
        is_permutation = len(sampler) == len(rows)
    elif kind is data.WeightedRandomSampler:
        rows, is_permutation = sampler.weights.nonzero().flatten().tolist(), False
    else:
        return _with_custom_sampler(found, sampler, yields_batches=not is_plain)
    if is_permutation:
        return dataclasses.replace(found, rows=rows)

    def draw(generator: torch.Generator) -> list[Any]:
        seeded = copy.copy(sampler)
        seeded.generator = generator
        return list(map(int, seeded))

    return dataclasses.replace(found, rows=rows, draw=draw, sampler_name=_name(sampler))


def _with_custom_sampler(found: Batched, sampler: Any, *, yields_batches: bool) -> Batched:
    import torch

    name = _name(sampler)
    if not hasattr(sampler, "__len__"):  # it may be endless
        raise TaskError(f"the sampler {name} has no length", hint="give it a __len__", public=True)

    def one_pass(of: Any) -> list[Any]:
        return [list(map(int, batch)) for batch in of if len(batch)] if yields_batches else list(map(int, of))

    probe, seen, groups = sampler, dict[int, None](), list[list[int]]()
    with contextlib.suppress(Exception):  # counting should not advance the sampler, but not every object can be copied
        probe = copy.deepcopy(sampler, {id(found.dataset): found.dataset})
    with deterministic(0, torch.device("cpu"), cpu_threads=1):
        for _ in range(MAX_PASSES):
            before = len(seen)
            for batch in one_pass(probe) if yields_batches else [one_pass(probe)]:
                if new := dict.fromkeys(row for row in batch if row not in seen):
                    seen |= new
                    groups.append(list(new))
            if len(seen) in (before, len(found)):
                break

    def seeded_pass() -> tuple[list[Any], list[str]]:
        with deterministic(0, torch.device("cpu"), cpu_threads=1):
            drawn = one_pass(probe)
        return drawn, [repr(it) for it in getattr(probe, "__dict__", {}).values() if isinstance(it, int | float)]

    generators, warnings = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random), found.warnings
    if any(isinstance(value, generators) for value in getattr(sampler, "__dict__", {}).values()):
        warnings += (f"a resumed run may differ, because the sampler {name} has its own generator; use the global one",)
    elif seeded_pass() != seeded_pass():
        warnings += (f"a resumed run may differ, because the sampler {name} keeps state; use the global generator",)
    if hasattr(sampler, "set_epoch"):
        warnings += (f"set_epoch of the sampler {name} is not called; shuffle with the global generator",)
    if yields_batches:
        found = dataclasses.replace(found, groups=groups, batch_size=max(map(len, groups), default=1))
    return dataclasses.replace(
        found, rows=sorted(seen), draw=lambda _: one_pass(sampler), sampler_name=name, warnings=warnings
    )
