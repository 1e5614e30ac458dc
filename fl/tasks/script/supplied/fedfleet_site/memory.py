"""A script's state between two rounds: all that training has changed, apart from the shared weights.

Each rank has a part ``own``. The part ``common`` has the optimisers of a model that each rank holds whole, and only
rank 0 sends it. A part consists of the blocks of ``storing``, and ``own`` also has ``progress``, as JSON.

The changes of unlisted objects come last, because they may be records, such as an array that the loop has shuffled. If
the site's files have changed, ``records`` decides about them.
"""

from __future__ import annotations

import json
from typing import Any, Container, Iterable, Mapping

from . import api, optimisers, parts, position, records, resources, storing
from .connection import Outgoing
from .contents import Contents
from .objects import Objects

FORMAT = 3
_COMMON = "optimiser"
"""Starts the names of the roots in the part ``common``."""


def below(prefix: str, blocks: dict[str, api.Block]) -> dict[str, api.Block]:
    """Remove the blocks whose names start with ``prefix/``, and return them without that part."""
    names = [name for name in blocks if name.startswith(f"{prefix}/")]
    return {name[len(prefix) + 1 :]: blocks.pop(name) for name in names}


def progress_of(state: Mapping[str, api.Block]) -> dict[str, Any]:
    """Return the numbers that were stored with a rank's state."""
    progress: dict[str, Any] = json.loads(state["own/progress"].data)
    if progress["format"] != FORMAT:
        raise api.UsageError("changed")
    return progress


class Memory:
    """The objects that carry values between rounds, compared with how they were before any training.

    Args:
        weights: The model, which is always a root.
        steppers: The optimisers and schedulers.
        roots: Further ones, as for ``Objects``, which explains the other arguments too.
    """

    def __init__(
        self,
        weights: api.Weights,
        steppers: list[Any],
        roots: Mapping[str, Any],
        *,
        opaque: Mapping[str, Any],
        keep_names: Iterable[str] = (),
        rewinds: bool = False,
    ) -> None:
        self._weights = weights
        self._keep_names = list(keep_names)
        self._rewinds = rewinds
        self._unlisted: Mapping[str, Any] = {}
        self._records: records.Records | None = None
        self._opened: list[str] = []
        self.copies: dict[int, Any] = {}
        """The model, the arrays that follow it, and those that the loop has dropped, by ``id``."""
        self.carried = records.Carried([], False, 0)
        """As of the last state that was dumped or loaded."""
        self.steps = optimisers.Steps(weights)
        self.find(steppers, roots, opaque)
        self._untrained = self.objects

    def find(self, steppers: list[Any], roots: Mapping[str, Any], opaque: Mapping[str, Any]) -> None:
        """Find the objects again, after a library has built its own. Each process must do so at the same point."""
        self.steppers = steppers
        self._roots = roots
        self._opaque = opaque
        named = {f"{_COMMON if self._is_common(it) else 'stepper'} {index}": it for index, it in enumerate(steppers)}
        self.objects = objects_of(
            self._weights, {**named, **roots}, opaque, keep_names=self._keep_names, rewinds=self._rewinds
        )

    def add_unlisted(self, roots: Mapping[str, Any]) -> None:
        """Add roots that may reach records."""
        self._unlisted = roots
        self.objects.add_unlisted(roots, position.streamed())
        self._records = records.Records(self.objects)

    def open(self, paths: Iterable[str]) -> None:
        """Watch each item of some bulks, from now on and in each process that continues this state."""
        for path in paths:
            if path not in self._opened:
                self._opened.append(path)
                self.objects.open(path)
                if self._records:
                    self._records.note()

    def _is_common(self, stepper: Any) -> bool:
        if not parts.is_optimiser(stepper) or hasattr(stepper, "process_group"):
            return False
        shared = {id(array) for array in self._weights.arrays().values() if not api.is_sharded(array)}
        return all(id(tensor) in shared or not tensor.requires_grad for tensor in optimisers.tensors_of(stepper))

    def stored_objects(self, further: Any) -> Container[int]:
        """Return the objects that the state would contain now with some ``further`` ones, by ``id``."""
        return self.present(further=further).paths

    def present(self, **further: Any) -> Objects:
        """Return the objects that the roots, and some further ones, reach now."""
        objects = objects_of(
            self._weights,
            {"steppers": tuple(self.steppers), **self._roots, **further},
            self._opaque,
            keep_names=self._keep_names,
            compares=False,
        )
        objects.add_unlisted(self._unlisted, position.streamed())
        return objects

    def begin(self) -> None:
        """Note the start of a round."""
        self.steps.begin(self.steppers)
        self._iterators = [(iterator, position.progress_of(iterator)) for iterator in self.objects.iterators]

    def has_lost_position(self) -> bool:
        """Whether the round has advanced an iterator that a new process would start again."""
        return any(position.progress_of(iterator) != progress for iterator, progress in self._iterators)

    def dump(self, progress: Mapping[str, Any], extra: Any, *, data: str | None) -> dict[str, Outgoing]:
        """Return this rank's blocks. ``data`` identifies the version of the site's files, unless they are too many."""
        changes = self.objects.changes(self._untrained)
        for key in self.steps.spent() & self.objects.paths.keys():
            changes.get(self.objects.paths[key], {}).pop("gradient", None)  # type: ignore[attr-defined]
        common = {path: changes.pop(path) for path in list(changes) if path.startswith(_COMMON)}
        if self._records:
            self.carried = self._records.carried(changes, self.copies)
        rank, size = resources.rank_and_size()
        unlisted = {path: changes.pop(path) for path in list(changes) if path in self.objects.unlisted}
        paths = {**self.objects.paths, **{id(array): name for name, array in _arrays_of(self._weights).items()}}
        for path, change in unlisted.items():
            if path in self.objects.instances and "values" in change:  # a variable is known to be read again
                change["values"].update({name: storing.storable(it, paths) for name, it in change["values"].items()})
        listed = changes, extra, data, self._records.terms(unlisted, self.copies) if self._records else {}, self.carried
        stored = {"own": storing.dump([listed, unlisted], paths)}
        text = json.dumps({**progress, "format": FORMAT, "ranks": size, "opened": self._opened})
        stored["own"]["progress"] = storing.bytes_block(text.encode())
        if rank == 0:
            stored["common"] = storing.dump([common], paths)
        return {f"{part}/{name}": block for part, blocks in stored.items() for name, block in blocks.items()}

    def load(self, state: dict[str, api.Block], *, is_within_pass: bool, data: str | None) -> Any:
        """Apply the blocks of ``dump`` to untrained objects, and return its ``extra``."""
        is_resized = progress_of(state)["ranks"] != resources.rank_and_size()[1]
        if is_resized and (is_within_pass or any(map(api.is_sharded, self._weights.arrays().values()))):
            raise api.UsageError("resized")
        self.open(progress_of(state)["opened"])
        device = resources.torch_device(self._weights)
        values = {**self.objects.values, **_arrays_of(self._weights)}
        common = storing.loader(below("common", state), values, device)()
        load_own = storing.loader(below("own", state), values, device)
        changes, extra, earlier_data, terms, self.carried = load_own()
        Contents.has_other_files = data != earlier_data
        unlisted = load_own()
        if self._records and (data is None or data != earlier_data):
            unlisted = self._records.continued(unlisted, terms, have_changed=data != earlier_data)
        self.objects.apply({**changes, **unlisted, **common})
        return extra


def _arrays_of(weights: api.Weights) -> dict[str, Any]:
    """Return the arrays of a model that is a dictionary. The loop may have replaced them, and refer to the new ones."""
    return {f"array {name}": it for name, it in weights.model.items()} if isinstance(weights.model, dict) else {}


def objects_of(weights: api.Weights, roots: Mapping[str, Any], opaque: Mapping[str, Any], **options: Any) -> Objects:
    """Return the objects of a model, of the script's streams, and of some further roots."""
    model = weights.model
    if isinstance(model, dict):
        own = _arrays_of(weights)
        opaque = {"model": model, **opaque}
    elif weights.module is None:
        own = {f"layer {index}": layer for index, layer in enumerate(model._flatten_layers())}
        own.update({f"weight {name}": variable for name, variable in weights.entries().items()})
    else:
        own = {"model": weights.module}
    streams = {f"stream {index}": stream for index, stream in enumerate(position.streams)}
    return Objects({**own, **streams, **roots}, shared=weights.arrays().values(), opaque=opaque, **options)
