"""What a custom task's class declares: its methods, and the directions of its metrics.

The centre has no torch and never imports uploaded code, so it reads the source (``of_source``). A process that has
created the task inspects the class (``of_task``), which also works in a notebook.
"""

from __future__ import annotations

import ast
import dataclasses
import difflib
import importlib.util
import inspect
from collections.abc import Collection, Iterator, Mapping, Sequence

from fl.config.names import printable
from fl.config.task_specs import TASKS
from fl.metrics import candidates
from fl.projects import imports, script
from fl.tasks.base import Task
from fl.tasks.interface import opt_in
from fl.tasks.user_code.code import OWN_PACKAGES as OWN_PACKAGES
from fl.tasks.user_code.code import definitions as definitions
from fl.tasks.user_code.code import names_in as names_in
from fl.tasks.user_code.code import referenced as referenced

DIRECTIONS = "metric_directions"

_READERS = ("train_data", "evaluation_data")

FINAL_TEST = "is_final_test"
"""Among ``Outline.attributes``: a task reads this attribute of its ``Site``, or a script passes ``test=``."""

_VALIDATION_LOADER = "val_dataloader"
"""With this method, a data module is a second reader."""


SYNONYMS = {
    **dict.fromkeys(("configure_optimizers", "get_optimizer", "make_optimizer"), "optimiser"),
    **dict.fromkeys(("criterion", "loss_fn", "loss_function", "compute_loss", "training_step"), "loss"),
    **dict.fromkeys(("eval_data", "val_data", "validation_data", "test_data"), "evaluation_data"),
    "compute_metrics": "metrics",
    "train": "fit",
}
"""The names that other frameworks give to the methods of ``Task``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Outline:
    """The names that a task's own classes define, its valid directions, and warnings about both."""

    members: frozenset[str] = frozenset()
    attributes: frozenset[str] = frozenset()
    """The names that its code reads."""
    directions: Mapping[str, str] = dataclasses.field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    holds_data: bool = False
    """Its source shows that ``from_datasets`` gets data, and not a function."""
    may_hold_data: bool = False
    """Only an import would show whether it gets data."""
    opted_in: tuple[str, ...] = ()
    """The methods of ``fl.tasks.interface.opt_in`` that it uses."""
    is_inline: bool = False
    """It comes from ``from_datasets``."""
    sets_may_overlap: bool = False
    """It reads its two sets separately, and does not identify their records."""
    script_settings: frozenset[str] | None = None
    """For a script: the names that it passes to ``setting``. ``*`` stands for a name that it computes."""
    metric_names: tuple[str, ...] = ()
    """The names under which it may report metrics."""
    calls_pooled: bool = False
    """It is a script that may call ``pooled``."""


def custom_classes(task: Task) -> list[type]:
    """Return the classes of a task that fedfleet does not provide, the most derived first."""
    provided = (*OWN_PACKAGES, "abc", "typing", "builtins")
    return [cls for cls in type(task).__mro__ if cls.__module__.partition(".")[0] not in provided]


def of_task(task: Task, *methods: str) -> Outline:
    """Inspect a task's class. With ``methods``, ``attributes`` has only the names that these use, also indirectly."""
    if isinstance(of_script := getattr(task, "_outline", None), Outline):
        return of_script
    classes, options = custom_classes(task), {field.name for field in dataclasses.fields(task)}
    members = [(name, member) for cls in classes for name, member in vars(cls).items()]
    used, before = set(methods), -1
    while len(used) > before:
        before, roots = len(used), [member for name, member in members if name in used or not methods]
        functions = filter(inspect.isfunction, [*roots, *definitions(roots)])
        used.update(name for function in functions for name in names_in(function.__code__))
    names = [vars(cls).keys() - options for cls in classes]
    outline = _outline(names, used, task.metric_directions, opt_in.methods_of(task))
    is_inline = hasattr(task, "_held_data")
    if is_inline:  # its ``source_rows`` only numbers the examples
        reached = filter(inspect.isclass, definitions([getattr(task, "_read_training", None)]))
        has_data_module = any(_VALIDATION_LOADER in vars(cls) for cls in reached)
        sets_may_overlap = has_data_module or "evaluation" in getattr(task, "_parts", ())
        outline = dataclasses.replace(outline, sets_may_overlap=sets_may_overlap)
    metric_names = candidates.select(_constants(members))
    return dataclasses.replace(outline, is_inline=is_inline, metric_names=metric_names)


def _constants(members: Sequence[tuple[str, object]]) -> Iterator[candidates.Found]:
    """Yield the constants in a task's code, and the entries of its short tables of functions or names."""
    roots = [member for _, member in members]
    functions = list(filter(inspect.isfunction, definitions(roots)))
    tables = [*members, *((function.__name__, value) for function in functions for value in referenced(function))]
    for function in functions:
        yield from candidates.in_code(function.__code__)
    for name, table in tables:
        if isinstance(table, dict | list | tuple) and len(table) <= candidates.MAX_NAMES:
            yield from ((name, entry) for entry in table)


def of_source(name: str, files: Mapping[str, bytes]) -> Outline:
    """Read ``module:Class`` or ``module:variable`` from its modules, by relative path, without executing them."""
    if script.is_script(name):
        return _of_script(files)
    try:
        trees = {
            path.removesuffix(".py").replace("/", "."): ast.parse(content)
            for path, content in files.items()
            if path.endswith(".py")
        }
        trees = {module.removeprefix("src."): tree for module, tree in trees.items()} | trees
        module, _, class_name = name.partition(":")
        nodes = list(_class_and_bases(trees, module, class_name, set()))
    except (SyntaxError, ValueError, ImportError, RecursionError, MemoryError):  # the sites report invalid code
        return Outline()
    classes = [dict(_members(node)) for node in nodes]
    declared = next((members[DIRECTIONS] for members in classes if DIRECTIONS in members), None)
    try:
        directions = {} if declared is None else ast.literal_eval(declared)
    except (ValueError, TypeError, RecursionError):
        directions = None
    used = {node.attr for tree in trees.values() for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    calls = [members for node, members in zip(nodes, classes, strict=True) if isinstance(node, ast.Call)]
    optimiser = calls[0].get("optimiser") if calls else None
    if calls and not (isinstance(optimiser, ast.Lambda) and len(optimiser.args.args) == 1):
        used.add("learning_rate")  # a class gets it
    holds_data = any(_is_data(call.get(name), trees) for call in calls for name in _READERS)
    may_hold_data = _may_hold_data(class_name, nodes, trees)
    outline = _outline(classes, used, directions, _opted_in(nodes))
    is_custom = bool(class_name) and module.partition(".")[0] not in OWN_PACKAGES
    if is_custom and (calls or not nodes):
        certain_nodes = () if _is_reassigned(class_name, trees) else nodes
        outline = dataclasses.replace(outline, sets_may_overlap=_may_have_two_readers(certain_nodes, trees))
    elif is_custom and "source_rows" not in classes[0] and (_has_unknown_base(nodes) or _has_conditional_reader(nodes)):
        outline = dataclasses.replace(outline, sets_may_overlap=True)
    return dataclasses.replace(
        outline,
        metric_names=candidates.in_source(trees.values()),
        holds_data=holds_data,
        may_hold_data=may_hold_data,
        is_inline=bool(calls),
    )


def _of_script(files: Mapping[str, bytes]) -> Outline:
    trees = [imports.parse(content) for path, content in files.items() if path.endswith(".py")]
    nodes = [node for tree in trees for node in ast.walk(tree)]
    aliases = {node.asname for node in nodes if isinstance(node, ast.alias) and node.name == "setting"}
    settings = set()
    for call in (node for node in nodes if isinstance(node, ast.Call) and _called(node) in {"setting", *aliases}):
        name = call.args[0] if call.args else None
        settings.add(str(name.value) if isinstance(name, ast.Constant) else "*")
    metric_names = candidates.in_source(trees)
    return Outline(
        attributes=frozenset(settings | {FINAL_TEST} if _passes_test(nodes) else settings),
        script_settings=frozenset(settings),
        metric_names=metric_names,
        calls_pooled=script.calls_pooled(files),
    )


def _passes_test(nodes: Sequence[ast.AST]) -> bool:
    """Whether a script calls ``rounds`` or ``fit`` with ``test=``. A library's own ``fit`` is a method."""
    functions, modules = set(), set()
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module == "fedfleet_script":
            functions |= {it.asname or it.name for it in node.names if it.name in ("rounds", "fit")}
            functions |= {"rounds", "fit"} if node.names[0].name == "*" else set()
        elif isinstance(node, ast.Import):
            modules |= {it.asname or it.name for it in node.names if it.name == "fedfleet_script"}
    functions |= {f"{module}.{name}" for module in modules for name in ("rounds", "fit")}
    calls = (node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) in functions)
    return any(it.arg == "test" and not isinstance(it.value, ast.Constant) for call in calls for it in call.keywords)


def _is_reassigned(variable: str, trees: Mapping[str, ast.Module]) -> bool:
    names = (node for tree in trees.values() for node in ast.walk(tree) if isinstance(node, ast.Name))
    return sum(name.id == variable and isinstance(name.ctx, ast.Store) for name in names) > 1


def _has_unknown_base(nodes: Sequence[ast.AST]) -> bool:
    """Whether a base class is neither fedfleet's nor in the source, so that it may have any readers."""
    classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
    known = {"Task", "Analysis", "ABC", *(spec.path.partition(":")[2] for spec in TASKS.values())}
    known.update(node.name for node in classes[1:])
    return any(ast.unparse(base).rpartition(".")[2] not in known for node in classes for base in node.bases)


def _has_conditional_reader(nodes: Sequence[ast.AST]) -> bool:
    """Whether a class defines a reader inside a statement such as ``if`` or ``try``, which ``_members`` omits."""
    statements = [statement for node in nodes if isinstance(node, ast.ClassDef) for statement in node.body]
    for statement in statements:
        if isinstance(statement, ast.If | ast.Try | ast.With | ast.For | ast.Match):
            inner = [node for node in ast.walk(statement) if isinstance(node, ast.stmt)]
            if any(name in _READERS for node in inner for name, _ in _assigned(node)):
                return True
    return False


def _may_have_two_readers(nodes: Sequence[ast.AST], trees: Mapping[str, ast.Module]) -> bool:
    """Whether ``from_datasets`` may get evaluation data. If a function builds the task, any call may be the one."""
    everything = [node for tree in trees.values() for node in ast.walk(tree)]
    calls = [node for node in nodes or everything if isinstance(node, ast.Call) and _called(node) == "from_datasets"]
    for call in calls:
        evaluation = dict(_members(call)).get("evaluation_data", ast.Constant(None))
        has_starred = any(isinstance(argument, ast.Starred) for argument in call.args)
        has_mapping = any(keyword.arg is None for keyword in call.keywords)
        if has_starred or has_mapping or not isinstance(evaluation, ast.Constant):
            return True
    return not calls or any(getattr(node, "name", "") == _VALIDATION_LOADER for node in everything)


def _lacks_source_rows(classes: Sequence[Collection[str]]) -> bool:
    """Whether a class overrides a reader below every class that identifies the records."""
    for members in classes:
        if "source_rows" in members:
            return False
        if any(name in members for name in _READERS):
            return True
    return False


def _opted_in(nodes: Sequence[ast.ClassDef | ast.Call]) -> tuple[str, ...]:
    """Return the methods that class keywords, or arguments of ``from_datasets``, turn on. The most derived decides."""
    values = {keyword.arg: keyword.value for node in reversed(nodes) for keyword in node.keywords}
    off = [name for name, value in values.items() if isinstance(value, ast.Constant) and not value.value]
    return tuple(method for method in opt_in.ARGUMENTS if method in values and method not in off)


def _may_hold_data(variable: str, nodes: Sequence[ast.AST], trees: Mapping[str, ast.Module]) -> bool:
    """Whether a task object gets anything but functions as its data, or anything but constants as its options."""
    body = [statement for tree in trees.values() for statement in tree.body]
    values = dict(pair for statement in body for pair in _assigned(statement))
    if any(isinstance(node, ast.ClassDef) for node in nodes):
        call = values.get(variable)
        given = [*call.args, *(keyword.value for keyword in call.keywords)] if isinstance(call, ast.Call) else []
        return any(isinstance(node, ast.Name) for value in given for node in ast.walk(value))
    values |= {statement.name: statement for statement in body if isinstance(statement, ast.ClassDef)}

    def is_function(node: ast.AST | None) -> bool:
        node = values.get(getattr(node, "attr", getattr(node, "id", "")), node)
        is_partial = isinstance(node, ast.Call) and _called(node) == "partial"
        return is_partial or isinstance(node, ast.FunctionDef | ast.Lambda | ast.ClassDef | ast.Constant)

    # If a function builds the task, any of the calls may be the one.
    found = nodes or [node for tree in trees.values() for node in ast.walk(tree)]
    calls = [dict(_members(node)) for node in found if isinstance(node, ast.Call) and _called(node) == "from_datasets"]
    data = [call.get(name, call.get("train_data")) for call in calls for name in _READERS]
    return not all(map(is_function, data))


def _is_data(node: ast.AST | None, trees: Mapping[str, ast.Module]) -> bool:
    """Whether an expression is certainly data."""
    if isinstance(node, ast.Name):
        body = [statement for tree in trees.values() for statement in tree.body]
        values = [value for statement in body for name, value in _assigned(statement) if name == node.id]
        node = values[0] if len(values) == len(trees) == 1 else None
    if isinstance(node, ast.Call):
        return _called(node) in ("TensorDataset", "DataLoader", "DataFrame", "read_csv", "read_parquet")
    return isinstance(node, ast.Dict | ast.DictComp | ast.List | ast.ListComp | ast.Tuple)


def _called(call: ast.Call) -> str:
    return getattr(call.func, "attr", getattr(call.func, "id", ""))


def _assigned(statement: ast.stmt) -> Iterator[tuple[str, ast.AST]]:
    match statement:
        case ast.FunctionDef(name=name):
            yield name, statement
        case ast.Assign(targets=[ast.Name(id=name)], value=value):
            yield name, value
        case ast.AnnAssign(target=ast.Name(id=name), value=ast.expr() as value):
            yield name, value


def _class_and_bases(
    trees: Mapping[str, ast.Module], module: str, name: str, seen: set[tuple[str, str]]
) -> Iterator[ast.ClassDef | ast.Call]:
    module = module if module in trees else f"{module}.__init__"
    if module not in trees or (module, name) in seen:
        return
    seen.add((module, name))
    first, _, rest = name.partition(".")
    for node in reversed(trees[module].body):
        if isinstance(node, ast.ClassDef) and node.name == name:
            yield node
            for base in node.bases:
                yield from _class_and_bases(trees, module, ast.unparse(base), seen)
            return
        if isinstance(call := dict(_assigned(node)).get(name), ast.Call):
            if _called(call) == "from_datasets":
                yield call
                return
            yield from _class_and_bases(trees, module, ast.unparse(call.func), seen)
        for alias in node.names if isinstance(node, ast.ImportFrom) else ():
            if isinstance(node, ast.ImportFrom) and (alias.asname or alias.name) == first:
                source = importlib.util.resolve_name("." * node.level + (node.module or ""), module.rpartition(".")[0])
                name = ".".join(filter(None, (source, alias.name, rest)))
    module, _, name = name.rpartition(".")
    yield from _class_and_bases(trees, module, name, seen)


def _members(node: ast.ClassDef | ast.Call) -> Iterator[tuple[str, ast.AST]]:
    """Yield a class's methods and class variables, but not its options; or those that ``from_datasets`` defines."""
    if isinstance(node, ast.Call):
        methods = {"train": "train_data", "evaluation": "evaluation_data", "optimizer": "optimiser"}
        yield from zip(("model", "train_data", "evaluation_data"), node.args, strict=False)
        for keyword in node.keywords:
            name = methods.get(keyword.arg or "", keyword.arg or "")
            if name in vars(Task) and not isinstance(keyword.value, ast.Constant):
                yield name, keyword.value
        return
    for statement in node.body:
        yield from (it for it in _assigned(statement) if it[0] == DIRECTIONS or type(statement) is not ast.AnnAssign)


def _outline(
    classes: Sequence[Collection[str]], used: Collection[str], directions: object, opted_in: tuple[str, ...]
) -> Outline:
    known, warnings = [name for name in vars(Task) if not name.startswith("_")], []
    for members in classes:
        for name in sorted(members):
            if name.startswith("_") or name.isupper() or name in known or name in used or name in opted_in:
                continue
            if name in opt_in.ARGUMENTS:
                warnings.append(f"the task defines {name}, which is never used; declare the class with {name}=True")
                continue
            close = [SYNONYMS[name]] if name in SYNONYMS else difflib.get_close_matches(name.lower(), known, 1, 0.8)
            if close and close[0] not in members:
                warnings.append(f"the task defines {name}, which is never used; did you mean {close[0]}?")
    items = directions.items() if isinstance(directions, Mapping) else ()
    valid = {name: way for name, way in items if way in ("lower", "higher") and name == printable(str(name))}
    if valid != directions:
        warnings.append(
            f'the task\'s {DIRECTIONS} must be a literal dict of "lower" or "higher", such as {{"mape": "lower"}}; '
            "anything else in it is ignored"
        )
    return Outline(
        frozenset[str]().union(*classes),
        frozenset(used),
        valid,
        tuple(dict.fromkeys(warnings)),
        opted_in=opted_in,
        sets_may_overlap=_lacks_source_rows(classes),
    )
