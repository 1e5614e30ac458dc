"""The structure of a model formula, as R's ``terms`` finds it. It does not depend on the types of the columns."""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections.abc import Iterable, Mapping
from typing import Any

from fl.config.task_specs import analysis_spec, spec_of
from fl.data.grammar import Node, parse
from fl.data.lists import check_ranges
from fl.errors import ConfigError

KEY, MAX_TERMS = "task.formula", 500
_SPECIAL, _ONE = ("offset", "strata"), Node("number", value=1.0)


@dataclasses.dataclass(frozen=True, slots=True)
class Formula:
    """A parsed formula. ``roles`` has the outcome, offset and strata, by their keys in ``[task]``."""

    roles: Mapping[str, tuple[Node, ...]]
    variables: tuple[Node, ...]
    terms: tuple[tuple[Node, ...], ...]

    @classmethod
    def of(cls, text: str, *, sets_by: bool = False) -> Formula:
        """Parse a formula. With ``sets_by``, its right side is the role ``by``, and it has no terms."""
        if (tree := parse(text, KEY)).op != "~":
            raise ConfigError(f"{KEY} has no ~", hint='write "outcome ~ a + b", or "Surv(time, event) ~ a + b" for cox')
        check_ranges(tree, KEY)
        variables: list[Node] = []
        roles: dict[str, tuple[Node, ...]] = {key: (node,) for key, node in _outcome(tree.args[0]).items()}
        terms = []
        summands = [] if tree.args[1] == _ONE else _expand(tree.args[1], variables)
        for indices in sorted(summands, key=len):
            term = tuple(variables[index] for index in sorted(indices))
            if not (key := next((node.function for node in term if node.function in _SPECIAL), "")):
                terms.append(term)
            elif len(term) > 1:
                example = ", as in arm * sex + strata(sex)" * (key == "strata")
                raise ConfigError(f"{KEY} has {key}() in an interaction", hint=f"add it as a term of its own{example}")
            else:
                roles[key] = roles.get(key, ()) + term[0].args
        if len(roles.get("offset", ())) > 1:
            raise ConfigError(f"{KEY} has several offsets", hint="write offset(a + b)")
        if not tree.args[0].columns:
            raise ConfigError(f"{KEY} lacks an outcome", hint="name a column before the ~")
        if not sets_by:
            return cls(roles, tuple(node for node in variables if node.function not in _SPECIAL), tuple(terms))
        if not len(terms) == len(variables) <= 1:
            raise ConfigError(
                f"{KEY} has {tree.args[1]} after the ~, but curves are grouped by one category or condition",
                hint="write Surv(time, event) ~ arm, or ~ 1 for one curve; select further with task.filter",
            )
        if terms:
            roles["by"] = terms[0]
        return cls(roles, (), ())

    def options(self) -> dict[str, Any]:
        """Return the keys of ``[task]`` that the formula stands for."""
        names = {key: tuple(map(name_of, nodes)) for key, nodes in self.roles.items()}
        found = {key: value if key == "strata" else value[0] for key, value in names.items()}
        return found | {"columns": Node("call", self.variables).columns}


def name_of(node: Node) -> str:
    """Return the name of a column, or of the derived column that holds an expression."""
    return str(node.value if node.op == "name" else node)


def respelled(name: str, known: Iterable[str]) -> str:
    """Return the one known name that differs at most in spaces, quotes and the L of ``4L``, or else ``name``.

    Results print a term as R does, but users copy it from their formula.
    """
    matches = {it for it in known if _plain(it) == _plain(name)}
    return matches.pop() if len(matches) == 1 else name


def _plain(name: str) -> str:
    compact = re.sub(r"[\s`]", "", name.replace("'", '"'))
    return re.sub(r'("[^"]*"|\[[^]]*\])|\b([0-9]+)L\b', r"\1\2", compact)  # a level can be named 1L


def expanded(task: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a ``[task]`` table with the keys that its formula stands for."""
    sets_by = analysis_spec(str(task.get("name"))).formula_sets_by
    try:
        return {**task, **Formula.of(str(task.get("formula")), sets_by=sets_by).options()}
    except ConfigError:  # there is none, or the task reports the fault
        return task


def is_intercept_only(task: Mapping[str, Any]) -> bool:
    """Whether the ``[task]`` table of a built-in regression has a formula such as ``y ~ 1``, and so no input."""
    spec = spec_of(task)
    options = expanded(task)
    has_inputs = any(options.get(key) for key in ("columns", "offset", "exposure"))
    return spec.outcome == "family" and bool(task.get("formula")) and "columns" in options and not has_inputs


def _outcome(node: Node) -> dict[str, Node]:
    if node.function == "Surv":
        args = node.bind("time time2 event" if len(node.args) > 2 else "time event")
        return {"entry": args["time"], "time": args["time2"], "event": args["event"]} if "time2" in args else args
    if node.function != "cbind":
        return {"target": node}
    args = node.bind("events others")
    events, others = args["events"], args["others"]
    is_rest = others.op == "-" and others.args[1:] == (events,)
    return {"target": events, "trials": others.args[0] if is_rest else Node("+", (events, others))}


def _expand(node: Node, variables: list[Node]) -> list[frozenset[int]]:
    """Return the terms as sets of indices into ``variables``, to which new variables are added."""
    op, args = node.op, node.args
    if op in ("name", "call"):
        variables += [node] * (node not in variables)
        return [frozenset([variables.index(node)])]
    if op == "(":
        if args[0].op in ("<", "<=", ">", ">=", "==", "!=", "&", "!"):
            return _expand(Node("call", args, "I"), variables)
        return _expand(args[0], variables)
    if op == "+":
        return _distinct(term for arg in args if arg != _ONE for term in _expand(arg, variables))
    if op not in ("-", "*", ":", "/", "^") or len(args) != 2:
        raise ConfigError(
            f"{KEY} has {node} where a term is needed",
            hint="put arithmetic and conditions in I(), as in I(age/10); the intercept cannot be removed, and there "
            "are no random effects",
        )
    terms = left = _expand(args[0], variables)
    if op == "^":
        if args[1].value not in range(2, 10) or len(left) < 2:
            raise ConfigError(f"{KEY} has {node}, but ^ crosses terms, as in (a + b + c)^2", hint=f"write I({node})")
        for _ in range(int(args[1].value) - 1):
            terms = _distinct(a | b for a in left for b in terms)
        return terms
    right = _expand(args[1], variables)
    if op == "-":
        return [term for term in left if term not in right]
    if op == "/":
        return _distinct([*left, *(term.union(*left) for term in right)])
    return _distinct(itertools.chain(left + right if op == "*" else [], (a | b for a in left for b in right)))


def _distinct(terms: Iterable[frozenset[int]]) -> list[frozenset[int]]:
    found: dict[frozenset[int], None] = {}
    for term in terms:
        found[term] = None
        if len(found) > MAX_TERMS:
            raise ConfigError(f"{KEY} expands to more than {MAX_TERMS} terms", hint="use fewer interactions")
    return list(found)
