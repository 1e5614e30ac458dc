"""Finds the modules that user code imports, without running it."""

import ast
import contextlib
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from fl.projects import imports


def local_modules(root: Path, names: Iterable[str], *, skipped: Collection[str] = ()) -> dict[str, Path]:
    """Return the named modules below a directory and all that they may import from it, except ``skipped`` packages."""
    files: dict[str, Path] = {}
    waiting = list(names)
    while waiting:
        name = waiting.pop()
        if not name or name in files or name.partition(".")[0] in skipped:
            continue
        waiting.append(name.rpartition(".")[0])
        with contextlib.suppress(OSError, ValueError):  # reported if the file is ever imported
            if path := module_file(root, name):
                source = path.read_bytes()
                files[name] = path
                for imported in imports.find(source, ".".join(path.relative_to(root).parts[:-1])):
                    waiting.append(imported.name)
                    if imported.is_package:
                        waiting += _modules_in(root, imported.name)
    return dict(sorted(files.items()))


def _modules_in(root: Path, package: str) -> Iterator[str]:
    for path in root.joinpath(*package.split(".")).rglob("*.py"):
        yield ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")


def module_file(root: Path, name: str) -> Path | None:
    """Return the source file of a module or package below a directory, if there is one."""
    stem = root.joinpath(*name.split("."))
    return next((path for path in (stem / "__init__.py", Path(f"{stem}.py")) if path.is_file()), None)


def imports_of(source: bytes, path: Path) -> Iterator[str]:
    """Yield the names in a file's import statements. Journals store a digest that depends on them."""
    with contextlib.suppress(SyntaxError, ValueError):  # reported if the file is ever imported
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                package = ".".join(filter(None, (*path.parts[: -node.level], node.module)))
                yield from filter(None, (package, *(f"{package}.{alias.name}" for alias in node.names)))
