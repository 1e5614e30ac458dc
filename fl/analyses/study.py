"""The built-in task ``study``: several analyses, its parts, in one run.

``AnalysisQuery`` carries the current step of every unfinished part, and ``fl.workflows.analysis`` fits them.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar, NoReturn

from fl.analyses import subgroup_effects
from fl.analyses.base import Analysis
from fl.analyses.errors import naming
from fl.analyses.omissions import Omission
from fl.analyses.rows import Nullable, Rows, TableSource, WithoutTarget
from fl.analyses.steps import FitOptions, Step
from fl.analyses.subgroup_effects import Subgroup
from fl.arrays import I64
from fl.config import to_dict, unknown
from fl.config.task_specs import ANALYSES
from fl.data.column_mapping import as_values
from fl.data.formula import expanded
from fl.data.grammar import parse, quote
from fl.errors import ConfigError, TaskError
from fl.system.text import counted
from fl.tasks import registry
from fl.tasks.builtin import row_filter
from fl.tasks.builtin.tabular_data import TableOptions
from fl.tasks.data.summary import DataSummary
from fl.tasks.data.survey import Survey
from fl.tasks.interface.site import Site

MAX_PARTS = 64
_KINDS = [name for name, spec in ANALYSES.items() if not (spec.has_parts or spec.holds_out)]
_TYPES, _CODES = ("categories", "dates", "yes_no"), ("missing_values", "value_map")
_COLUMN_KEYS = "columns target time event by offset exposure weights trials entry strata complete_cases"
_ONLY_SHARED = {field.name for field in dataclasses.fields(TableOptions)} - {"columns", "filter", *_TYPES, *_CODES}
"""The centre authorises a path only in ``[task]`` itself, and all parts must read the same file in the same way."""

_latest: dict[str, dict[str, Any]] = {}
"""The cached properties of the latest study, by its ``repr``. A site creates it several times for each message."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Study(Analysis):
    """Several analyses of the same sites and the same version of their data, with one approval and one report."""

    kind: ClassVar[str] = "study"

    columns: tuple[str, ...] = ()
    """Not used: each analysis names its own."""

    analyses: tuple[Mapping[str, Any], ...] = dataclasses.field(hash=False)
    """The ``[[task.analyses]]`` tables: each has a unique ``id``, and the ``name`` and keys of a built-in analysis.

    A regression may add ``subgroups``, in each of which it estimates the effect of its ``treatment``.
    """

    def __post_init__(self) -> None:
        if known := _latest.get(repr(self)):
            vars(self).update(known)
            return
        if self.columns:
            raise ConfigError("task.columns is set in a study", hint="name the columns in each of task.analyses")
        if not self.analyses:
            raise ConfigError("task.analyses is empty", hint="add a [[task.analyses]] table with an id and a name")
        _check_used(to_dict(self), self._parts().values())
        super().__post_init__()
        _latest.clear()
        _latest[repr(self)] = {name: getattr(self, name) for name in ("expanded", "_used", "_union")}

    @functools.cached_property
    def expanded(self) -> dict[str, tuple[dict[str, Any], Analysis, Subgroup | None]]:
        """By name, each part's complete ``[task]`` table, its analysis, and its subgroup if it is one."""
        shared = {key: value for key, value in to_dict(self).items() if key != "analyses" and value}
        if self.group == "":  # it states that the rows are independent
            shared["group"] = ""
        found: dict[str, tuple[dict[str, Any], Analysis, Subgroup | None]] = {}

        def add(name: str, own: Mapping[str, Any], subgroup: Subgroup | None = None) -> Analysis:
            if len(found) == MAX_PARTS:
                raise ConfigError(f"the study has more than {MAX_PARTS} analyses and subgroups", hint="divide it")
            table = copy.deepcopy(_inherit(shared, own))
            part = _create(table)
            found[name] = table, part, subgroup
            return part

        for number, own in enumerate(map(dict, self.analyses), 1):
            name, treatment, subgroups = (own.pop(key, None) for key in ("id", "treatment", "subgroups"))
            if not (isinstance(name, str) and re.fullmatch(r"[a-z][a-z0-9_]{0,39}", name)) or name in found:
                raise ConfigError(
                    f"entry {number} of task.analyses has no valid id of its own",
                    hint='use up to 40 lower-case letters, digits and underscores, such as id = "model_1"',
                )
            with naming(name):
                parts = [add(name, own)]
                if treatment is not None or subgroups is not None:
                    types = _inherit(shared, own, [it for it in as_values(subgroups) if isinstance(it, str)])
                    for it in subgroup_effects.expand(name, parts[0], treatment, subgroups, types):
                        with naming(f"subgroup {it.by}"):
                            parts.append(add(it.name, it.restrict(own), it))
                _check_used(own, parts)
        return found

    def _parts(self) -> Mapping[str, Analysis]:
        return {name: part for name, (_, part, _) in self.expanded.items()}

    def _is_subgroup(self, name: str) -> bool:
        return self.expanded[name][2] is not None

    def subgroups(self) -> dict[str, Subgroup]:
        return {name: subgroup for name, (_, _, subgroup) in self.expanded.items() if subgroup}

    def subgroup_columns(self) -> set[str]:
        return {column for subgroup in self.subgroups().values() for column in subgroup.columns}

    def variables_of(self, columns: Collection[str]) -> list[str]:
        """Return the entries of ``subgroups`` that use any of these columns."""
        return list(dict.fromkeys(it.by for it in self.subgroups().values() if it.columns.intersection(columns)))

    def analyses_using(self, variable: str) -> list[str]:
        """Return the models and curves that read a subgroup variable's columns, and that no omission changes."""
        columns = {column for it in self.subgroups().values() if it.by == variable for column in it.columns}
        return [
            name
            for name, (_, part, subgroup) in self.expanded.items()
            if not subgroup and part.kind != "table_one" and columns.intersection(part.used_columns())
        ]

    def reduced_tables(self, omission: Omission) -> dict[str, dict[str, Any]]:
        """Return each Table 1 that an omission changes. It may have no column left."""
        if not omission.includes_table_one:
            return {}
        return {
            name: _table_one_without(table, omission.columns)
            for name, table in self._tables().items()
            if table["name"] == "table_one" and {*table["columns"], table.get("by")}.intersection(omission.columns)
        }

    def parts_without(self, omission: Omission) -> Mapping[str, Analysis]:
        """Return the parts that remain. Each has the rows that the owner has reviewed."""
        parts = dict(self._parts())
        if not omission.columns:
            return parts
        if not self.subgroup_columns().issuperset(omission.columns):
            raise TaskError("the query leaves out a column that defines no subgroup of the study", public=True)
        for name, subgroup in self.subgroups().items():
            if subgroup.columns.intersection(omission.columns):
                del parts[name]
        for name, table in self.reduced_tables(omission).items():
            if table["columns"]:
                parts[name] = _create(table)
            else:
                del parts[name]
        return parts

    def _nullable(self) -> Nullable:
        """Only the columns count, because each part reads its own rows."""
        return {name: () for part in self._parts().values() for name in part._nullable()}

    def _nullable_at(self, site: Site) -> Nullable:
        return {}

    def _tables(self) -> dict[str, Mapping[str, Any]]:
        """Return the ``[task]`` table with which each part would run alone."""
        return {name: table for name, (table, _, _) in self.expanded.items()}

    def combine(
        self, results: Mapping[str, dict[str, Any]], site_notes: Mapping[str, Sequence[str]], omission: Omission
    ) -> list[dict[str, Any]]:
        """Return the results of ``task.analyses``, each with its subgroups' table and their notes on sites."""
        combined = []
        reduced = self.reduced_tables(omission)
        for name, (table, part, subgroup) in self.expanded.items():
            if subgroup or name not in results:
                continue
            result = results[name]
            own = [(it, results.get(it.name)) for it in self.subgroups().values() if it.parent == name]
            if own:
                result = subgroup_effects.combine(result, own, self.variables_of(omission.columns))
            notes = [f"Subgroup {it.by}, {it.level}: {note}" for it, _ in own for note in site_notes.get(it.name, ())]
            if name in reduced:
                columns = ", ".join(column for column in omission.columns if column in part.used_columns())
                notes.append(
                    f"The table leaves out {columns}, because a site withholds these subgroups, and its own sums "
                    "would reveal them. With [secagg], the table is complete."
                )
            result = result | {"notes": [*result["notes"], *notes]}
            task = {key: value for key, value in reduced.get(name, table).items() if key != "path"}
            combined.append({"name": name, "task": task, "analysis": part.kind, **result})
        return combined

    def used_columns(self) -> tuple[str, ...]:
        return self._used

    @functools.cached_property
    def _used(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(column for part in self._parts().values() for column in part.used_columns()))

    def source(self) -> TableSource:
        return self._union

    @functools.cached_property
    def _union(self) -> TableSource:
        """The reader of all columns that the parts recode alike, for statistics and for partitioning."""
        readers = [part.source() for part in self._parts().values()]
        options: dict[str, Any] = {key: {} for key in (*_TYPES, *_CODES)}
        columns = []
        for name in (name for name in self.used_columns() if name != self.group):
            first, *others = (_entries(reader, name) for reader in readers if name in reader.used_columns())
            if all(first.get(key) == other.get(key) for other in others for key in _CODES):
                columns.append(name)
                for key, entry in first.items():
                    options[key][name] = entry
            elif name in self._filter_columns():
                raise ConfigError(f"the analyses recode {name} of task.filter differently", hint="recode it in [task]")
        options |= {key: getattr(self, key) for key in (*_ONLY_SHARED, "filter")}
        options |= {"columns": tuple(columns), "yes_no": tuple(options["yes_no"])}
        return WithoutTarget(**options, target=next(iter(columns), ""), hidden=(), missing="mean")

    def check_access(self, site: Site) -> None:
        for part in self._parts().values():
            part.check_access(site)

    def survey(self, site: Site) -> Survey:
        survey = self.source().survey(site)
        if survey.refused:
            return survey
        refused: dict[str, None] = {}
        faults: list[str] = []
        for part in self._parts().values():
            of_part = part.survey(site)
            refused |= dict.fromkeys(of_part.refused)
            faults += of_part._faults
        return dataclasses.replace(survey, refused=tuple(refused), _faults=tuple(faults))

    def data_summary(self, site: Site) -> DataSummary:
        parts = {name: part.data_summary(site) for name, part in self._parts().items()}
        refused = tuple(dict.fromkeys(reason for it in parts.values() for reason in it.refused))
        rows = (f"{name} uses {counted(it.training + it.evaluation, 'row')}" for name, it in parts.items())
        summary = self.source().data_summary(site)
        return dataclasses.replace(summary, refused=refused, notes=(*summary.notes, *(() if refused else rows)))

    def write_shard(self, source: Path | None, indices: I64, directory: Path, *, columns: Sequence[str] = ()) -> None:
        others = [name for name in self.used_columns() if name not in (*self.source().used_columns(), *columns)]
        super().write_shard(source, indices, directory, columns=[*columns, *others])

    def fields(self, step: Step) -> NoReturn:
        raise TaskError("a study has only the steps of its analyses", public=True)

    def answer(self, step: Step, rows: Rows) -> NoReturn:
        self.fields(step)

    def workflow(self, options: FitOptions) -> NoReturn:
        self.fields(Step(""))


def _create(table: Mapping[str, Any]) -> Analysis:
    part = registry.create(table["name"], {key: value for key, value in table.items() if key != "name"})
    assert isinstance(part, Analysis)
    return part


def _table_one_without(table: Mapping[str, Any], columns: Collection[str]) -> dict[str, Any]:
    """Return a Table 1 of the same rows whose sums and checksum do not depend on the values in ``columns``."""
    by = table.get("by")
    complete = table["columns"] if table.get("complete_cases") is True else table.get("complete_cases") or ()
    reduced = dict(table)
    reduced["columns"] = [name for name in table["columns"] if name not in columns and name != by]
    if complete:
        reduced["complete_cases"] = [name for name in complete if name not in columns]
    if by in columns:
        del reduced["by"]
    if required := [f"!is.na({quote(name)})" for name in columns if name == by or name in complete]:
        reduced["filter"] = [*table["filter"], " & ".join(required)]
    return _inherit({key: reduced.pop(key) for key in _ONLY_SHARED & table.keys()}, reduced)


def _check_used(table: Mapping[str, Any], parts: Iterable[Analysis]) -> None:
    used = sorted({column for part in parts for column in part.used_columns()})
    for key in (*_TYPES, *_CODES):
        if unused := [column for column in _by_column(key, table.get(key), ()) if column not in used]:
            hint = unknown("column", unused[0], used).hint
            raise ConfigError(f"task.{key} names {unused[0]}, which no analysis uses", hint=hint)


def _inherit(shared: Mapping[str, Any], own: Mapping[str, Any], more: Sequence[str] = ()) -> dict[str, Any]:
    """Return a part's table with the study's criteria, and the types and codes of its columns and of ``more``."""
    if own.get("name") not in _KINDS:
        raise ConfigError(f"name is {own.get('name')!r}, must be one of {', '.join(_KINDS)}")
    if misplaced := sorted(own.keys() & _ONLY_SHARED):
        raise ConfigError(f"{misplaced[0]} applies to the whole study", hint="move it to [task]")
    table = {**shared, **own, "filter": [*as_values(shared.get("filter", ())), *as_values(own.get("filter", ()))]}
    named, target = [*_named_columns(table), *more], str(expanded(table).get("target"))
    typed = {target, *(column for key in _TYPES for column in _by_column(key, own.get(key), ()))}
    for key in (*_TYPES, *_CODES):
        inherits = [column for column in named if key in _CODES or column not in typed]
        entries = {name: it for name, it in _by_column(key, shared.get(key), named).items() if name in inherits}
        entries |= {name: it for name, it in _by_column(key, own.get(key), named).items() if name in named}
        table[key] = list(entries) if key == "yes_no" else entries
    if target in shared.get("categories", ()) and table.get("family", "binomial") == "binomial":
        table.setdefault("classes", shared["categories"][target])
    return {key: value for key, value in table.items() if value or key not in (*_TYPES, *_CODES)}


def _named_columns(table: Mapping[str, Any]) -> list[str]:
    trees = row_filter.criteria(list(map(str, table["filter"])))
    trees += [parse(str(table["formula"]), "task.formula")] if table.get("formula") else []
    names = [name for key in _COLUMN_KEYS.split() for name in as_values(table.get(key, ())) if isinstance(name, str)]
    return [*filter(None, names), *(name for tree in trees for name in tree.columns)]


def _entries(reader: TableSource, column: str) -> dict[str, Any]:
    """Return a column's type and codes, by their keys."""
    options = vars(reader._types()) | {key: getattr(reader, key) for key in _CODES}
    return {key: it[column] for key, value in options.items() if column in (it := _by_column(key, value, [column]))}


def _by_column(key: str, value: Any, columns: Sequence[str]) -> dict[str, Any]:
    """Return a key's entries by column. A list of missing values applies to all ``columns``."""
    if isinstance(value, list | tuple) and key in ("yes_no", "missing_values"):
        return dict.fromkeys(map(str, value)) if key == "yes_no" else {name: list(value) for name in columns}
    if value is not None and (key == "yes_no" or not isinstance(value, Mapping)):
        raise ConfigError(f"task.{key} is {value!r}, must be a {'list' if key == 'yes_no' else 'table'}")
    return dict(value or {})
