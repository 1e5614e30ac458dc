"""Records the public Python interface of a release, and compares the current code with the record.

``python -m tests.support.interfaces COMMIT...`` adds releases to ``tests/fl/released_interfaces.txt``. Each line has a
module, a colon, and the module's functions and constants; or ``module.Class``, two colons, and the class's members. A
callable has one entry for each signature that it has had; ``=`` marks a default, and ``~`` a coroutine function.
"""

import ast
import functools
import importlib
import inspect
import pkgutil
import re
import subprocess
import sys
import tempfile
from inspect import Parameter
from pathlib import Path

PACKAGES = ("fl", "server", "edge", "simulations")
RECORD = Path(__file__).parents[1] / "fl" / "released_interfaces.txt"
PATCHES_THE_PROCESS = {"edge.fleet.worker"}  # gevent
SPECIAL = {
    f"__{name}__"
    for name in [
        "init",
        "call",
        "enter",
        "exit",
        "aenter",
        "aexit",
        "iter",
        "len",
        "getitem",
        "contains",
        "add",
        "bool",
    ]
}


def read(text):
    """The entries of a record, by the head of their line."""
    return {head: set(entries) for head, *entries in map(str.split, text.splitlines())}


def _parameters(function):
    signature = inspect.signature(function)
    bare = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else 0)
        for one in signature.parameters.values()
    ]
    text = str(inspect.Signature(bare)).replace("=0", "=").replace(" ", "")
    return text + "~" * inspect.iscoroutinefunction(function)


def _method(cls, name):
    """A member as an instance has it, or None if it is not a Python function."""
    member = inspect.getattr_static(cls, name, None)
    if type(member).__name__ == "OldMember":
        member = pkgutil.resolve_name(member.target)
    if name == "__init__" and issubclass(cls, tuple):
        return cls.__new__.__get__(cls)
    if isinstance(member, property) and hasattr(member, "new"):  # the old name of a renamed member
        return _method(cls, member.new)
    if isinstance(member, classmethod | staticmethod):
        return getattr(cls, name)
    return member.__get__(cls) if inspect.isfunction(member) else None


@functools.cache
def _tree(module):
    return ast.parse(inspect.getsource(sys.modules[module]))


@functools.cache
def _members(cls):
    """The public members that this project's code gives a class, including those assigned to ``self``."""
    names = set()
    for base in cls.__mro__:
        if base.__module__.partition(".")[0] in PACKAGES:
            names |= {*vars(base), *vars(base).get("__annotations__", ())}
            for definition in _tree(base.__module__).body:
                if isinstance(definition, ast.ClassDef) and definition.name == base.__name__:
                    names |= {
                        node.attr
                        for node in ast.walk(definition)
                        if isinstance(node, ast.Attribute)
                        and isinstance(node.ctx, ast.Store)
                        and getattr(node.value, "id", "") == "self"
                    }
    return {name for name in names if name in SPECIAL or not name.startswith("_")}


def _defined(module):
    names = set(vars(module).get("__all__", ()))
    for node in _tree(module.__name__).body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            names.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            for target in getattr(node, "targets", None) or [node.target]:
                names |= {one.id for one in getattr(target, "elts", [target]) if isinstance(one, ast.Name)}
    return {name for name in names if not name.startswith("_") and hasattr(module, name)}


def _describe():
    """Print the record of the source tree in the working directory."""
    paths = [path for package in PACKAGES for path in Path(package).rglob("*.py")]
    for name in sorted(".".join(path.with_suffix("").parts).removesuffix(".__init__") for path in paths):
        if name in PATCHES_THE_PROCESS or re.search(r"\._|_pb2|\.migrations\.|\.deprecat", name):
            continue
        module, entries = importlib.import_module(name), []
        assert Path(module.__file__).is_relative_to(Path.cwd())
        for key in _defined(module):
            value = getattr(module, key)
            is_own = getattr(value, "__module__", "") == name
            if is_own and inspect.isclass(value):
                methods = {member: _method(value, member) for member in _members(value)}
                if issubclass(value, tuple):
                    methods["__init__"] = _method(value, "__init__")
                print(f"{name}.{key}::", *(one + (_parameters(it) if it else "") for one, it in methods.items()))
            else:
                entries.append(key + (_parameters(value) if is_own and inspect.isroutine(value) else ""))
        print(f"{name}:", *entries)


def _accepts(new, old, renamed):
    """Whether the longest and the shortest call of the old parameters reach parameters of the same names."""
    signature = inspect.Signature(new)
    variadic = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
    if not {one.kind for one in old if one.kind in variadic} <= {one.kind for one in new}:
        return False
    named = [one.replace(name=renamed.get(one.name, one.name)) for one in old if one.kind not in variadic]
    for given in (named, [one for one in named if one.default is one.empty]):
        positional = [one.name for one in given if one.kind != one.KEYWORD_ONLY]
        try:
            bound = signature.bind(*positional, **{one.name: one.name for one in given[len(positional) :]})
        except TypeError:
            return False
        if any(isinstance(value, str) and value != name for name, value in bound.arguments.items()):
            return False
    return True


def _supports(function, recorded):
    """Whether a function, or one of its adapters, accepts the calls of a recorded signature."""
    from fl.system.deprecation._deprecated_calls import load

    if not callable(function) or recorded.endswith("~") != inspect.iscoroutinefunction(function):
        return False
    if recorded == _parameters(function):
        return True
    old = inspect.signature(eval(f"lambda {recorded.strip('()~').replace('=', '=0')}: 0")).parameters.values()
    candidates = [current := list(inspect.signature(function).parameters.values())]
    for call in getattr(function, "old_calls", ()):
        if call.adapter:
            candidates.append(
                [*inspect.signature(load(call.adapter)).parameters.values()][1 + inspect.ismethod(function) :]
            )
        else:
            candidates.append([one for one in current if one.name not in call.skipped])
    return any(_accepts(new, old, getattr(function, "old_parameters", {})) for new in candidates)


def broken(head, entries, instances=()):
    """The entries of a record's line that no longer work; ``instances`` stand for classes with dynamic members."""
    is_class = head.endswith("::")
    module, _, class_name = head[:-2].rpartition(".") if is_class else (head[:-1], "", "")
    owner = importlib.import_module(module)
    if is_class and (owner := getattr(owner, class_name, None)) is None:
        return [head]
    if instance := next((one for one in instances if type(one) is owner), None):
        owner, is_class = instance, False

    def works(name, parenthesis, parameters):
        if not (hasattr(owner, name) or (is_class and name in _members(owner))):
            return False
        if parenthesis:
            return _supports(_method(owner, name) if is_class else getattr(owner, name), f"({parameters}")
        return not (is_class and _method(owner, name))

    return [f"{head} {entry}" for entry in sorted(entries) if not works(*entry.partition("("))]


def of_commit(commit, repository=None):
    """The entries of a commit's public interface, by the head of their line."""
    with tempfile.TemporaryDirectory() as tree:
        archive = subprocess.check_output(["git", "archive", commit, *PACKAGES], cwd=repository)
        subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
        program = f"import runpy; runpy.run_path({__file__!r})['_describe']()"
        return read(subprocess.check_output([sys.executable, "-c", program], cwd=tree, text=True))


def _add(commits):
    record = read(RECORD.read_text()) if RECORD.exists() else {}
    for commit in commits:
        for head, entries in of_commit(commit).items():
            record.setdefault(head, set()).update(entries)
    RECORD.write_text("".join(" ".join([head, *sorted(entries)]) + "\n" for head, entries in sorted(record.items())))


if __name__ == "__main__":
    _add(sys.argv[1:])
