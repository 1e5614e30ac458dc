"""Batch the examples of several sites for the vectorised executor. A lane is one site's copy of the model.

A site's examples are shuffled exactly as in ``fl.tasks.trainer.loop``: from the site's own seed, once per epoch. Lanes
are sorted by descending step count, so that the lanes that are still training always form a prefix.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from fl import seeding
from fl.arrays import I64
from fl.data import data_warnings
from fl.tasks.base import Site, Task
from fl.tasks.data import batches, fingerprints
from fl.tasks.data.loading import dtypes, loaders, training_set
from fl.tasks.interface import site_hooks
from fl.tasks.interface.site import use_site
from fl.tasks.interface.training import TrainingConfig
from fl.worker import site_state
from simulations.engine.vectorised.batch import Batch
from simulations.engine.vectorised.images import channels_last
from simulations.engine.vectorised.randomness import call_seeded
from simulations.engine.vectorised.support import UnsupportedError

GATHER_LIMIT_BYTES = 16 << 20
"""If the batches of all steps total less than this, they are gathered in one operation."""


Draw = Callable[[Sequence[int], int, int], I64]
"""Generates example orders; see ``torch_permutations``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Examples:
    """A site's training examples.

    Attributes:
        inputs: ``(N, …)``. Images may be channels-last in memory.
        targets: ``(N, …)``.
        warnings: Data warnings, as ``Worker.answer`` reports them.
        fingerprint: The data fingerprint, as ``Worker.answer`` reports it.
        kind: The shapes and dtypes of one example, which must match within a group of sites.
        number: The number of examples, N.
    """

    inputs: Tensor
    targets: Tensor
    warnings: tuple[str, ...] = ()
    fingerprint: str = ""
    kind: tuple[object, ...] = dataclasses.field(init=False)
    number: int = dataclasses.field(init=False)

    def __post_init__(self) -> None:
        kind = tuple((tensor.shape[1:], tensor.dtype) for tensor in (self.inputs, self.targets))
        object.__setattr__(self, "kind", kind)
        object.__setattr__(self, "number", len(self.targets))

    @property
    def size_bytes(self) -> int:
        """Memory used by the tensors."""
        return self.inputs.nbytes + self.targets.nbytes


class ExampleCache:
    """An LRU cache of the sites' examples on the training device.

    Args:
        task: Provides the examples.
        device: The device that holds them.
        is_channels_last: Whether images are stored channels-last.
        limit_bytes: The cache's capacity.
    """

    def __init__(self, task: Task, device: torch.device, *, is_channels_last: bool, limit_bytes: int) -> None:
        self._task, self._device = task, device
        self._is_channels_last, self._limit_bytes = is_channels_last, limit_bytes
        self._cache: OrderedDict[str, Examples] = OrderedDict()
        self._size_bytes = 0

    def __contains__(self, site: Site) -> bool:
        return site.id in self._cache

    def get(self, site: Site, round_seed: int, *, round_number: int = 1) -> Examples:
        """Return a site's examples. Loading them reseeds the global generators.

        Raises:
            TaskError: If there are none.
            UnsupportedError: If they cannot be batched, or depend on the round or its seed.
        """
        found = self._cache.get(site.id)
        if found is not None:
            self._cache.move_to_end(site.id)
            return found
        found = self._read(site, seeding.derive(round_seed, site.id), round_number)
        self._cache[site.id] = found
        self._size_bytes += found.size_bytes
        while self._size_bytes > self._limit_bytes and len(self._cache) > 1:
            self._size_bytes -= self._cache.popitem(last=False)[1].size_bytes
        return found

    def clear(self) -> None:
        """Empty the cache."""
        self._cache.clear()
        self._size_bytes = 0

    def _read(self, site: Site, seed: int, number: int) -> Examples:
        any_round: Any = _AnyRound()
        site = dataclasses.replace(site, round=any_round, state=site_state.unavailable(is_private=False))
        recorder = fingerprints.record(bytes) if site.data_dir is not None else contextlib.nullcontext()
        with data_warnings.collect() as warnings:
            try:
                with recorder as recording, site_hooks.entered(site):
                    dataset, used_generators = loaders.read_seeded(self._task, site, "training")
            finally:
                if any_round.is_used:
                    raise UnsupportedError("train_data depends on site.round", public=True)
            batches.count(dataset, f"site {site.id}", "training")
            if why := unsupported(dataset):
                raise UnsupportedError(why, public=True)
            site = dataclasses.replace(site, round=number)
            if used_generators and self._depends_on_seed(site, dataset):
                raise UnsupportedError("train_data draws different random numbers for each seed", public=True)
            if number <= 1 and training_set.is_checked(self._task, site):
                with use_site(site):
                    second_read = training_set.read(self._task, site, seed)  # also for the trainer's warnings
                if not _are_equal(dataset, second_read):
                    raise UnsupportedError("train_data returns other examples in each call", public=True)
        for warning in warnings:
            data_warnings.log_once(f"site {site.id}: {warning.message}")
        inputs, targets = (tensor.to(self._device) for tensor in dtypes.converted(self._task, dataset).tensors)
        if self._is_channels_last and inputs.dim() == 4:
            inputs = channels_last(inputs)
        fingerprint = recording.to_send(self._task, site) if recording else ""
        return Examples(inputs, targets, tuple(warning.public for warning in warnings), fingerprint)

    def _depends_on_seed(self, site: Site, dataset: Any) -> bool:
        """Whether a reader's random numbers matter. They do not if it sets its own seed first, or caches its result."""

        def read() -> Any:  # ``loaders.read`` would hide the states in which the reader leaves the generators
            with site_hooks.entered(site):
                return loaders.as_dataset(self._task, self._task.train_data(site), "training")

        _, drawn = call_seeded(read, 0)
        other_dataset, drawn_again = call_seeded(read, 1)
        return drawn != drawn_again or not _are_equal(dataset, other_dataset)


class _AnyRound:
    """``Site.round`` for examples that are cached across rounds. Any use of it raises, and is recorded."""

    is_used = False

    def _use(self, *_: object) -> Any:
        self.is_used = True
        raise TypeError("the round is unknown")

    __bool__ = __eq__ = __ne__ = __lt__ = __le__ = __gt__ = __ge__ = __hash__ = __repr__ = __format__ = _use
    __index__ = __neg__ = __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __pow__ = __rpow__ = _use
    __truediv__ = __rtruediv__ = __floordiv__ = __rfloordiv__ = __mod__ = __rmod__ = __divmod__ = __and__ = _use


def unsupported(dataset: object) -> str | None:
    """Return why a dataset cannot be batched with others, or ``None`` if it can."""
    if isinstance(dataset, loaders.Batched):
        return "a DataLoader, an iterable dataset or a collate function forms the batches"
    if type(dataset) is not TensorDataset:
        return f"train_data returns a {type(dataset).__name__}, not a plain TensorDataset"
    if len(dataset.tensors) != 2:
        return "the examples are not (input, target) pairs"
    if hasattr(dataset, "__getitems__"):
        return "the dataset has its own __getitems__"
    for tensor in dataset.tensors:
        if type(tensor) is not Tensor or tensor.layout != torch.strided:
            return f"the examples ({type(tensor).__name__}) are not plain, dense tensors"
    return None


def _are_equal(one: Any, other: Any) -> bool:
    if unsupported(other):
        return False
    pairs = zip(one.tensors, other.tensors, strict=True)
    return all(first.equal(second) or first.nan_to_num().equal(second.nan_to_num()) for first, second in pairs)


class Lanes:
    """The batch schedule of a group of sites, with one lane per site.

    Args:
        examples: Each site's examples.
        seeds: Each site's training seed.
        training: Provides the epochs, batch size and batch limit.
        device: The device for the batches.
        draw: Generates the example orders.

    Attributes:
        order: The site index of each lane, shape ``(K,)``, by descending step count.
        steps: The largest number of steps of any lane.
        samples: The total number of examples processed.
        inputs: All examples' inputs, shape ``(N, …)``.
        targets: Their targets, ``(N, …)``.
        at_SKB: Example indices per step and lane. The first ``counts_SK`` are valid, and the rest is padding.
        counts_SK: The batch size per step and lane; 0 once a lane has finished.
        last_K: Each lane's number of steps.
        per_epoch_K: Each lane's steps per epoch.
        measured_K: Each lane's examples per epoch.
    """

    def __init__(
        self,
        examples: Sequence[Examples],
        seeds: Sequence[int],
        training: TrainingConfig,
        device: torch.device,
        draw: Draw | None = None,
    ) -> None:
        shape = _shape(
            tuple(lane_examples.number for lane_examples in examples),
            training.batch_size,
            training.max_batches,
            training.epochs,
        )
        self.order, self.counts_SK, self.last_K = shape.order, shape.counts_SK, shape.last_K
        self.per_epoch_K, self.measured_K = shape.per_epoch_K, shape.measured_K
        self.steps, self.samples = len(self.counts_SK), shape.samples
        self._device = device
        self._join([examples[i] for i in self.order])
        self.at_SKB = np.zeros((self.steps, len(examples), shape.width), np.int64)
        for equal_lanes in shape.alike:
            own = [seeding.derive(seeds[i], "order") for i in self.order[equal_lanes.lanes]]
            orders_KEN = (draw or torch_permutations)(own, training.epochs, equal_lanes.size)
            places_KSB = _places(orders_KEN, equal_lanes.per_epoch, shape.width)
            self.at_SKB[: places_KSB.shape[1], equal_lanes.lanes] = (
                places_KSB + shape.starts_K[equal_lanes.lanes]
            ).swapaxes(0, 1)

    def _join(self, examples: Sequence[Examples]) -> None:
        """Concatenate all examples. Channels-last images get their channel axis last, so that gathering keeps it."""
        inputs = [lane_examples.inputs for lane_examples in examples]
        self._is_channels_last = inputs[0].dim() == 4 and inputs[0].stride(1) == 1
        self.inputs = torch.cat(
            [lane_examples.movedim(1, -1) for lane_examples in inputs] if self._is_channels_last else inputs
        )
        self.targets = torch.cat([lane_examples.targets for lane_examples in examples])

    def batches(self) -> Iterator[tuple[Batch, npt.NDArray[np.bool_] | None]]:
        """Yield each step's batch for the active lanes, and a mask of the lanes in their last epoch, if any."""
        at = torch.from_numpy(self.at_SKB).to(self._device)
        is_small = at.numel() * self.inputs[0].nbytes <= GATHER_LIMIT_BYTES
        gathered = self._gathered(at) if is_small else None
        yield from self._uniform(at, gathered) if self.samples == at.numel() else self._ragged(at, gathered)

    def _uniform(
        self, at: Tensor, gathered: tuple[Tensor, Tensor] | None
    ) -> Iterator[tuple[Batch, npt.NDArray[np.bool_] | None]]:
        """Yield the batches on the fast path, where all of them have the same size."""
        _, lanes, width = at.shape
        every_K, counts = np.ones(lanes, bool), [width] * lanes
        cut = zip(*(part.unbind() for part in gathered), strict=True) if gathered else map(self._gathered, at)
        for step, (inputs, targets) in enumerate(cut):
            is_last_K = every_K if step >= self.steps - self.per_epoch_K[0] else None
            yield Batch(self._model_order(inputs), targets, 1 / width, counts), is_last_K

    def _ragged(
        self, at: Tensor, gathered: tuple[Tensor, Tensor] | None
    ) -> Iterator[tuple[Batch, npt.NDArray[np.bool_] | None]]:
        numbers = np.searchsorted(-self.last_K, -np.arange(self.steps)).tolist()  # lanes with more steps come first
        widths = self.counts_SK.max(1).tolist()
        first_measured = int((self.last_K - self.per_epoch_K).min())
        all_counts = self.counts_SK.tolist()
        is_valid_SKB = np.arange(at.size(2)) < self.counts_SK[..., None]
        weights_SKB = np.where(is_valid_SKB, 1 / np.maximum(self.counts_SK, 1)[..., None], 0).astype(np.float32)
        weights = torch.from_numpy(weights_SKB).to(self._device)
        for step, (number, width) in enumerate(zip(numbers, widths, strict=True)):
            if gathered:
                inputs, targets = gathered[0][step, :number, :width], gathered[1][step, :number, :width]
            else:
                inputs, targets = self._gathered(at[step, :number, :width])
            is_last_K = None
            if step >= first_measured:
                is_last_K = step >= self.last_K[:number] - self.per_epoch_K[:number]
            weights_KB = weights[step, :number, :width]
            yield Batch(self._model_order(inputs), targets, weights_KB, all_counts[step][:number]), is_last_K

    def _model_order(self, inputs: Tensor) -> Tensor:
        """Restore the axis order that the model expects."""
        return inputs.movedim(-1, 2) if self._is_channels_last else inputs

    def _gathered(self, at: Tensor) -> tuple[Tensor, Tensor]:
        flat = at.flatten()
        inputs, targets = self.inputs.index_select(0, flat), self.targets.index_select(0, flat)
        return inputs.view(*at.shape, *inputs.shape[1:]), targets.view(*at.shape, *targets.shape[1:])


def torch_permutations(seeds: Sequence[int], epochs: int, size: int) -> I64:
    """Return each seed's ``torch.randperm`` order for each epoch, shape ``(K, E, size)``."""
    drawn, generator = [], torch.Generator()
    for seed in seeds:
        generator.manual_seed(seed)
        drawn += [torch.randperm(size, generator=generator) for _ in range(epochs)]
    orders: I64 = torch.stack(drawn).view(len(seeds), epochs, size).numpy()
    return orders


@dataclasses.dataclass(frozen=True, slots=True)
class _EqualLanes:
    """Adjacent lanes with the same number of examples."""

    lanes: slice
    size: int
    per_epoch: int


@dataclasses.dataclass(frozen=True, slots=True)
class _Shape:
    """The part of a schedule that depends only on the sites' sizes; see ``Lanes``.

    Attributes:
        width: The largest batch size.
        starts_K: The offset of each lane's examples in the concatenated tensor, shape ``(K, 1, 1)``.
        alike: The lanes, grouped by their number of examples.
    """

    order: I64
    per_epoch_K: I64
    measured_K: I64
    last_K: I64
    counts_SK: I64
    samples: int
    width: int
    starts_K: I64
    alike: Sequence[_EqualLanes]


@functools.lru_cache(maxsize=64)
def _shape(numbers: tuple[int, ...], batch_size: int, max_batches: int | None, epochs: int) -> _Shape:
    sizes = np.array(numbers)
    per_epoch = -(-sizes // batch_size)
    if max_batches is not None:
        per_epoch = np.minimum(per_epoch, max_batches)
    order = np.argsort(-per_epoch, kind="stable")
    sizes, per_epoch_K = sizes[order], per_epoch[order]
    last_K, measured_K = per_epoch_K * epochs, np.minimum(sizes, per_epoch_K * batch_size)
    width = min(batch_size, int(sizes.max()))
    # The last batch of an epoch is smaller, unless the epoch is cut short before it.
    batch_K, steps_S = np.minimum(width, sizes), np.arange(int(last_K[0]))[:, None]
    rest_K = measured_K - (per_epoch_K - 1) * batch_size
    counts_SK = np.where((steps_S + 1) % per_epoch_K == 0, rest_K, batch_K) * (steps_S < last_K)
    equal_lanes, lane = [], 0
    for (size, in_epoch), members in itertools.groupby(zip(sizes.tolist(), per_epoch_K.tolist(), strict=True)):
        equal_lanes.append(_EqualLanes(slice(lane, lane := lane + len(list(members))), size, in_epoch))
    return _Shape(
        order=order,
        per_epoch_K=per_epoch_K,
        measured_K=measured_K,
        last_K=last_K,
        counts_SK=np.ascontiguousarray(counts_SK),
        samples=int(counts_SK.sum()),
        width=width,
        starts_K=(np.cumsum(sizes) - sizes)[:, None, None],
        alike=equal_lanes,
    )


def _places(orders_KEN: I64, in_epoch: int, width: int) -> I64:
    """Return each site's example indices per step, ``(K, S, width)``, padded with 0."""
    lanes, epochs, size = orders_KEN.shape
    number = min(size, in_epoch * width)
    if number == in_epoch * width:
        places = orders_KEN[..., :number]
    else:
        places = np.zeros((lanes, epochs, in_epoch * width), np.int64)
        places[..., :number] = orders_KEN[..., :number]
    return places.reshape(lanes, -1, width)
