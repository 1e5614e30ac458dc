"""Finds the variables through which one epoch of a plain loop can pass a value to a later one.

A variable counts if the loop may read it before assigning it. That is decided from the bytecode, so that a batch or its
outputs, which each step assigns again, are neither watched nor stored.
"""

from __future__ import annotations

import ctypes
import dis
import inspect
import sys
import types
from typing import Any, Iterator, Mapping

from . import parts

_SCOPES = ("FAST", "DEREF", "NAME", "GLOBAL", "CLOSURE")
_ENDS = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE")
_JUMPS = ("JUMP_ABSOLUTE", "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT")


class Table:
    """Some variables of a function that is running, or of its module."""

    def __init__(self, frame: types.FrameType, names: list[str]) -> None:
        self._frame = frame
        self._names = names
        code = frame.f_code
        self._local_names = {*code.co_varnames, *code.co_cellvars, *code.co_freevars}

    def read(self) -> dict[str, Any]:
        """Return those that have a value."""
        own = self._frame.f_locals
        tables = ((name, own if name in self._local_names else self._frame.f_globals) for name in self._names)
        return {name: table[name] for name, table in tables if name in table}

    def update(self, values: Mapping[str, Any]) -> None:
        """Assign some."""
        own = self._frame.f_locals
        for name, value in values.items():
            (own if name in self._local_names else self._frame.f_globals)[name] = value
        if sys.version_info < (3, 13):  # where f_locals is a copy
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), ctypes.c_int(0))

    def pop(self, *_: object) -> None:
        """Leave a variable, because Python cannot unbind one from outside."""


def carried(frame: types.FrameType | None) -> Iterator[Table]:
    """Yield those of the project's function that is asking for an epoch, and of its generators in between."""
    while frame:
        if parts.is_own(frame.f_code):
            yield Table(frame, sorted(_read_first(frame.f_code, frame.f_lasti)))
            if not frame.f_code.co_flags & inspect.CO_GENERATOR:
                return
        frame = frame.f_back


def _read_first(code: types.CodeType, offset: int) -> set[str]:
    """Return the names that some path from an instruction reads before it assigns them."""
    instructions = list(dis.get_instructions(code))
    indices = {instruction.offset: index for index, instruction in enumerate(instructions)}
    handlers = getattr(dis.Bytecode(code), "exception_entries", ())  # up to Python 3.10, they are jumps
    start = max(index for at, index in indices.items() if at <= offset)
    read: set[str] = set()
    assigned_at: dict[int, frozenset[str]] = {}
    waiting: list[tuple[int, frozenset[str]]] = [(start + 1, frozenset())]
    while waiting:
        index, assigned = waiting.pop()
        if index == start or (index in assigned_at and assigned_at[index] <= assigned):
            continue
        assigned = assigned_at[index] = assigned & assigned_at.get(index, assigned)
        instruction = instructions[index]
        waiting += [(indices[it.target], assigned) for it in handlers if it.start <= instruction.offset < it.end]
        for is_store, name in _accesses(instruction):
            if is_store:
                assigned |= {name}
            elif name not in assigned:
                read.add(name)
        if instruction.opcode in dis.hasjrel or instruction.opcode in dis.hasjabs:
            waiting.append((indices[instruction.argval], assigned))
        if instruction.opname not in (*_ENDS, *_JUMPS) and index + 1 < len(instructions):
            waiting.append((index + 1, assigned))
    return read


def _accesses(instruction: dis.Instruction) -> list[tuple[bool, str]]:
    """Return each variable of an instruction, and whether it is assigned. Python 3.13 joins two in one instruction."""
    if isinstance(instruction.argval, types.CodeType):
        return [(False, name) for name in parts.names_in(instruction.argval, ("LOAD_GLOBAL",))]
    words = instruction.opname.split("_")
    if not any(scope in words for scope in _SCOPES) or "CLEAR" in words:  # which only saves it for a comprehension
        return []
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    verbs = [word for word in words if word in ("LOAD", "STORE")]
    return [(verb == "STORE", name) for verb, name in zip(verbs, names)]
