"""Loads a batch under a seed of its own, so that it is the same in any worker and in the training process."""

from __future__ import annotations

import dataclasses
import functools
import traceback
from collections.abc import Callable
from typing import Any

from fl import seeding
from fl.data import data_warnings
from fl.tasks.data import batches
from fl.tasks.data.loading.worker_settings import DecodedCache, set_worker_info
from fl.tasks.trainer.workers import hazards, transport
from fl.tasks.trainer.workers.hazards import Obstacle, WorkerError
from fl.tasks.user_code import generator_states, seeds


@dataclasses.dataclass(frozen=True, slots=True)
class BatchRequest:
    """The indices and the seed of one batch."""

    rows: list[int]
    seed: int
    with_examples: bool = False
    """Whether to return the examples too, from which a collate function forms micro-batches."""


@dataclasses.dataclass(frozen=True, slots=True)
class BatchReply:
    """A worker's batch, and the side effects that belong in the training process."""

    batch: tuple[Any, Any]
    examples: list[Any] | None
    warnings: list[data_warnings.DataWarning]
    decoded: dict[int, Any]


def cache_of(dataset: Any) -> DecodedCache | None:
    """Return the cache of a built-in dataset, or of a subset of one."""
    from torch.utils.data import Subset

    while type(dataset) is Subset:
        dataset = dataset.dataset
    cache = getattr(dataset, "__dict__", {}).get("_cache")
    return cache if isinstance(cache, DecodedCache) else None


class Reader:
    """A dataset with its collate function and all the generators that they may draw from."""

    def __init__(self, dataset: Any, collate: Callable[[list[Any]], Any] | None) -> None:
        self.dataset = dataset
        self.collate = collate
        self.objects = list(seeds.reachable([dataset, collate]))
        self._own = list(seeds.find_generators([dataset, collate]))
        numbers: dict[Any, int] = {}  # generators with equal states stay equal, as for an image and its mask
        self._groups = [
            numbers.setdefault(generator_states.comparable(generator), len(numbers)) for generator in self._own
        ]

    def seed(self, seed: int) -> None:
        """Seed all generators."""
        for library, generator in seeds.global_generators().items():
            seeds.seed_generator(generator, seeding.derive(seed, library))
        for generator, group in zip(self._own, self._groups, strict=True):
            seeds.seed_generator(generator, seeding.derive(seed, group))

    def examples(self, request: BatchRequest) -> Any:
        """Seed the generators, and fetch examples as a ``DataLoader`` does."""
        self.seed(request.seed)
        if fetch_all := getattr(self.dataset, "__getitems__", None):
            return fetch_all(request.rows)
        return [self.dataset[row] for row in request.rows]

    def load_here(self, request: BatchRequest) -> Any:
        """Load a batch in the training process, without changing the random numbers of the model."""
        with seeds.unchanged(), seeds.restored(self._own):
            return batches.collate_examples(self.examples(request), self.collate)


class WorkerReader:
    """The reader in a worker. ``info`` has the fields of torch's ``WorkerInfo``, or none to leave it unset."""

    def __init__(self, reader: Reader, initialise: Callable[[int], None] | None, info: dict[str, Any]) -> None:
        inherited_databases = hazards.databases(reader.objects)
        self._warnings: list[data_warnings.DataWarning] = []
        data_warnings.active_collectors.set((self._warnings,))
        if initialise and info:
            set_worker_info(**info | {"seed": seeds.reported(info["seed"])})
            reader.seed(info["seed"])
            seeds.seed_generator(seeds.global_generators()["torch"], info["seed"])  # for torch.initial_seed()
            initialise(info["id"])
            reader = Reader(reader.dataset, reader.collate)  # it may have replaced generators and connections
        if inherited_databases & hazards.databases(reader.objects):
            raise WorkerError(Obstacle.DATABASE)
        self._reader = reader
        self._info = info
        self._watch = hazards.StateWatch(reader.objects)

    def answer(self, request: BatchRequest) -> list[memoryview]:
        """Return the encoded ``BatchReply``."""
        cache = cache_of(self._reader.dataset)
        num_cached = len(cache or ())
        batch = self._load(request)
        self._watch.check(functools.partial(self._load, request))
        decoded = dict(cache.popitem() for _ in range(len(cache) - num_cached)) if cache else {}
        examples = batch.examples if request.with_examples else None
        try:
            return transport.encode(BatchReply(tuple(batch), examples, self._warnings, decoded))
        except Exception as err:  # pickle calls the code of the batch's classes
            raise WorkerError(Obstacle.UNSENDABLE, traceback.format_exc()) from err
        finally:
            self._warnings.clear()

    def _load(self, request: BatchRequest) -> Any:
        if self._info:
            set_worker_info(**self._info | {"seed": seeds.reported(request.seed)})
        examples = self._reader.examples(request)
        set_worker_info()  # torch would collate into /dev/shm
        return batches.collate_examples(examples, self._reader.collate)
