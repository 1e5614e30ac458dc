"""Finds the settings with which a request selects or recodes rows, for the owner's check.

No data is read, because a refusal that depended on the data would confirm a person's values. Every key of a built-in
task is in ``SELECTING`` or ``NEUTRAL``, and a test fails for a new key that is in neither.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from fl.analyses import Analysis
from fl.config import to_dict
from fl.config.task_specs import TASKS
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask, as_values, mapped_values
from fl.data.declarations import Declarations
from fl.data.grammar import Node, parse
from fl.data.holdout import Holdout, holdout_of
from fl.data.tables.words import as_text
from fl.errors import ConfigError, FLError
from fl.policy.loader import Policy
from fl.protocol.approval import UNDECLARED
from fl.tasks import registry
from fl.tasks.base import Task
from fl.tasks.builtin.row_filter import built_in_option

MAX_NAMED, MAX_SHOWN_CHARS = 6, 300
HOLDOUT, COMPLETE_CASES = "holdout", "task.columns"
EXPRESSIONS = ("task.filter", "task.formula")
"""Each criterion and derived term is a selection."""


@dataclasses.dataclass(frozen=True, slots=True)
class Selection:
    """One setting that selects or recodes rows. ``column`` is empty if it concerns no single column."""

    key: str
    column: str
    value: Any = dataclasses.field(hash=False)

    @property
    def description(self) -> str:
        """One line for the owner. It contains only the request's own values."""
        if self.key in (COMPLETE_CASES, "task.missing_target"):
            return f"{self.key} drops the rows without {self.column}"
        if self.key in EXPRESSIONS:
            return f"{self.key} has {self.value[:MAX_SHOWN_CHARS]}{'...' * (len(self.value) > MAX_SHOWN_CHARS)}"
        value = json.dumps(self.value, sort_keys=True, default=str)
        shown = value if len(value) <= MAX_SHOWN_CHARS else f"{value[:MAX_SHOWN_CHARS]}..."
        return f"{self.key}{f' of {self.column}' if self.column else ''} = {shown}"


def _is_listed(it: Selection, allow: Declarations) -> bool:
    listed = to_dict(allow)["settings"].get(it.key.removeprefix("task."), ())
    return it.value in (expressions(it.key, listed) if it.key in EXPRESSIONS else listed)


def expressions(key: str, setting: Any) -> list[str]:
    """Return the canonical texts of a filter's criteria, or of a formula's derived terms."""
    found: list[str] = []
    for text in as_values(setting):
        try:
            tree = parse(str(text), key)
        except ConfigError:  # a custom task's own notation
            found.append(json.dumps(text, default=str))
        else:
            found += map(str, _derived(tree) if key == "task.formula" else [tree])
    return list(dict.fromkeys(found))


def _derived(node: Node) -> Iterator[Node]:
    """Yield the terms that the plain keys could not express."""
    if node.op == "~":
        yield from (*_computed(node.args[0]), *_derived(node.args[1]))
    elif node.op in ("+", "-", "("):
        yield from (term for arg in node.args for term in _derived(arg))
    else:
        yield from _computed(node)


def _computed(node: Node) -> Iterator[Node]:
    is_plain = node.function == "Surv" and all(arg.op == "name" for arg in node.args)
    if node.args and not is_plain:
        yield node if node.op not in ("+", "-", "(") else Node("call", (node,), "I")


def _has_levels(it: Selection, allow: Declarations) -> bool:
    levels = [*allow.categories.get(it.column, ()), *allow.value_map.get(it.column, ())] if it.column else allow.classes
    texts = [value for value in as_values(it.value) if isinstance(value, str)]  # see ``_has_codes``
    return _texts(it.value) <= _texts(levels) and all(text in levels for text in texts)


def _has_codes(it: Selection, allow: Declarations) -> bool:
    # As a text, a declared number would match only one of its spellings, and so fewer rows.
    return all(code in as_values(allow.missing_values.get(it.column, ())) for code in as_values(it.value))


def _has_map(it: Selection, allow: Declarations) -> bool:
    def pairs(entries: Mapping[str, Any]) -> set[tuple[str, bool, str]]:
        return {(new, isinstance(old, str), str(as_text(old))) for old, new in mapped_values({"": entries}, "")}

    return isinstance(it.value, Mapping) and pairs(it.value) == pairs(allow.value_map.get(it.column, {}))


def _may_skip(it: Selection, allow: Declarations) -> bool:
    return it.column in allow.skip_missing


@dataclasses.dataclass(frozen=True, slots=True)
class Rule:
    """How a key of ``[task]`` selects. By default, each value needs an approval or an entry in ``allow.settings``.

    Attributes:
        is_declared: Whether the owner's declarations cover a selection.
        concerns: ``columns`` for a table by column, ``target``, or empty.
        harmless: The values that select nothing.
        is_noised: Whether differential privacy covers its effect. The number of rows is released without noise.
    """

    is_declared: Callable[[Selection, Declarations], bool] = _is_listed
    concerns: str = ""
    harmless: tuple[object, ...] = ()
    is_noised: bool = False


SELECTING: Mapping[str, Rule] = {
    "missing_values": Rule(_has_codes, "columns", is_noised=True),
    "value_map": Rule(_has_map, "columns", is_noised=True),
    "categories": Rule(_has_levels, "columns", is_noised=True),
    "split_categories": Rule(_has_levels, "columns", is_noised=True),
    "classes": Rule(_has_levels, "target", is_noised=True),
    "missing_target": Rule(_may_skip, "target", ("refuse",), is_noised=True),
    "columns": Rule(_may_skip, is_noised=True),  # only in an analysis, which drops incomplete rows
    "filter": Rule(),
    "formula": Rule(harmless=("",)),
    "dates": Rule(concerns="columns", is_noised=True),  # day 0 moves the edges of histograms
    "step": Rule(is_noised=True),
    "until": Rule(is_noised=True),
    "times": Rule(),  # moves the ends of a curve's periods
    "offset": Rule(),  # its exponential can give one row nearly all the weight
    "weights": Rule(harmless=("",)),
    "trials": Rule(),  # a weight too
    "entry": Rule(),  # decides which rows are in each risk set
    "strata": Rule(),  # a row that is alone in its stratum drops out of the fit
    "censored": Rule(harmless=("refuse",), is_noised=True),
    "year_cutoff": Rule(is_noised=True),
    "decimal": Rule(is_noised=True),
    "separator": Rule(harmless=(",", ";", "\t", "|")),
    "encoding": Rule(harmless=("utf-8",)),
    "header": Rule(),
    "totals_row": Rule(harmless=("keep",)),
    "group": Rule(harmless=("",)),  # decides the test set
    "exclude": Rule(),
    "frames": Rule(harmless=("first",)),
    "label_file": Rule(),
    "file_column": Rule(),
}

NEUTRAL = {
    "name a whole column or a path, which the dataset limits": "target time event by exposure yes_no text prompt "
    "label_column tools_column path centre base",
    "drop incomplete rows, which the rule of columns covers": "complete_cases",
    "contain tasks, whose own keys count": "analyses",
    "transform all rows alike": "missing centred size channels window ground prompt_template chat max_tokens truncate",
    "look like what [data] computes; see docs/remaining-risks.md": "scale shares target_mean target_std",
    "combine coefficients, or need analyses.site_estimates": "contrasts by_site",
    "choose a method for all event times": "ties ph_test",
    "describe the model": "network hidden normalisation width fine_tune rank alpha lora_factors target_modules dtype "
    "keep_head firth "
    "family site_effects ridge robust stratified trees depth learning_rate bins bins_per_sum min_leaf l2 growth",
}
"""The other keys of the built-in tasks, by the reason why they need no approval."""


def check_settings(allow: Declarations) -> None:
    """Raise ``ConfigError`` for an entry of ``allow.settings`` that would allow nothing."""
    known = sorted(key for key, rule in SELECTING.items() if rule.is_declared is _is_listed)
    if unknown := sorted(allow.settings.keys() - known):
        raise ConfigError(
            f"allow.settings has the unknown key {unknown[0]!r}",
            hint=f"its keys are {', '.join(known)}; codes, maps and categories go directly in allow",
        )


def selections_of(table: Mapping[str, Any], split: str = "hash") -> tuple[Selection, ...]:
    """Return the selections of a ``[task]`` table and a split, without importing custom code.

    A custom task may extend a built-in one, so its options count like the built-in ones of the same name.

    Raises:
        ConfigError: If the split is invalid.
    """
    options = dict(table)
    if (name := str(options.pop("name", ""))) not in registry.BUILT_IN:
        columns = [str(column) for key in ("columns", "target") for column in as_values(options.get(key, ()))]
        return (*_of_options(options, columns), *of_split(split, uses_all_rows=True))
    try:
        task = registry.create(name, options)
    except (FLError, TypeError, ValueError):
        return ()  # the task refuses the table, with the reason
    return of_task(task, split)


def of_task(task: Task, split: str) -> tuple[Selection, ...]:
    """Return the selections of a task. Options count only if it is an analysis, is built in, or extends such a task."""
    if isinstance(task, Analysis) and "" not in task._parts():
        return tuple(dict.fromkeys(it for part in task._parts().values() for it in of_task(part, split)))
    found = list(of_split(split, uses_all_rows=isinstance(task, Analysis)))
    bases = {f"{base.__module__}:{base.__name__}" for base in type(task).__mro__}
    if isinstance(task, Analysis) or any(spec.path in bases for spec in TASKS.values()):
        options = to_dict(task) | {key: built_in_option(task, key) for key in ("filter", "formula", "encoding")}
        columns = [name for name in task.used_columns() or () if name != options.get("group")]
        found += _of_options(options, columns)
        if isinstance(task, Analysis):
            exempt = (*task.optional_columns(), *task.source()._only_filtered())
            found += [Selection(COMPLETE_CASES, it, "skip") for it in columns if it not in exempt]
    return tuple(found)


def allows_any(policy: Policy) -> bool:
    """Whether no selection needs an approval."""
    return policy.data.selections == policy.data.expressions == policy.data.holdouts == "any"


def undeclared(
    selections: Iterable[Selection], policy: Policy, access: DataAccess, mapping: SiteTask, *, is_private: bool
) -> tuple[Selection, ...]:
    """Return the selections that need an approval. Noise exempts some, but only within the owner's own budget."""
    is_bounded = is_private and policy.privacy.epsilon is not None

    def is_covered(it: Selection) -> bool:
        if it.key == HOLDOUT:
            return is_bounded or policy.data.lists(Holdout(**it.value))
        permitted = policy.data.expressions if it.key in EXPRESSIONS else policy.data.selections
        if permitted != "declared":
            return permitted == "any"
        if it.key == "task.group" and access.is_id(str(it.value), mapping):
            return True
        rule = SELECTING[it.key.removeprefix("task.")]
        names_folders = rule.concerns == "target" and not it.column
        is_exempt = is_bounded and rule.is_noised and not names_folders
        return is_exempt or rule.is_declared(it, access.declarations or Declarations())

    return tuple(it for it in selections if not is_covered(it))


def explain(selections: Iterable[Selection]) -> str:
    """Tell the researcher which keys need an approval."""
    keys: dict[str, list[str]] = {}
    for it in selections:
        key = "dropping incomplete rows" if it.key == COMPLETE_CASES else it.key
        keys.setdefault(key, []).extend(filter(None, [it.column[:40]]))
    named = (
        f"{key} ({', '.join(columns[:MAX_NAMED])}{', ...' * (len(columns) > MAX_NAMED)})" if columns else key
        for key, columns in keys.items()
    )
    return f"{UNDECLARED} by {', '.join(named)}"


def _of_options(options: Mapping[str, Any], columns: Iterable[str]) -> Iterator[Selection]:
    for name, rule in SELECTING.items():
        key, value = f"task.{name}", options.get(name)
        if key == COMPLETE_CASES or value in (None, [], {}, *rule.harmless):
            continue
        if key in EXPRESSIONS:
            yield from (Selection(key, "", text) for text in expressions(key, value))
            continue
        if rule.concerns != "columns":
            yield Selection(key, str(options.get("target", "")) if rule.concerns else "", value)
            continue
        tables = as_values(value)
        if not all(isinstance(table, Mapping) for table in tables):  # one list for all columns
            tables = [dict.fromkeys(columns or [""], value)]
        yield from (Selection(key, column, own) for table in tables for column, own in table.items() if own != [])


def of_split(split: str, *, uses_all_rows: bool) -> Iterator[Selection]:
    """Yield a split's holdout, unless it is the default one."""
    holdout = holdout_of(split)
    if not (holdout.is_default or (uses_all_rows and holdout.is_empty)):
        yield Selection(HOLDOUT, holdout.column or "", {k: v for k, v in holdout.to_dict().items() if k != "fold"})


def _texts(values: Any) -> set[str]:
    return {str(as_text(it) if isinstance(it, str | int | float) else it) for it in as_values(values)}
