"""Explains a site's effective policy and finds its gaps, for ``fl site policy check``, enrolment and the status.

No text here states a protection that the site does not enforce. Where any custom code may run, the rules about data
and privacy are described as applying only to tasks that follow them.
"""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Mapping, Sequence
from typing import Any

from edge import datasets
from edge.datasets import Dataset
from edge.datasets._hints import how_to_declare
from edge.egress import ledger_guard
from edge.home import Home
from edge.status.usage import Usage
from fl.config import DOCUMENTED_KEYS, to_dict
from fl.config._task_specs import ANALYSIS_KINDS
from fl.console import human_bytes, human_seconds
from fl.errors import FLError
from fl.policy import _history
from fl.policy.loader import Policy, _keys_after
from fl.policy.reloading import _lost_version, current
from fl.system.text import counted

Row = tuple[str, str]

UNVERSIONED = (
    "this site has no version 2 policy: custom code can bypass its privacy rules, minimum counts do not apply to "
    "training, small counts are not suppressed, and without a data_dir a run can read any file; "
    "run fl site policy upgrade"
)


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
        if not current(home.policy).is_strict:
            found += [*_loss_warnings(home), UNVERSIONED]
    except FLError as err:
        found.append(f"all work is refused: {err.message}; see fl site policy check")
    else:
        try:
            datasets.load(home)
        except FLError as err:
            found.append(f"all work is refused: {err.message}; see fl site dataset check")
    return found + ledger_guard.alerts(home)


def _loss_warnings(home: Home) -> list[str]:
    if not (version := _lost_version(home.policy)):
        return []
    return [
        f"this site has lost its version {version} policy, and works without it; restore {home.policy}, "
        f"or confirm the change with {_history.OPEN}"
    ]


def gaps(policy: Policy, offered: Mapping[str, Dataset]) -> list[Gap]:
    """Return the gaps of a policy, the most serious first."""
    found = [] if policy.is_strict else [Gap("version", UNVERSIONED)]
    if policy.allows_any_code:
        unused = " and apps.trusted_keys has no effect" if policy.apps.trusted_keys else ""
        bypassed = policy.protection_key or "this policy"
        text = f"any custom code may run{unused}; such code can bypass {bypassed} and send out raw data"
        found.append(Gap("apps.allow", f"{text}; set apps.allow"))
    if policy.privacy.has_budget and not policy.needs_noise:
        key = "privacy.allow_unprotected" if policy.is_strict else "privacy.required"
        text = "work without differential privacy is allowed, so the privacy budget is no bound on what runs reveal"
        found.append(Gap(key, f"{text}; change {key}"))
    if policy.requires_noise and policy.privacy.epsilon is None:
        found.append(Gap("privacy.epsilon", "runs can spend any ε in total; set privacy.epsilon"))
    if policy.serving.models and not policy.serving.keys:
        found.append(Gap("serving.keys", "every release is refused, because no signer is trusted; set serving.keys"))
    for kind, spec in ANALYSIS_KINDS.items():
        if spec.needs_opt_in and kind in policy.analysis_limits.allowed:
            found.append(Gap("analyses.allow", f"with {kind} in analyses.allow, the centre receives {spec.discloses}"))
    if policy.analyses.site_estimates:
        found.append(Gap("analyses.site_estimates", "with analyses.site_estimates, masks do not hide site estimates"))
    if not policy.is_strict:
        return found
    if policy.analysis_limits.allowed and not (
        policy.data.secagg_only or policy.secagg.required or policy.requires_noise
    ):
        found.append(Gap("data.secagg_only", "an analysis can ask for this site's own sums; set data.secagg_only"))
    if policy.data.min_rows <= 1 and not policy.data.min_people:
        found.append(Gap("data.min_rows", "an update or a statistic can come from a single row; set data.min_rows"))
    if policy.data.min_cell <= 1:
        found.append(Gap("data.min_cell", "a count of 1 can reveal a person; raise data.min_cell"))
    if policy.controls_selections and not (policy.approvals.hold_small_changes or policy.needs_noise):
        text = "exact results from before and after a person is added, removed or corrected reveal that person"
        found.append(Gap("approvals.hold_small_changes", f"{text}; set approvals.hold_small_changes = true"))
    if not offered:
        found.append(Gap("datasets", f"the site offers no data yet; declare a dataset: {how_to_declare()}"))
    needs_id = "data.min_people" if policy.data.min_people else ""
    needs_id = "privacy.protects" if policy.privacy.protects == "patient" else needs_id
    for name, dataset in offered.items():
        access = dataset.access(policy)
        if needs_id and not (access.id_column or policy.privacy.group):
            found.append(Gap("id_column", f"dataset {name} has no id_column, so {needs_id} refuses work on it"))
        if access.columns is None:
            found.append(Gap("columns", f"runs may use every column of dataset {name}; if it is a table, set columns"))
    return found


def settings(policy: Policy) -> dict[str, Any]:
    """Return the settings in force under their documented keys, without those that the policy's version ignores."""
    found = to_dict(policy)
    found["privacy"]["required"] = found["secagg"]["privacy_required"] = policy.requires_noise
    for table, key, _ in _keys_after(policy.version):
        found[table].pop(key, None)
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
        ("policy version", f"{policy.version}" if policy.is_strict else "none; fl site policy upgrade converts it"),
        *policy.apps.describe(
            approvals=policy.approvals, allows_any_code=policy.allows_any_code, is_strict=policy.is_strict
        ),
        *([] if offered is None else _dataset_rows(policy, offered)),
        *policy.data.describe(is_strict=policy.is_strict),
        ("small data changes", _small_changes(policy)),
        *policy.analyses.describe(limits=policy.analysis_limits, has_approvals=policy.approvals.enabled),
        *policy.privacy.describe(needs_noise=policy.needs_noise),
        *(("", line) for line in spending),
        *policy.secagg.describe(),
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
    if policy.secagg.required or policy.data.secagg_only or policy.needs_noise:
        return "progress", f"{states}, but not the fraction done"
    return "progress", f"{states}; without masks or noise, also the tenths done"


def _dataset_rows(policy: Policy, offered: Mapping[str, Dataset]) -> list[Row]:
    if not offered:
        return [("datasets", "none, so tasks read no files" if policy.is_strict else "none")]
    found = []
    for name, dataset in offered.items():
        access = dataset.access(policy)
        facts = [
            f"{dataset.path}" if dataset.name else f"{dataset.path} (data_dir)",
            f"projects: {listed(dataset.projects)}",
            f"columns: {listed(access.columns)}",
            *([f"id column: {access.id_column}"] if access.id_column else []),
            *([f"population: {dataset.population}"] if dataset.population else []),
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
