"""Explains a site's effective policy and finds its gaps, for ``fl site policy check``, enrolment and the status.

No text here states a protection that the site does not enforce. Where any custom code may run, the rules about data
and privacy are described as applying only to tasks that follow them.
"""

from __future__ import annotations

import dataclasses
import datetime
from collections.abc import Mapping, Sequence
from typing import Any

from edge import datasets, ledger_guard
from edge.datasets import Dataset
from edge.home import Home
from edge.policy import VERSION, VERSION_2_KEYS, Policy, current
from edge.usage import Usage
from fl.config import DOCUMENTED_KEYS, time_windows, to_dict
from fl.config._task_specs import ANALYSIS_KINDS, CUSTOM
from fl.console import human_bytes, human_seconds
from fl.errors import FLError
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
        if current(home.policy).version < VERSION:
            found.append(UNVERSIONED)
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
    found = [] if policy.version >= VERSION else [Gap("version", UNVERSIONED)]
    if policy.allows_any_code:
        unused = " and apps.trusted_keys has no effect" if policy.apps.trusted_keys else ""
        bypassed = policy.protection_key or "this policy"
        text = f"any custom code may run{unused}; such code can bypass {bypassed} and send out raw data"
        found.append(Gap("apps.allow", f"{text}; set apps.allow"))
    if policy.privacy.has_budget and not refuses_unprotected(policy):
        key = "privacy.allow_unprotected" if policy.version >= VERSION else "privacy.required"
        text = "work without differential privacy is allowed, so the privacy budget is no bound on what runs reveal"
        found.append(Gap(key, f"{text}; change {key}"))
    if policy.requires_noise and policy.privacy.epsilon is None:
        found.append(Gap("privacy.epsilon", "runs can spend any ε in total; set privacy.epsilon"))
    if policy.serving.models and not policy.serving.keys:
        found.append(Gap("serving.keys", "every release is refused, because no signer is trusted; set serving.keys"))
    for kind, spec in ANALYSIS_KINDS.items():
        if spec.needs_opt_in and kind in policy.analysis_limits.allowed:
            found.append(Gap("analyses.allow", f"with {kind} in analyses.allow, the centre receives {spec.discloses}"))
    if policy.version < VERSION:
        return found
    if policy.analysis_limits.allowed and not (
        policy.data.secagg_only or policy.secagg.required or policy.requires_noise
    ):
        found.append(Gap("data.secagg_only", "an analysis can ask for this site's own sums; set data.secagg_only"))
    if policy.data.min_rows <= 1 and not policy.data.min_people:
        found.append(Gap("data.min_rows", "an update or a statistic can come from a single row; set data.min_rows"))
    if policy.data.min_cell <= 1:
        found.append(Gap("data.min_cell", "a count of 1 can reveal a person; raise data.min_cell"))
    if not offered:
        found.append(Gap("datasets", "the site offers no data yet; declare a dataset: fl site dataset add NAME PATH"))
    needs_id = "data.min_people" if policy.data.min_people else ""
    needs_id = "privacy.protects" if policy.privacy.protects == "patient" else needs_id
    for name, dataset in offered.items():
        access = dataset.access(policy)
        if needs_id and not (access.id_column or policy.privacy.group):
            found.append(Gap("id_column", f"dataset {name} has no id_column, so {needs_id} refuses work on it"))
        if access.columns is None:
            found.append(Gap("columns", f"runs may use every column of dataset {name}; if it is a table, set columns"))
    return found


def refuses_unprotected(policy: Policy) -> bool:
    """Return whether the site's request pipeline refuses work without differential privacy."""
    return policy.requires_noise or policy.privacy.needs_noise(policy.version)


def settings(policy: Policy) -> dict[str, Any]:
    """Return the settings in force under their documented keys, without those that the policy's version ignores."""
    found = to_dict(policy)
    found["privacy"]["required"] = found["secagg"]["privacy_required"] = policy.requires_noise
    for name in ("apps", "approvals", "data", "privacy"):
        ignored = VERSION_2_KEYS[name] if policy.version < VERSION else ()
        found[name] = {DOCUMENTED_KEYS.get(key, key): value for key, value in found[name].items() if key not in ignored}
    return found


def protection_rows(policy: Policy, offered: Mapping[str, Dataset] | None, spending: Sequence[str] = ()) -> list[Row]:
    """Return the rows about code, data and privacy.

    Args:
        policy: The policy.
        offered: The site's datasets; ``None`` omits their rows.
        spending: What the privacy ledgers show, one line each.
    """
    is_current = policy.version >= VERSION
    return [
        ("policy version", f"{policy.version}" if is_current else "none; fl site policy upgrade converts it"),
        *_code_rows(policy),
        *([] if offered is None else _dataset_rows(policy, offered)),
        *_data_rows(policy),
        *_analysis_rows(policy),
        ("differential privacy", _privacy(policy)),
        *(("", line) for line in spending),
        ("secure aggregation", _secagg(policy)),
        *_serving_rows(policy),
    ]


def policy_rows(policy: Policy, usage: Usage, now: datetime.datetime) -> list[Row]:
    """Return the rows of ``fl site policy check`` that depend only on the policy and on today's usage."""
    return [*protection_rows(policy, None), *resource_rows(policy, usage, now)]


def _code_rows(policy: Policy) -> list[Row]:
    apps, approvals = policy.apps, policy.approvals
    listed = [("", digest) for digest in apps.allow or ()]
    count = f"{len(listed)} allowed" if listed else "none"
    if policy.allows_any_code:
        count = "any; custom code can bypass all rules about data and privacy below"
    elif listed:
        count += "; the rules about data and privacy below hold only if that code follows them"
    if policy.version < VERSION:
        return [("apps", count), *listed]
    if not listed and not policy.allows_any_code and (apps.trusted_keys or approvals.enabled):
        ways = " or ".join(["signed"] * bool(apps.trusted_keys) + ["approved"] * approvals.enabled)
        count = f"only if {ways}; the rules about data and privacy below hold only if that code follows them"
    pending = "every study" if approvals.every_study else "code, projects, columns and analyses outside the policy"
    return [
        ("built-in tasks", "allowed" if apps.builtin else "only if their app is listed" if listed else "not allowed"),
        ("custom code", count),
        *listed,
        *(("trusted key", key) for key in apps.trusted_keys),
        ("approvals", f"needed for {pending}" if approvals.enabled else "off"),
    ]


def _dataset_rows(policy: Policy, offered: Mapping[str, Dataset]) -> list[Row]:
    if not offered:
        is_confined = policy.version >= VERSION
        return [("datasets", "none, so tasks read no files" if is_confined else "none")]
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


def _data_rows(policy: Policy) -> list[Row]:
    data, is_current = policy.data, policy.version >= VERSION
    minimums = [f"{data.min_rows} rows"] * (data.min_rows > 1)
    minimums += [counted(data.min_people, "person", "people")] if data.min_people else []
    scope = "for training, evaluation and queries" if is_current else "for queries only, not for training"
    is_suppressed = is_current and data.min_cell > 1
    queries = ["no daily limit" if data.questions_per_day is None else f"at most {data.questions_per_day} per day"]
    queries += ["only with secure aggregation"] * data.secagg_only
    holdouts = ["any"] if data.holdouts == "any" else data.holdouts or ()
    return [
        ("minimum data", f"{' and '.join(minimums)}, {scope}" if minimums else "none"),
        ("small counts", f"suppressed below {data.min_cell}" if is_suppressed else "not suppressed"),
        ("queries", ", ".join(queries)),
        *(("holdouts", holdout if isinstance(holdout, str) else holdout.describe()) for holdout in holdouts),
        *(("base models", f"{directory}") for directory in data.model_dirs),
    ]


def _analysis_rows(policy: Policy) -> list[Row]:
    table, limits, has_approvals = policy.analyses, policy.analysis_limits, policy.approvals.enabled
    if not (limits.allowed or has_approvals):
        return [("analyses", "none")]
    allowed = ", ".join(limits.allowed) + "; others if approved" * has_approvals
    bounds = [f"at most {limits.terms_per_row:g} terms per row"] if limits.terms_per_row else []
    if limits.sums:
        usual = limits.sums[CUSTOM]
        others = "".join(f" ({kind}: {sums})" for kind, sums in limits.sums.items() if sums != usual)
        bounds.append(f"at most {counted(usual, 'sum')} per fit{others}")
    bounds += [f"time steps of at least {table.min_time_step:g}"] if table.min_time_step else []
    bounds += [f"trees of depth at most {table.max_depth}"] if table.max_depth else []
    people = counted(table.min_cell, "person", "people")
    cells = f"refused if a category has fewer than {people}" if table.min_cell > 1 else ""
    return [
        ("analyses", allowed if limits.allowed else "only if approved"),
        *([("", ", ".join(bounds))] if bounds else []),
        ("", cells or "small counts in their sums are not suppressed"),
    ]


def _privacy(policy: Policy) -> str:
    privacy = policy.privacy
    limits = [] if privacy.epsilon is None else [f"ε = {privacy.epsilon:g} in total"]
    limits += [] if privacy.epsilon_per_run is None else [f"ε = {privacy.epsilon_per_run:g} per run"]
    budget = f"private runs may spend {' and '.join(limits)}, per {privacy.protects}" if limits else "no budget"
    return f"{'required' if refuses_unprotected(policy) else 'not required'}; {budget}"


def _secagg(policy: Policy) -> str:
    secagg = policy.secagg
    text = f"required = {str(secagg.required).lower()}, min_sites = {secagg.min_sites}"
    return f"{text}, min_aggregate = {secagg.min_aggregate}" + ("" if secagg.required else "; updates may be unmasked")


def _serving_rows(policy: Policy) -> list[Row]:
    serving = policy.serving
    if not serving.models:
        return []
    shared = "request counts, latency and drifted inputs" if serving.share_metrics else "only versions and states"
    return [
        ("served models", ", ".join(serving.models)),
        *(("release key", key) for key in serving.keys),
        ("serving metrics", f"the centre receives {shared}"),
    ]


def resource_rows(policy: Policy, usage: Usage, now: datetime.datetime) -> list[Row]:
    """Return the rows about hours, traffic, GPU time and votes."""
    found = []
    for name in ("work", "transfer"):
        allowed = policy.hours.windows(name)
        is_open = time_windows.is_open(allowed, now)
        text = "at any hour" if not allowed else ", ".join(window.text for window in allowed)
        found.append((f"{name} hours", text))
        if allowed:
            found.append(("", "open now" if is_open else f"closed now; opens {time_windows.opens_next(allowed, now)}"))
    limits = policy.limits
    for text, rate in (("upload", limits.upload_mbit_per_s), ("download", limits.download_mbit_per_s)):
        found.append((text, "no limit" if rate is None else f"at most {rate:g} Mbit/s"))
    left = usage.bytes_left(now)
    per_day = limits.mib_per_day
    found.append(("daily traffic", "no limit" if left is None else f"{per_day:g} MiB, {human_bytes(left)} left"))
    gpu_s, minutes = usage.gpu_left_s(now=now), limits.gpu_minutes_per_day
    text = "no limit" if gpu_s is None or minutes is None else f"{minutes:g} min, {human_seconds(gpu_s)} left"
    found.append(("daily GPU time", text))
    for metric, bounds in policy.vote.items():
        wanted = " and ".join(f"{bound.replace('_', ' ')} {value}" for bound, value in bounds.items())
        found.append(("vote", f"yes only if {metric} is {wanted}"))
    return found
