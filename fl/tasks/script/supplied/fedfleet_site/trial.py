"""Tries whether a loop without a library's optimiser starts from the global model.

A script that computes its model from variables of its own, such as logarithms or the labels of k-means, would ignore
the other sites. So would one with a residual that it only updates. Nothing tells such an array from a momentum, so
the script must list it in keep, or is refused as soon as the global model differs from its own. If any state could
hold the model, a site also tries the first epoch of its second round, when state and weights are no longer blank:

1. If the first step only adds to each tensor, the round just continues.
2. Otherwise a new process repeats the epoch with the same state, but from the weights that the script has built.
3. If the epoch ends alike, it never reads the model. That is harmless only if it also ended so in the first round.
4. If it reads the model, but its first step does not keep the difference, it may be a solver that converges at once.
   So it takes that step once more. If the result has the progress of the epoch in between, it comes from a copy.

A copy that ``followers`` moves is no fault. Each stage passes its results to the next process as a finding.
"""

from __future__ import annotations

import json
import math
import sys
from typing import Any, Callable, Iterable, Iterator, Mapping

from . import api
from .first_step import Entries, Step, Watch
from .memory import Memory
from .session import Order, Session

_PREFIX = "trial "
_ENTRIES = 64
"""Of each tensor, which are compared."""
_ROUNDING = 1e-4
_RETAINED_DIFFERENCE = 0.05
_RETAINED_PROGRESS = 0.5


class Trial:
    """The trial of a model that still has the values that the script has built.

    Attributes:
        past: For the state: the entries after the last round, and in the first one also after its first epoch.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        weights = session.weights
        self._tensors = {
            name: array
            for name, array in weights.arrays().items()
            if (weights.module is None or array.requires_grad) and math.prod(array.shape) and not api.is_sharded(array)
        }
        self._keys = {str(key): key for key in weights.model} if isinstance(weights.model, dict) else {}
        self._built = self._read(self._tensors)
        self._global: Entries = {}
        self.past: dict[str, Entries] | None = None

    def prepare(self, order: Order) -> None:
        """Before anything is written, put the built values of the tensors that are on trial into an order's model."""
        arrays = self._session.weights.arrays()
        for name in _finding(order) or ():
            self._global[name] = list(memoryview(order.model[name].data).cast("f")[:: _stride(arrays[name])])
            order.model[name] = _copied(arrays[name])

    def epochs(self, order: Order, epochs: range, memory: Memory, followed: Callable[[], set[str]]) -> Iterator[int]:
        """Yield a round's epochs. ``followed`` returns the tensors that have a copy which follows them."""
        settings = order.header["settings"]
        past = self.past or {}
        finding = _finding(order)
        if memory.carried.unlisted_arrays and finding is None and self._has_other_weights(past.get("round", {})):
            raise api.UsageError("unlisted", memory.carried.unlisted_arrays[0])
        is_first = self.past is None and order.header["stores_state"] and settings["rounds"] > 1
        names = list(self._tensors) if self.past is None and not is_first and settings["round"] <= 2 else []
        if "epoch" in past:
            sizes = {name: math.prod(array.shape) for name, array in self._tensors.items()}
            names = [name for name in sizes if memory.carried.has_arrays or sizes[name] <= memory.carried.floats]
        if finding:
            yield from self._repeat(order, epochs[0], finding, followed)
        yield from self._observe(epochs[0], names) if names and finding is None else epochs[:1]
        self.past = {"epoch": self._read(self._tensors)} if is_first else {}
        yield from epochs[1:]
        if not (memory.steps.optimisers() or api.is_keras(self._session.weights.model)):
            self.past["round"] = self._read(self._tensors)

    def _has_other_weights(self, trained: Entries) -> bool:
        """Whether the global model is not what this site has trained, beyond the rounding of float32."""
        for name, entries in self._read(trained).items():
            tolerance = _ROUNDING * max(map(abs, (*entries, *self._built[name])))
            if any(abs(own - other) > tolerance for own, other in zip(trained[name], entries)):
                return True
        return False

    def _observe(self, epoch: int, names: list[str]) -> Iterator[int]:
        steps: dict[str, Step] = {}
        watch = Watch(self._read, dict.fromkeys(names, 0), steps.update)
        yield epoch
        watch.end()
        if steps:
            self._pass_on({name: (*steps[name], end) for name, end in self._read(steps).items()})

    def _pass_on(self, finding: Mapping[str, Any]) -> None:
        self._session.start_again([_PREFIX + json.dumps(finding)])

    def _repeat(
        self, order: Order, epoch: int, finding: Mapping[str, Any], followed: Callable[[], set[str]]
    ) -> Iterator[int]:
        weights = self._session.weights
        blocks = {name: _copied(array) for name, array in weights.arrays().items()}
        past = {"epoch": {}, "round": self._built, **(self.past or {})}
        steps: dict[str, Step] = {}
        retained: dict[str, float] = {}

        def compare_steps(taken: Mapping[str, Step]) -> None:
            steps.update(taken)
            for name, (_, first, _) in finding.items():
                is_reset = name not in taken or first == self._built[name]  # which changes nothing here
                entries = first if is_reset else taken[name].entries
                share = _share(entries, first, self._built[name], self._global[name])
                if share < _RETAINED_DIFFERENCE:
                    retained[name] = share
            if not retained:
                self._pass_on({})

        def conclude(stale: list[str]) -> None:
            if stale and len(finding) == 1:
                raise api.UsageError("model_copy", stale[0])
            worst = sorted(stale, key=retained.__getitem__)[:1]  # alone, because the other tensors move it too
            self._pass_on({name: finding[name] for name in worst})

        def compare_progress(taken: Mapping[str, Step]) -> None:
            shares = {n: _share(it.entries, steps[n].entries, ends[n], past["round"][n]) for n, it in taken.items()}
            conclude([name for name, share in shares.items() if share > _RETAINED_PROGRESS])

        watch = Watch(self._read, {name: lines for name, (lines, _, _) in finding.items()}, compare_steps)
        yield epoch
        watch.end()
        ends = self._read(retained.keys() - followed())
        is_unread = all(end == finding[name][2] for name, end in self._read(finding).items())
        if is_unread:
            ignored = [name for name, end in ends.items() if end != past["epoch"].get(name)]
            if ignored and order.header["settings"]["rounds"] > 1:
                raise api.UsageError("model_copy", ignored[0])
        weights.write(blocks)
        self._session.seed(order)
        watch = Watch(self._read, {name: finding[name][0] for name in ends.keys() & steps.keys()}, compare_progress)
        yield epoch
        watch.end()

    def _read(self, names: Iterable[str]) -> Entries:
        model = self._session.weights.model
        return {name: _entries(model[self._keys[name]] if self._keys else self._tensors[name]) for name in names}


def _finding(order: Order) -> dict[str, Any] | None:
    """Return for each tensor on trial the lines before its first step, and its entries after that and the epoch."""
    findings = [text for text in order.header.get("findings", ()) if text.startswith(_PREFIX)]
    return json.loads(findings[-1][len(_PREFIX) :]) if findings else None


def _copied(array: Any) -> api.Block:
    block = api.block_of(array, as_float32=True)
    return block._replace(data=bytearray(block.data))


def _stride(array: Any) -> int:
    return int(1 + math.prod(array.shape) // _ENTRIES) | 1


def _entries(array: Any) -> list[float]:
    stride = _stride(array)
    if api.is_tensor(array):
        return list(array.detach().reshape(-1)[::stride].tolist())
    values = array.numpy() if hasattr(array, "assign") else array
    return list(map(float, sys.modules["numpy"].asarray(values).flat[::stride]))


def _share(one: list[float], other: list[float], cause: list[float], other_cause: list[float]) -> float:
    """Return how much of the difference between two causes is in that between their effects."""
    causes = [a - b for a, b in zip(cause, other_cause)]
    norm = sum(value * value for value in causes)
    return sum((a - b) * value for a, b, value in zip(one, other, causes)) / norm if norm else math.nan
