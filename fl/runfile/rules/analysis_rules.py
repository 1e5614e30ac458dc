"""The settings of a run file that an analysis does not support, or would ignore."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from fl.config.fields import default_of
from fl.config.task_specs import analysis_spec
from fl.config.unmasked import UNMASKED_HINT
from fl.data.formula import is_intercept_only
from fl.errors import ConfigError
from fl.runfile.sections import AnalysisSection, RoundConfig
from fl.secagg.parameters import MIN_SITES
from fl.system.text import counted
from fl.tasks import registry

USED_KEYS: Mapping[str, tuple[str, ...]] = {
    "run": ("name", "seed", "dataset", "purpose", "keep_loaded"),
    "round": (
        "sites",
        "min_online",
        "attempts",
        "wait_s",
        "owner_wait_s",
        "outage_wait_s",
        "rejoin_s",
        "deadline_s",
        "deadline_min_s",
        "deadline_max_s",
        "deadline_grows",
    ),
    "evaluation": ("metrics",),
    "secagg": ("suite", "stage_deadline_s", "clip_grows"),
    "privacy": ("epsilon", "delta", "protects", "mode", "spare_rounds", "question_epsilon"),
    "training": (),
    "strategy": (),
    "personalisation": (),
    "baseline": (),
    "data": (),
    "journal": (),
}
"""For each table of which an analysis uses only a part: the keys that it uses."""

_HINTS = {
    "run.rounds": "leave it out: a regression iterates until it converges, and gbdt has task.trees",
    "round.cohort": "leave it out: all sites take part, or those of round.sites",
    "evaluation.intervals": "leave it out; fl model evaluate --intervals gives those of the model's test metrics",
    "round.quorum": "use analysis.quorum",
    "[data]": "leave it out: an analysis computes the statistics that it needs",
    "[training]": "leave it out: the options of an analysis are in [task]",
}

_STORED_TABLES = frozenset({"run", "training", "round", "evaluation", "journal", "analysis"})


def check(sections: Mapping[str, Any]) -> None:
    """Reject the settings that an analysis does not support, and those that it ignores unless they have their default.

    Args:
        sections: The fields of a ``RunConfig``, by name.

    Raises:
        ConfigError: Naming the key and an alternative.
    """
    name, privacy, holdout = sections["task"]["name"], sections["privacy"], sections["holdout"]
    metrics, rounds = sections["evaluation"].metrics, sections["round"]
    if name in registry.BUILT_IN and name not in registry.ANALYSES:
        raise ConfigError(
            f"[analysis] is set, but the task {name} is trained in rounds",
            hint=f"leave the table out, or use one of the tasks {', '.join(registry.ANALYSES)}",
            code="conflict",
            key="analysis",
        )
    spec = analysis_spec(name)
    if holdout and not holdout.is_empty and is_intercept_only(sections["task"]):
        message = "[holdout] would only remove rows, because a fit with only an intercept has no model to test"
        raise ConfigError(message, hint="leave the table out", code="conflict", key="holdout")
    if privacy and spec.why_not_private:
        message = f"the task {name} does not support [privacy]: {spec.why_not_private}"
        raise ConfigError(message, hint=spec.private_hint, code="conflict", key="privacy")
    if privacy and (option := next(filter(sections["task"].get, spec.not_private), None)):
        message = f"task.{option} does not support [privacy], because it needs exact counts"
        raise ConfigError(message, hint="leave one of them out", code="conflict", key="privacy")
    if privacy and (privacy.mode == "central" or privacy.protects == "site"):
        key = 'mode "central"' if privacy.mode == "central" else 'protects "site"'
        raise ConfigError(
            f"the task {name} does not support privacy.{key}: its sites add the noise, for each record or patient",
            hint="leave the key out",
        )
    if not spec.has_model and (metrics or (holdout and not holdout.is_empty)):
        key = "evaluation.metrics" if metrics else "[holdout]"
        raise ConfigError(
            f"{key} is set, but the task {name} has no model to evaluate", hint="leave it out", code="no_model"
        )
    for table, key in _changed_keys(sections):
        _check_key(name, table, key)
    if rounds.sites:
        check_site_count(len(set(rounds.sites)), sections["analysis"], rounds, is_masked=bool(sections["secagg"]))


def check_site_count(sites: int, section: AnalysisSection, round: RoundConfig, *, is_masked: bool) -> None:
    """Reject an analysis that would wait in vain, because it needs more than this many sites.

    Raises:
        ConfigError: Naming the setting.
    """
    for setting, needed in (
        ("[secagg]", MIN_SITES if is_masked else 1),
        ("analysis.quorum", section.quorum if isinstance(section.quorum, int) else 1),
        ("round.min_online", round.min_online),
    ):
        if needed > sites:
            fix = UNMASKED_HINT if setting == "[secagg]" else f"lower {setting}"
            raise ConfigError(
                f"{setting} needs {counted(needed, 'site')}, but the analysis has only {sites}",
                hint=f"add sites, or {fix}",
            )


def check_written(tables: Mapping[str, Any]) -> None:
    """Reject the ignored keys of a valid run file, even those with their default value, such as ``rounds = 10``.

    A stored configuration has all of ``_STORED_TABLES`` with their defaults, and is exempt.
    """
    if not tables.keys() >= _STORED_TABLES:
        for table in USED_KEYS:
            for key in tables.get(table) or ():
                _check_key(tables["task"]["name"], table, key)


def _changed_keys(sections: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    if sections["strategy"] != {"name": "fedavg"}:
        yield "strategy", "name"
    yield from ((table, "") for table in ("personalisation", "baseline", "data") if sections[table])
    for table in USED_KEYS:
        section = sections[table]
        for field in dataclasses.fields(section) if dataclasses.is_dataclass(section) else ():
            default = default_of(field)
            is_copy = (table, field.name) == ("training", "metrics")  # of evaluation.metrics
            if getattr(section, field.name) != default and not is_copy:
                yield table, field.name


def _check_key(task: str, table: str, key: str) -> None:
    if key not in USED_KEYS[table]:
        setting = f"{table}.{key}" if USED_KEYS[table] else f"[{table}]"
        raise ConfigError(
            f"{setting} does not apply to the task {task}, which is fitted from sums and not trained in rounds",
            hint=_HINTS.get(setting, "leave it out"),
        )
