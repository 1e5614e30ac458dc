"""Finds the line of a plain loop that first changes each tensor of the model, and the values after it."""

from __future__ import annotations

import ast
import collections
import functools
import linecache
import math
import os
import sys
import types
from typing import Any, Callable, Dict, Iterable, List, Mapping, NamedTuple

from . import parts

_VISITS = 16
"""A line that has run so often without a change, and once for each tensor, is no longer followed by a look."""
_LATER_LINES = 20_000
"""After the first change, until a tensor counts as one that is not trained."""
_ADDING = ("add_", "sub_", "addcdiv_", "addcmul_", "assign_add", "assign_sub")
_OPTIMISERS = (os.path.join("torch", "optim", ""), os.path.join("src", "optimizers", ""))
"""The directories of torch's and Keras's, which have trials of their own."""

Entries = Dict[str, List[float]]


class Step(NamedTuple):
    """Some entries of a tensor after its first change, and the lines that had run."""

    lines: int
    entries: list[float]


class Watch:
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
        self._visits: collections.Counter[tuple[types.CodeType, int]] = collections.Counter()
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
        self._visits[code, line] += 1
        if self._visits[code, line] > _VISITS + len(self._earliest):
            return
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
