"""Finds the imports that a parent process can carry out for a script, without changing what the script does.

They are the script's first statements, up to one that could prepare an import, for example with an environment variable
or a seed. The search follows the project's own modules, which the parent never imports.
"""

from __future__ import annotations

import ast
import dataclasses
import re
import sys
from pathlib import Path

from fl.projects.manifest import SOURCE_DIRECTORY

LIBRARIES = frozenset(
    {
        *("numpy", "scipy", "pandas", "sklearn", "joblib", "matplotlib", "PIL", "tqdm", "yaml", "safetensors"),
        *("torch", "torchvision", "torchmetrics", "lightning", "pytorch_lightning", "transformers"),
    }
)
"""Their import does not depend on the site's arguments or directory. That of any other library may."""

_OPTIMISER_IMPORT = "torch._dynamo"
"""torch imports it for the first optimiser, which takes as long as the import of torch itself."""
_BUILDS_OPTIMISER = re.compile(r"\boptim\b|\bTrainer\b")
_MAY_SET_VARIABLE = re.compile(r"putenv|dotenv|\benvironb?\b(?!\.get\(|\[[^]]*\](?!\s*\+?=[^=]))")
_PLAIN_DECORATORS = ("staticmethod", "classmethod", "property", "dataclass", "no_grad", "inference_mode")


@dataclasses.dataclass(frozen=True, slots=True)
class SharedImports:
    """What the parent imports."""

    statements: tuple[str, ...]
    """In the script's order."""
    late_modules: tuple[str, ...]
    """Modules that a library of those statements would import at first use."""


def find(directory: Path, script: str) -> SharedImports | None:
    """Return the imports for a script of the project in ``directory``; ``None`` if they include no library."""
    path = directory / script
    search = _Search([path.parent, directory, directory / SOURCE_DIRECTORY])
    search.follow(path)
    if not search.has_library:
        return None
    source = "\n".join(file.read_text(errors="replace") for file in directory.rglob("*.py") if file.is_file())
    imports_early = _BUILDS_OPTIMISER.search(source) and not _MAY_SET_VARIABLE.search(source)
    return SharedImports(tuple(search.statements), (_OPTIMISER_IMPORT,) if imports_early else ())


class _Search:
    """Each method returns whether the search may continue after what it was given."""

    def __init__(self, roots: list[Path]) -> None:
        self.statements: list[str] = []
        self.has_library = False
        self._roots = roots
        self._seen: set[Path] = set()

    def follow(self, file: Path) -> bool:
        if file in self._seen:
            return True
        is_script = not self._seen
        self._seen.add(file)
        try:
            body = ast.parse(file.read_bytes()).body
        except (OSError, SyntaxError, ValueError):  # the script's own process reports it
            return False
        return all(self._statement(node, file) for node in body if is_script or not _is_main_block(node))

    def _statement(self, node: ast.stmt, file: Path) -> bool:
        if isinstance(node, ast.Import):
            return all(self._import(alias.name, [], f"import {alias.name}") for alias in node.names)
        if not isinstance(node, ast.ImportFrom):
            return _only_defines(node)
        names = [alias.name for alias in node.names]
        if node.level:
            package = file.parents[min(node.level, len(file.parents)) - 1]
            return self._own(package, node.module or "", names)
        return self._import(node.module or "", names, ast.unparse(node))

    def _import(self, module: str, names: list[str], statement: str) -> bool:
        top = module.partition(".")[0]
        if top in ("__future__", "fedfleet_script"):
            return True
        for root in self._roots:
            if (root / top / "__init__.py").is_file() or (root / f"{top}.py").is_file():
                return self._own(root, module, names)
        if top not in LIBRARIES and top not in sys.stdlib_module_names:
            return False
        self.statements.append(statement)
        self.has_library |= top in LIBRARIES
        return True

    def _own(self, parent: Path, module: str, names: list[str]) -> bool:
        """Follow a module of the project, the packages above it, and those of ``names`` that are its submodules."""
        for part in filter(None, module.split(".")):
            parent /= part
            file = _file_of(parent)
            if not (self.follow(file) if file else parent.is_dir()):
                return False
        if "*" in names and parent.is_dir():  # ``__all__`` may name submodules
            return False
        files = (_file_of(parent / name) for name in names)
        return all(self.follow(file) for file in files if file)


def _file_of(module: Path) -> Path | None:
    return next((file for file in (module / "__init__.py", module.with_suffix(".py")) if file.is_file()), None)


def _is_main_block(node: ast.stmt) -> bool:
    return isinstance(node, ast.If) and not node.orelse and ast.unparse(node.test) == "__name__ == '__main__'"


def _only_defines(node: ast.AST) -> bool:
    """Return whether a statement only binds names: it calls nothing, and changes no item or attribute."""
    if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
        decorators = (ast.unparse(decorator).removesuffix("()").rpartition(".")[2] for decorator in node.decorator_list)
        parts = [node.args] if isinstance(node, ast.FunctionDef) else [*node.bases, *node.keywords, *node.body]
        return all(name in _PLAIN_DECORATORS for name in decorators) and all(map(_only_defines, parts))
    if isinstance(node, ast.stmt) and not isinstance(node, (ast.Assign, ast.AnnAssign, ast.Expr, ast.Pass)):
        return False
    return not any(isinstance(part, ast.Call) or _changes_object(part) for part in ast.walk(node))


def _changes_object(node: ast.AST) -> bool:
    return isinstance(node, (ast.Attribute, ast.Subscript)) and isinstance(node.ctx, ast.Store)
