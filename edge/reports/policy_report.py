"""Explains a site's effective policy and finds its gaps, for ``fl site policy check``, enrolment and the status.

No text here states a protection that the site does not enforce. Where any custom code may run, the rules about data
and privacy are described as applying only to tasks that follow them.
"""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from edge.home import Home
from edge.owner import closed_policy, datasets
from edge.owner.datasets import Dataset
from edge.owner.datasets.hints import how_to_declare
from edge.owner.egress import ledger_guard
from edge.reports import openings
from edge.status.usage import Usage
from fl.config import DOCUMENTED_KEYS, to_dict
from fl.config.task_specs import ANALYSIS_KINDS
from fl.console import human_bytes, human_seconds
from fl.errors import FLError
from fl.policy.loader import Policy
from fl.policy.reloading import current
from fl.system.text import counted

Row = tuple[str, str]

ANY_CODE = 'this site runs any uploaded code, which can send out raw data; remove apps.allow = "any" from its policy'


@dataclasses.dataclass(frozen=True, slots=True)
class Gap:
    """Something that a policy does not protect, or a setting that cannot work."""

    key: str
    """The setting that closes the gap."""

    message: str


def offered_data(home: Home) -> Mapping[str, Dataset]:
    """Return the datasets with a path that the site offers; a site that has not joined has no ``data_dir``.

    Raises:
        ConfigError, RefusedError: If ``site.toml`` or ``datasets.toml`` is invalid.
    """
    offered = datasets.offered(home, home.site()) if home.site_file.exists() else datasets.load(home)
    return {name: dataset for name, dataset in offered.items() if dataset.path is not None}


def warnings(home: Home) -> list[str]:
    """Return what the owner must know at start-up and in the status. An invalid file is a warning, not an error."""
    found = []
    try:
        if current(home.policy).apps.allows_any_code:
            found.append(ANY_CODE)
        if closed_policy.is_unacknowledged(home):
            found.append(closed_policy.NOTICE)
    except FLError as err:
        found.append(f"all work is refused: {err.message}; see fl site policy check")
    else:
        try:
            datasets.load(home)
        except FLError as err:
            found.append(f"all work is refused: {err.message}; see fl site dataset check")
    return found + ledger_guard.alerts(home)


def gaps(policy: Policy, offered: Mapping[str, Dataset]) -> list[Gap]:
    """Return the gaps of a policy, the most serious first."""
    return [*_opened(policy), *_of_settings(policy), *_of_datasets(policy, offered)]


def _opened(policy: Policy) -> Iterator[Gap]:
    """Yield a gap for each key that allows more than its default."""
    for opening in openings.in_policy(policy):
        yield Gap(opening.key, opening.warning)
    kinds = policy.analyses.allow
    for kind in kinds:
        if ANALYSIS_KINDS[kind].needs_opt_in:
            text = f"with {kind} in analyses.allow, the centre receives {ANALYSIS_KINDS[kind].discloses}"
            yield Gap("analyses.allow", text)
    if kinds and policy.secagg.allows_unmasked() and not (policy.data.secagg_only or policy.requires_noise):
        yield Gap("data.secagg_only", "an analysis can ask for this site's own sums; set data.secagg_only")


def _of_settings(policy: Policy) -> Iterator[Gap]:
    if policy.apps.allows_any_code and policy.apps.trusted_keys:
        yield Gap("apps.trusted_keys", 'apps.trusted_keys has no effect while apps.allow = "any"')
    if policy.requires_noise and policy.privacy.epsilon is None:
        yield Gap("privacy.epsilon", "runs can spend any ε in total; set privacy.epsilon")
    if policy.serving.models and not policy.serving.keys:
        yield Gap("serving.keys", "every release is refused, because no signer is trusted; set serving.keys")


def _of_datasets(policy: Policy, offered: Mapping[str, Dataset]) -> Iterator[Gap]:
    if not offered:
        yield Gap("datasets", f"the site offers no data yet; declare a dataset: {how_to_declare()}")
    needs_id = "data.min_people" if policy.data.min_people else ""
    needs_id = "privacy.protects" if policy.privacy.protects == "patient" else needs_id
    for name, dataset in offered.items():
        access = dataset.access(policy)
        if needs_id and policy.data.groups == "declared" and not (access.id_column or policy.privacy.group):
            yield Gap("id_column", f"dataset {name} has no id_column, so {needs_id} refuses work on it")
        if access.columns is None:
            yield Gap("columns", f"runs may use every column of dataset {name}; if it is a table, set columns")


def settings(policy: Policy) -> dict[str, Any]:
    """Return the settings in force under their documented keys."""
    found = to_dict(policy)
    found["privacy"]["required"] = found["secagg"]["privacy_required"] = policy.requires_noise
    found["data"] = {DOCUMENTED_KEYS.get(key, key): value for key, value in found["data"].items()}
    return found


def protection_rows(policy: Policy, offered: Mapping[str, Dataset] | None, spending: Sequence[str] = ()) -> list[Row]:
    """Return the rows about code, data and privacy.

    Args:
        policy: The policy.
        offered: The site's datasets; ``None`` omits their rows.
        spending: What the privacy ledgers show, one line each.
    """
    return [
        *policy.apps.describe(approvals=policy.approvals),
        *([] if offered is None else _dataset_rows(policy, offered)),
        *policy.data.describe(),
        ("small data changes", _small_changes(policy)),
        *policy.analyses.describe(has_approvals=policy.approvals.enabled),
        *policy.privacy.describe(needs_noise=policy.needs_noise),
        *(("", line) for line in spending),
        *policy.secagg.describe(has_approvals=policy.approvals.enabled),
        _progress_row(policy),
        *policy.serving.describe(),
    ]


def _small_changes(policy: Policy) -> str:
    key = "approvals.hold_small_changes"
    if policy.needs_noise:
        return f"no exact result leaves, so {key} has no effect"
    if not policy.holds_small_changes:
        return f"not held; that needs {key} = true" + ("" if policy.data.min_cell > 1 else " and data.min_cell above 1")
    outcome = "wait for you" if policy.approvals.enabled else "are refused"
    people = counted(policy.data.min_cell, "person", "people")
    return f"exact analyses and statistics {outcome} if fewer than {people} have changed ({key})"


def _progress_row(policy: Policy) -> Row:
    states = "the centre sees whether a request is queued, starting or working"
    may_be_unmasked = policy.secagg.allows_unmasked(is_approved=policy.approvals.enabled)
    if not may_be_unmasked or policy.data.secagg_only or policy.needs_noise:
        return "progress", f"{states}, but not the fraction done"
    return "progress", f"{states}; without masks or noise, also the tenths done"


def _dataset_rows(policy: Policy, offered: Mapping[str, Dataset]) -> list[Row]:
    if not offered:
        return [("datasets", "none, so tasks read no files" if policy.data.paths == "declared" else "none")]
    found = []
    for name, dataset in offered.items():
        access = dataset.access(policy)
        facts = [
            f"{dataset.path}" if dataset.name else f"{dataset.path} (data_dir)",
            f"projects: {listed(dataset.projects)}",
            f"columns: {listed(access.columns)}",
            *([f"id column: {access.id_column}"] if access.id_column else []),
            *([f"population: {dataset.population}"] if dataset.population else []),
            *(["unmasked results allowed"] if dataset.allow.unmasked and not policy.secagg.required else []),
        ]
        found.append((f"dataset {name}", "; ".join(facts)))
    return found


def listed(names: Sequence[str] | None) -> str:
    """Format an allow list, in which ``None`` allows everything."""
    return "all" if names is None else ", ".join(names) or "none"


def resource_rows(policy: Policy, usage: Usage, now: datetime.datetime) -> list[Row]:
    """Return the rows about hours, traffic, GPU time and votes."""
    left = human_bytes(usage.bytes_left(now) or 0), human_seconds(usage.gpu_left_s(now=now) or 0)
    found = [*policy.hours.describe(now), *policy.limits.describe(*left)]
    for metric, bounds in policy.vote.items():
        wanted = " and ".join(f"{bound.replace('_', ' ')} {value}" for bound, value in bounds.items())
        found.append(("vote", f"yes only if {metric} is {wanted}"))
    return found
