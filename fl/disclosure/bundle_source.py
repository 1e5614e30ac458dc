"""Finds an exception's class, location and missing module in source code, for ``fl.disclosure``.

A program can derive each of these from a record: it can create a class, write a module or import one by name. So an
exception only selects among the names and lines of the submitted files, which are identified by their digests.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import io
import json
import os
import re
import sys
import traceback
import zipfile
from collections.abc import Iterator
from pathlib import Path

from fl.errors import StorageError
from fl.system.files import write_atomic

MANIFEST = ".sources.json"
"""In an unpacked bundle: the SHA-256 of each Python file, by its relative path."""

_MAX_CAUSES = 20

# An exception from another process has its traceback as text: in its message (torch 2.13's ``ExceptionWrapper``), in
# its cause (``concurrent.futures``, ``multiprocessing``) or in a note (``fl.tasks.trainer.rank_processes``).
_FRAME = re.compile(r'^  File "([^"\n]+)", line ([0-9]{1,9})(?:, in .*)?\n    (.*)$', re.MULTILINE)
_CAUSE = "\nThe above exception was the direct cause of the following exception:\n"
_CONTEXT = "\nDuring handling of the above exception, another exception occurred:\n"
_NO_MODULE = re.compile(r"\nModuleNotFoundError: No module named '([\w.]+)'$")


def write_manifest(bundle: bytes, directory: Path) -> None:
    """Record which Python files of a directory came from the bundle. If that fails, errors only lack their location."""
    if (directory / MANIFEST).exists():
        return
    with contextlib.suppress(StorageError, zipfile.BadZipFile), zipfile.ZipFile(io.BytesIO(bundle)) as archive:
        names = [name for name in archive.namelist() if name.endswith(".py")]
        digests = {name: hashlib.sha256(archive.read(name)).hexdigest() for name in names}
        write_atomic(directory / MANIFEST, json.dumps(digests), sync=False)


class BundleSource:
    """The submitted Python files in a directory, read on first use. Without a directory, there are none."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory.resolve() if directory else None

    def class_name(self, err: BaseException) -> str:
        """Return the name of the exception's nearest class that the bundle or a library defines."""
        return next(cls.__name__ for cls in type(err).__mro__ if self._is_known(cls))

    def failed_module(self, err: BaseException) -> str:
        """Return the module of a failed import if the bundle's source imports it; otherwise an empty string."""
        if not isinstance(err, ImportError):
            return ""
        quoted = _NO_MODULE.search(_text_of(err))
        module = quoted[1] if quoted else err.name
        for path, content in self._files.items():
            for name in _imports(content, Path(path).parent.parts):
                if name == module:
                    return name
        return ""

    def location(self, err: BaseException) -> str:
        """Return the bundle's innermost ``file:line`` in the earliest cause that has one; otherwise an empty string."""
        for cause in reversed(causes_of(err)):
            for filename, line, quoted in _frames(cause):
                path = self._relative(filename)
                lines = self._files.get(path, b"").splitlines()
                if not 1 <= line <= len(lines):
                    continue
                if quoted is None or quoted.strip() == lines[line - 1].decode(errors="replace").strip():
                    return f"{path}:{line}"
        return ""

    @functools.cached_property
    def _files(self) -> dict[str, bytes]:
        if self._directory is None:
            return {}
        try:
            digests = dict(json.loads((self._directory / MANIFEST).read_bytes()))
        except (OSError, ValueError, TypeError):
            return {}
        files = {}
        for path, digest in digests.items():
            with contextlib.suppress(OSError):
                content = (self._directory / path).read_bytes()
                if hashlib.sha256(content).hexdigest() == digest:
                    files[path] = content
        return files

    def _relative(self, filename: str) -> str:
        """Return a file's path within the directory; empty if it is elsewhere."""
        if self._directory:
            with contextlib.suppress(OSError, ValueError):
                return Path(os.path.realpath(filename)).relative_to(self._directory).as_posix()
        return ""

    def _is_known(self, cls: type) -> bool:
        if not issubclass(cls, BaseException):
            return False  # a mixin
        namespace = getattr(sys.modules.get(cls.__module__), "__dict__", {})
        if namespace.get(cls.__name__) is cls and not self._relative(namespace.get("__file__") or os.sep):
            return True
        nodes = (node for content in self._files.values() for node in _nodes(content))
        return any(isinstance(node, ast.ClassDef) and node.name == cls.__name__ for node in nodes)

    def failed_dependency(self, err: ImportError) -> str:
        """Return the module of a failed import if it is written in the library that raised; otherwise nothing."""
        frames = [frame for frame, _ in traceback.walk_tb(err.__traceback__)]
        if not frames or self._relative(frames[-1].f_code.co_filename):
            return ""
        with contextlib.suppress(OSError, ValueError):
            if err.name in _imports(Path(frames[-1].f_code.co_filename).read_bytes(), ()):
                return str(err.name)
        return ""


def causes_of(err: BaseException) -> list[BaseException]:
    """Return an exception and those that it was raised from, the earliest last."""
    causes = [err]
    while (cause := causes[-1].__cause__) is not None and len(causes) < _MAX_CAUSES:
        causes.append(cause)
    return causes


def _text_of(err: BaseException) -> str:
    try:
        return "\n".join([str(err), *getattr(err, "__notes__", ())])
    except Exception:  # a user's __str__ may raise anything
        return ""


def _frames(err: BaseException) -> Iterator[tuple[str, int, str | None]]:
    """Yield each frame's file and line, innermost first. A frame that is only text comes with the source it quotes."""
    if isinstance(err, SyntaxError) and isinstance(err.filename, str) and isinstance(err.lineno, int):
        yield err.filename, err.lineno, None
    for stack in _text_of(err).rpartition(_CONTEXT)[2].split(_CAUSE):
        for filename, number, quoted in reversed(_FRAME.findall(stack)):
            yield filename, int(number), quoted
    for frame, line in reversed(list(traceback.walk_tb(err.__traceback__))):
        yield frame.f_code.co_filename, line or 0, None


def _nodes(content: bytes) -> Iterator[ast.AST]:
    with contextlib.suppress(SyntaxError, ValueError, RecursionError):
        yield from ast.walk(ast.parse(content))


def _imports(content: bytes, package: tuple[str, ...]) -> set[str]:
    """Return the modules that a file imports by a written name, and their parents. ``package`` is its directories."""
    modules: list[str] = []
    for node in _nodes(content):
        match node:
            case ast.Import(names=aliases):
                modules.extend(alias.name for alias in aliases)
            case ast.ImportFrom(level=0, module=str(module)):
                modules.append(module)
            case ast.ImportFrom(level=level, module=relative):
                parts = list(package[: len(package) - level + 1])
                if relative:
                    parts.append(relative)
                # Any of the directories, such as src, may be the one on sys.path.
                modules.extend(".".join(parts[start:]) for start in range(len(parts)))
            case ast.Call(
                func=ast.Name(id="import_module" | "__import__") | ast.Attribute(attr="import_module"),
                args=[ast.Constant(value=str(module)), *_],
            ):
                modules.append(module)
    return {module.rsplit(".", cut)[0] for module in modules for cut in range(module.count(".") + 1)}
