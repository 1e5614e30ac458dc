"""Tries whether a loop without a library's optimiser takes its first step from the global model.

A script that computes its model from variables of its own, such as logarithms or a list of floats, would ignore the
other sites. No comparison finds every such form, so round 1 watches the line that first changes each tensor:

1. If that line adds to the tensor, the round just goes on.
2. Otherwise a new process takes the same step from slightly shifted weights. The result must be shifted too.
3. If it is not, the script may solve its problem outright, as k-means does. So it takes that step once more after a
   whole epoch. If the result now has that epoch's progress, it comes from a copy.

A copy that ``followers`` moves is no fault. Each stage passes its result to the next process as a finding.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import json
import linecache
import math
import os
import sys
import types
from typing import Any, Callable, Dict, Iterable, Iterator, List, Mapping, NamedTuple

from . import api, parts
from .session import Order, Session

_PREFIX = "first step "
_ENTRIES = 64
"""Of each tensor, which are watched and shifted."""
_LATER_LINES = 20_000
"""After the first change, until a tensor counts as one that is not trained."""
_RETAINED_SHIFT = 0.05
_RETAINED_PROGRESS = 0.1
_ADDING = ("add_", "sub_", "addcdiv_", "addcmul_", "assign_add", "assign_sub")
_OPTIMISERS = (os.path.join("torch", "optim", ""), os.path.join("src", "optimizers", ""))
"""The directories of torch's and Keras's, which have trials of their own."""

Entries = Dict[str, List[float]]


class Step(NamedTuple):
    """A tensor's entries after its first change, and the lines that had run."""

    lines: int
    entries: list[float]


class Trial:
    """The trial of a model that still has the values that the script has built."""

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

    def first_epoch(self, order: Order, epoch: int, followed: Callable[[], set[str]]) -> Iterator[int]:
        """Yield a round's first epoch. ``followed`` returns the tensors that have a copy which follows them."""
        findings = [text for text in order.header["findings"] if text.startswith(_PREFIX)]
        if not findings:
            with self._watching(dict.fromkeys(self._tensors, 0), self._pass_on_any):
                yield epoch
            return
        steps = {name: Step(*step) for name, step in json.loads(findings[-1][len(_PREFIX) :]).items()}
        if steps:
            yield from self._try_shifted(order, epoch, steps, followed)
        yield epoch

    def _pass_on_any(self, steps: Mapping[str, Step]) -> None:
        if steps:
            self._pass_on(steps)

    def _pass_on(self, steps: Mapping[str, Step]) -> None:
        self._session.start_again([_PREFIX + json.dumps(steps)])

    def _try_shifted(
        self, order: Order, epoch: int, steps: Mapping[str, Step], followed: Callable[[], set[str]]
    ) -> Iterator[int]:
        start = self._read(steps)
        blocks = self._shifted(start, steps)
        self._write(blocks)
        shifted = self._read(steps)
        lines = {name: step.lines for name, step in steps.items()}
        lost: dict[str, tuple[float, Step]] = {}

        def compare_shifts(taken: Mapping[str, Step]) -> None:
            for name, step in taken.items():
                retained = _share(step.entries, steps[name].entries, shifted[name], start[name])
                if retained < _RETAINED_SHIFT:
                    lost[name] = retained, step
            if not lost:
                self._pass_on({})

        def compare_progress(taken: Mapping[str, Step]) -> None:
            stale = [
                name
                for name, step in taken.items()
                if _share(step.entries, lost[name][1].entries, trained[name], self._built[name]) > _RETAINED_PROGRESS
            ]
            if stale and len(steps) == 1:
                raise api.UsageError("model_copy", stale[0])
            worst = sorted(stale, key=lambda name: lost[name][0])[:1]  # alone, because the others' shifts move it too
            self._pass_on({name: steps[name] for name in worst})

        with self._watching(lines, compare_shifts):
            yield epoch
        trained = self._read(lost)
        unfollowed = lost.keys() - followed()
        self._write(blocks)
        self._session.seed(order)
        with self._watching({name: lines[name] for name in unfollowed}, compare_progress):
            yield epoch

    def _shifted(self, start: Entries, steps: Mapping[str, Step]) -> dict[str, api.Block]:
        """Return the model with shifts of alternating sign that exceed the step, which may depend on a mere sign."""
        blocks = {name: api.block_of(it, as_float32=True) for name, it in self._session.weights.arrays().items()}
        blocks = {name: block._replace(data=bytearray(block.data)) for name, block in blocks.items()}
        for name, step in steps.items():
            moves = [abs(after - before) for after, before in zip(step.entries, start[name])]
            shift = max(4 * sum(moves), 0.02 * sum(map(abs, start[name]))) / len(moves)
            entries = memoryview(blocks[name].data).cast("f")
            for number, index in enumerate(range(0, len(entries), _stride(len(entries)))):
                entries[index] += shift * (-1) ** number  # type: ignore[call-overload]
        return blocks

    def _write(self, blocks: Mapping[str, api.Block]) -> None:
        self._session.weights.write(dict(blocks))

    def _read(self, names: Iterable[str]) -> Entries:
        model = self._session.weights.model
        return {name: _entries(model[self._keys[name]] if self._keys else self._tensors[name]) for name in names}

    @contextlib.contextmanager
    def _watching(self, earliest: Mapping[str, int], conclude: Callable[[Mapping[str, Step]], None]) -> Iterator[None]:
        watch = _Watch(self._read, earliest, conclude)
        yield
        watch.end()


class _Watch:
    """Follows the loop's lines, and those of the project's functions that it calls directly.

    Args:
        read: Returns some tensors' entries.
        earliest: For each tensor, the lines before which a change does not count. With 0, an addition is left out.
        conclude: Gets the steps, once.
    """

    def __init__(
        self,
        read: Callable[[Iterable[str]], Entries],
        earliest: Mapping[str, int],
        conclude: Callable[[Mapping[str, Step]], None],
    ) -> None:
        self._read = read
        self._earliest = earliest
        self._conclude: Callable[[Mapping[str, Step]], None] | None = conclude
        self._waiting = read(earliest)
        self._steps: dict[str, Step] = {}
        self._lines = 0
        self._last_line = math.inf
        self._other_tracer = sys.gettrace()
        sys.settrace(self._on_call)
        frame: types.FrameType | None = sys._getframe()
        while frame:
            if parts.is_own(frame.f_code):
                frame.f_trace = self._tracer(frame)
            frame = frame.f_back

    def end(self) -> None:
        """Stop watching."""
        conclude, self._conclude = self._conclude, None
        if conclude:
            sys.settrace(self._other_tracer)
            conclude(self._steps)

    def _on_call(self, frame: types.FrameType, *_: object) -> Any:
        if not any(self._earliest.values()) and any(name in frame.f_code.co_filename for name in _OPTIMISERS):
            self.end()
        is_direct = parts.is_own(frame.f_code) and frame.f_back and frame.f_back.f_trace
        return self._tracer(frame) if is_direct and self._conclude else None

    def _tracer(self, frame: types.FrameType) -> Any:
        line = frame.f_lineno

        def trace(frame: types.FrameType, *_: object) -> Any:
            nonlocal line
            if self._conclude:
                self._after(frame.f_code, line)
            line = frame.f_lineno
            return trace

        return trace

    def _after(self, code: types.CodeType, line: int) -> None:
        self._lines += 1
        for name, entries in self._read(list(self._waiting)).items():
            if self._lines >= self._earliest[name] and entries != self._waiting[name]:
                del self._waiting[name]
                self._last_line = min(self._last_line, self._lines + _LATER_LINES)
                is_addition = not self._earliest[name] and _only_adds(code.co_filename, line)
                if not is_addition and all(map(math.isfinite, entries)):
                    self._steps[name] = Step(self._lines, entries)
        if not self._waiting or self._lines > self._last_line:
            self.end()


@functools.lru_cache(maxsize=None)
def _only_adds(file: str, line: int) -> bool:
    """Whether a line has one statement, such as ``w -= step``, ``w = w - step`` or ``w.sub_(step)``."""
    statements = [
        node
        for node in ast.walk(ast.parse("".join(linecache.getlines(file))))
        if isinstance(node, (ast.Assign, ast.AugAssign, ast.Expr)) and node.lineno <= line <= (node.end_lineno or 0)
    ]
    statement = statements[0] if len(statements) == 1 else None
    if isinstance(statement, ast.AugAssign):
        return isinstance(statement.op, (ast.Add, ast.Sub))
    if isinstance(statement, ast.Assign):
        term = statement.value
        while isinstance(term, ast.BinOp) and isinstance(term.op, (ast.Add, ast.Sub)):
            term = term.left
        return term is not statement.value and ast.dump(term) == ast.dump(statement.targets[0]).replace("Store", "Load")
    call = getattr(statement, "value", None)
    return isinstance(call, ast.Call) and getattr(call.func, "attr", "") in _ADDING


def _stride(size: int) -> int:
    return (1 + size // _ENTRIES) | 1


def _entries(array: Any) -> list[float]:
    stride = _stride(math.prod(array.shape))
    if api.is_tensor(array):
        return list(array.detach().reshape(-1)[::stride].tolist())
    values = array.numpy() if hasattr(array, "assign") else array
    return list(map(float, sys.modules["numpy"].asarray(values).flat[::stride]))


def _share(one: list[float], other: list[float], cause: list[float], other_cause: list[float]) -> float:
    """Return how much of the difference between two causes is in that between their effects."""
    causes = [a - b for a, b in zip(cause, other_cause)]
    norm = sum(value * value for value in causes)
    return sum((a - b) * value for a, b, value in zip(one, other, causes)) / norm if norm else math.nan
