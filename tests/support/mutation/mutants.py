"""Lists the mutants of a source file, and draws a seeded sample.

Annotations, decorators, assertions, log calls and the text of messages are not mutated. All other code is, whether or
not a test executes it.
"""

import ast
import copy
import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

PAIRS: list[tuple[Any, Any]] = [
    (ast.Lt, ast.LtE),
    (ast.Gt, ast.GtE),
    (ast.Eq, ast.NotEq),
    (ast.Is, ast.IsNot),
    (ast.In, ast.NotIn),
    (ast.And, ast.Or),
    (ast.Add, ast.Sub),
    (ast.Mult, ast.Div),
    (ast.FloorDiv, ast.Mod),
    (ast.LShift, ast.RShift),
    (ast.BitAnd, ast.BitOr),
    (ast.Break, ast.Continue),
    ("min", "max"),
    ("any", "all"),
]
SWAPS = dict(PAIRS) | {second: first for first, second in PAIRS}
LOG_CALL = re.compile(r"_?log(ger)?\.(debug|info|warning|error|exception)\(", re.IGNORECASE)


@dataclass(frozen=True)
class Mutant:
    """One change to one node of a file's syntax tree."""

    path: str
    key: str
    """File, function and change. It has no line number, so that it survives edits elsewhere."""
    node: ast.expr | ast.stmt
    replacement: ast.AST
    is_in_function: bool

    @property
    def name(self) -> str:
        return digest(self.key)[:8]


def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def changed(node: ast.AST, **fields: object) -> ast.AST:
    result = copy.copy(node)
    vars(result).update(fields)
    return result


def replacements(node: ast.AST, *, is_condition: bool) -> Iterator[ast.AST]:
    """The mutation operators."""
    match node:
        case ast.Compare(ops=ops):
            for index, op in enumerate(ops):
                yield changed(node, ops=[*ops[:index], SWAPS[type(op)](), *ops[index + 1 :]])
        case ast.BoolOp() | ast.BinOp() | ast.AugAssign() if type(node.op) in SWAPS:
            yield changed(node, op=SWAPS[type(node.op)]())
        case ast.UnaryOp(operand=operand):
            yield operand
        case ast.Constant(value=bool(flag)):
            yield ast.Constant(not flag)
        case ast.Constant(value=int(number) | float(number)):
            yield ast.Constant(number + 1)
        case ast.Call(func=ast.Name(id=name)) if name in SWAPS:
            yield changed(node, func=ast.Name(SWAPS[name]))
        case ast.Break() | ast.Continue():
            yield SWAPS[type(node)]()
        case ast.Raise() | ast.Expr(value=ast.Call()) | ast.Assign(targets=[ast.Attribute() | ast.Subscript()]):
            yield ast.Pass()
        case ast.expr() if is_condition:
            yield ast.UnaryOp(ast.Not(), node)


def logic_in(parent: ast.AST) -> Iterator[ast.AST]:
    """The children of a node that may be mutated."""
    if isinstance(parent, ast.Raise | ast.Assert | ast.JoinedStr | ast.pattern):
        return
    for field, value in ast.iter_fields(parent):
        for node in value if isinstance(value, list) else [value]:
            if not isinstance(node, ast.AST) or field in ("annotation", "returns", "decorator_list"):
                continue
            is_log = isinstance(node, ast.Expr) and LOG_CALL.match(ast.unparse(node))
            if not is_log and getattr(node, "id", None) != "TYPE_CHECKING":
                yield node


def summary(node: ast.AST) -> str:
    if isinstance(node, ast.Raise) and isinstance(node.exc, ast.Call):
        return f"raise {ast.unparse(node.exc.func)}"
    return ast.unparse(node).partition("\n")[0]


def mutants_of(path: str, source: str) -> Iterator[Mutant]:
    """Every mutant of a file."""
    seen: Counter[str] = Counter()

    def visit(parent: ast.AST, scope: str, is_in_function: bool) -> Iterator[Mutant]:
        is_function = isinstance(parent, ast.FunctionDef | ast.AsyncFunctionDef)
        if isinstance(parent, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            scope += f"::{parent.name}"
        for node in logic_in(parent):
            if isinstance(node, ast.expr | ast.stmt):
                for replacement in replacements(node, is_condition=node is getattr(parent, "test", None)):
                    key = f"{scope}: `{summary(node)}` -> `{summary(replacement)}`"
                    if isinstance(node, ast.Constant | ast.Raise | ast.Break | ast.Continue):
                        key += f" in `{summary(parent)}`"
                    seen[key] += 1
                    key += f" ({seen[key]})" if seen[key] > 1 else ""
                    yield Mutant(path, key, node, replacement, is_in_function or is_function)
            yield from visit(node, scope, is_in_function or (is_function and isinstance(node, ast.stmt)))

    return visit(ast.parse(source), path, False)


def sample(mutants: Iterable[Mutant], seed: int, count: int) -> list[Mutant]:
    """A uniform sample. Ranking by hash keeps most of it when the code changes."""
    return sorted(mutants, key=lambda mutant: digest(f"{seed} {mutant.key}"))[:count]


def position(node: ast.AST) -> tuple[object, ...]:
    return type(node), *(getattr(node, name, None) for name in node._attributes)


def mutated(source: str, mutant: Mutant) -> str:
    class Mutate(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            return mutant.replacement if position(node) == position(mutant.node) else self.generic_visit(node)

    return ast.unparse(Mutate().visit(ast.parse(source)))


def probed(source: str, mutants: list[Mutant]) -> str:
    """The source with unchanged behaviour, except that it calls ``_probe.hit`` before each mutant's node."""

    class Probe(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
            self.generic_visit(node)
            names = " ".join(mutant.name for mutant in mutants if position(mutant.node) == position(node))
            if not names:
                return node
            hit = ast.parse(f"__import__('_probe').hit({names!r})", mode="eval").body
            return ast.BoolOp(ast.Or(), [hit, node]) if isinstance(node, ast.expr) else [ast.Expr(hit), node]

    return ast.unparse(Probe().generic_visit(ast.parse(source)))
