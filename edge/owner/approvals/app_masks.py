"""Finds out from a Flower app's source whether its replies are masked, without running any of it.

The result decides whether the app waits for the owner, and what its review says. It follows the declaration of the
ClientApp, and is no proof: code that the owner trusts can bypass its own mods. Whatever cannot be followed is unmasked.
"""

from __future__ import annotations

import ast
import contextlib
import enum
import functools
from collections.abc import Iterator, Mapping

from fl.errors import ConfigError
from fl.flower import signing

MAX_SOURCE_BYTES = 1 << 20

_SECAGG_MOD, _PRIVACY_MOD = "secagg_mod", "privacy_mod"
_ANY_MOD = (_SECAGG_MOD, _PRIVACY_MOD, "secaggplus_mod")
_UNREADABLE = (
    ConfigError,
    LookupError,
    TypeError,
    AttributeError,
    ValueError,
    SyntaxError,
    RecursionError,
    MemoryError,
)


class Masks(enum.Enum):
    """Which of an app's replies are masked."""

    ALL = enum.auto()
    TRAINING = enum.auto()
    """``secagg_mod`` passes evaluations and queries to the app, if the owner allows unmasked results."""
    UNKNOWN = enum.auto()
    """The code names a masking mod, but the ClientApp is not plainly declared with one of fedfleet's."""
    NONE = enum.auto()


@functools.lru_cache(maxsize=4)
def of_bundle(bundle: bytes) -> Masks:
    """As ``of_files``. A bundle that cannot be read has no masks."""
    try:
        return of_files(signing.read_bundle(bundle))
    except ConfigError:
        return Masks.NONE


def of_files(files: Mapping[str, bytes]) -> Masks:
    """Return the masks of the ClientApp that an app's ``pyproject.toml`` names."""
    sources = [content for name, content in files.items() if name.endswith(".py")]
    if not any(mod.encode() in source for source in sources for mod in _ANY_MOD):
        return Masks.NONE
    with contextlib.suppress(*_UNREADABLE):
        reference = signing.project_of(files)["tool"]["flwr"]["app"]["components"]["clientapp"]
        module, _, name = reference.partition(":")
        path = module.replace(".", "/")
        source = files.get(f"{path}/__init__.py") or files[f"{path}.py"]
        if len(source) <= MAX_SOURCE_BYTES:
            return _of_module(ast.parse(source), name)
    return Masks.UNKNOWN


def _of_module(tree: ast.Module, name: str) -> Masks:
    app = _declaration(tree, name)
    if app is None:
        return Masks.UNKNOWN
    imported = _imported_mods(tree)
    common = _mods_in(app, imported)
    handlers = [(kind, common | _mods_in(call, imported)) for kind, call in _handlers(tree, name)]
    if app.args or any(keyword.arg != "mods" for keyword in app.keywords):  # a ``client_fn`` answers every type
        handlers += [("train", common), ("evaluate", common)]
    if not (handlers and all(mods for _, mods in handlers)):
        return Masks.UNKNOWN
    is_masked = all(kind == "train" or _PRIVACY_MOD in mods for kind, mods in handlers)
    return Masks.ALL if is_masked else Masks.TRAINING


def _declaration(tree: ast.Module, name: str) -> ast.Call | None:
    """Return the call in ``name = ClientApp(…)``, if that is the module's only assignment to the name."""
    stored = [node for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]
    targets = [node for node in stored if node.id == name]
    for statement in tree.body:
        match statement:
            case ast.Assign(targets=[target], value=ast.Call() as call):
                pass
            case ast.AnnAssign(target=target, value=ast.Call() as call):
                pass
            case _:
                continue
        if targets == [target] and ast.unparse(call.func).rpartition(".")[2] == "ClientApp":
            return call
    return None


def _imported_mods(tree: ast.Module) -> dict[str, str]:
    """Return fedfleet's mods by their names in a module. Flower has a mod that is also called ``secagg_mod``."""
    found: dict[str, str] = {}
    for statement in tree.body:
        if isinstance(statement, ast.ImportFrom) and (statement.module or "").startswith("fl.flower"):
            mods = [alias for alias in statement.names if alias.name in (_SECAGG_MOD, _PRIVACY_MOD)]
            found |= {alias.asname or alias.name: alias.name for alias in mods}
    return found


def _mods_in(call: ast.Call, imported: Mapping[str, str]) -> set[str]:
    lists = [keyword.value for keyword in call.keywords if keyword.arg == "mods"]
    listed = [item for value in lists if isinstance(value, ast.List) for item in value.elts]
    return {imported[item.id] for item in listed if isinstance(item, ast.Name) and item.id in imported}


def _handlers(tree: ast.Module, name: str) -> Iterator[tuple[str, ast.Call]]:
    """Yield the message type and the call of each decorator such as ``@app.train()``."""
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Attribute(value=ast.Name(id=owner), attr="train" | "evaluate" | "query" as kind)):
                if owner == name:
                    yield kind, node
