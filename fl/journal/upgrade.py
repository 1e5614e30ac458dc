"""Translates what earlier releases wrote into a journal and its ``config.json``. No other module knows those formats.

A journal is never rewritten, because its lines form a hash chain that starts with the digest of ``config.json``.
Everything here therefore runs on reading, after that digest has been checked.
"""

from __future__ import annotations

import base64
import contextlib
import datetime
import os
import re
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.causes import PENDING, Cause, Reason
from fl.metrics import direction_of

POSITION_FINGERPRINT = "older-release"
"""In a journal or a lineage: the fingerprint of a site of 0.1.0, which split by position in every run."""

_MODEL_OF_CENTRE = re.compile(r"(/[^\0]*)/(models/\d+\.safetensors|runs/[^/]+/(?:rounds/\d+|files)/[^\0]+)")
_PINNED = "/."
"""A prefix that does not change the meaning of an absolute path, and that no earlier release wrote."""
_MOVED_MODULES = {"fl.flower.apps.snapshots": "fl.flower.apps.resume.snapshots"}
_LOWER_IS_BETTER = re.compile(
    r"loss|error|perplexity|mse|mae|brier|deviance|mape|msle|entropy|hausdorff|distance"
    r"|(?<![a-z])(err|nll|bce|ece|wer|cer|fpr|fnr|mase|crps|hd95)(?![a-z])"
)

_TAG = re.compile(r" \[cause: [a-z_]{1,32}\]")
_RETRY_TIME = re.compile(r" \[again from (\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ)\]$")
_DECLINES = {
    Cause.OUT_OF_RANGE: r"exceeds the proposed ranges",
    Cause.OVER_CAP: r"exceeds the counted cap",
}
_REPLY_WORDINGS = {
    Cause.APPROVAL: r"waiting for the owner's approval",
    Cause.DECIDED: r"^the owner has decided on the study$",
    Cause.OWNER: r"^the owner has paused this site",
    Cause.STATE_MISSING: r"(its state of round \d+|site state) is missing or damaged",
    Cause.FAULT: r"the result would be wrong: ",
    Cause.NO_ROOM: "",
    Cause.DISK_FULL: r"be written to the site's disk|files to the site's disk|the site cannot write the reply"
    r"|a disk is full or is not writable|the round needs .* of disk, and",
    Cause.RESTARTED: r"restarted while it was",
    Cause.TRAINING_WINDOW: r"outside hours\.|training window",
    Cause.OFFLINE: r"^(was offline|is not online)$",
    Cause.REVOKED: r"^the site is revoked",
    Cause.RANGES: r"secagg\.(max_clip|wide)",
    **_DECLINES,
}
"""By cause, the wording that earlier releases stored without a tag, if any. The first match counts."""
_ATTEMPT_WORDINGS = {
    **_DECLINES,
    Cause.LOST_CONTRIBUTORS: "",
    Cause.BUDGET_SPENT: r"^the privacy budget is spent$",
    Cause.LINGERED: r"^the quorum had answered$",
    Cause.ALL_SETTLED: r"^every site replied$",
    Cause.DEADLINE: r"deadline",
}
_RUN_WORDINGS = {
    Cause.FINAL_STEP: r"^all rounds are complete, but ",
    Cause.NOT_FINITE: r"has non-finite values",
    Cause.TRAINS_NOTHING: r"the run trains nothing: ",
    Cause.LACKS_METRIC: r"evaluation\.best_by is .*, but the metrics are ",
    Cause.STATE_MISSING: r"(its state of round \d+|site state) is missing or damaged",
    Cause.NEEDS_UPGRADE: r" needs? an upgrade$",
    Cause.UNAVAILABLE: r"online|training window|approval|needed sites|too few sites|crashed \d+ times",
    Cause.UNWRITABLE: r"cannot write",
}


def with_causes(kind: str, fields: dict[str, Any]) -> dict[str, Any]:
    """Complete the fields of a journal's line. Up to 0.5.0, an event had its cause and its study only in its text."""
    if kind == "run_suspended" and "causes" not in fields:
        reasons = {site: reply_reason(text) for site, text in fields["reasons"].items()}
        return fields | {
            "reasons": {site: reason.text for site, reason in reasons.items()},
            "causes": {site: reason.cause for site, reason in reasons.items() if reason.cause},
            "studies": {site: reason.study for site, reason in reasons.items() if reason.study},
        }
    if "cause" in fields:
        return fields
    match kind:
        case "site_waits":
            reason = reply_reason(fields["reason"])
            return fields | {"reason": reason.text, "cause": reason.cause, "study": reason.study}
        case "reply_failed":
            reason = reply_reason(fields["reason"])
            return fields | {"reason": reason.text, "cause": reason.cause}
        case "round_closed" | "round_abandoned":
            return fields | {"because": _TAG.sub("", fields["because"]), "cause": attempt_cause(fields["because"])}
        case "run_ended" if fields["status"] == "failed":
            return fields | {"reason": _TAG.sub("", fields["reason"]), "cause": failure_cause(fields["reason"])}
    return fields


def reply_reason(stored: str) -> Reason:
    """Return the facts in a stored text about why a site has failed, waits or is absent."""
    until_s = None
    if suffix := _RETRY_TIME.search(stored):
        with contextlib.suppress(ValueError):  # an invalid date
            until_s = datetime.datetime.fromisoformat(suffix[1]).timestamp()
            stored = stored[: suffix.start()]
    cause = _first_cause(stored, _REPLY_WORDINGS)
    if cause is Cause.APPROVAL and _first_cause(stored, {Cause.UNMASKED: "own results would leave it unmasked"}):
        cause = Cause.UNMASKED
    study = re.search(r"\bstudy (\w+)", stored) if cause in PENDING else None
    return Reason(_TAG.sub("", stored), cause, until_s=until_s, study=study[1] if study else "")


def attempt_cause(stored: str) -> Cause | None:
    """Return the cause in a stored text about why an attempt has ended."""
    if all(_first_cause(stored, {cause: wording}) for cause, wording in _DECLINES.items()):
        return Cause.RANGE_AND_CAP
    return _first_cause(stored, _ATTEMPT_WORDINGS)


def failure_cause(stored: str) -> Cause | None:
    """Return the cause in a stored text about why a run has failed."""
    return _first_cause(stored, _RUN_WORDINGS)


def decline_cause(stored: str) -> str:
    """Return the cause of a decline in a Flower app's counters, which up to 0.5.0 had its text instead."""
    return attempt_cause(stored) or stored


def _first_cause(stored: str, wordings: Mapping[Cause, str]) -> Cause | None:
    untagged = _TAG.sub("", stored)
    for cause, wording in wordings.items():
        if f" [cause: {cause}]" in stored or (wording and re.search(wording, untagged)):
            return cause
    return None


def with_best_direction(tables: dict[str, Any]) -> dict[str, Any]:
    """Declare the direction of a stored ``evaluation.best_by``, which releases up to 0.5.0 guessed from its name."""
    evaluation = tables.get("evaluation") or {}
    metric, declared = evaluation.get("best_by"), evaluation.get("directions") or {}
    if not metric or direction_of(metric, declared):
        return tables
    is_lower = _LOWER_IS_BETTER.search(metric.lower()) and not metric.lower().endswith("accuracy")
    directions = {**declared, metric: "lower" if is_lower else "higher"}
    return {**tables, "evaluation": {**evaluation, "directions": directions}}


def model_path(stored: str, root: Path) -> Path:
    """Return a model's path, redirected into the state directory ``root`` if that has moved since it was stored.

    Earlier releases stored the absolute paths of the centre's own models.
    """
    found = _MODEL_OF_CENTRE.fullmatch(stored)
    if found and not stored.startswith(f"{_PINNED}/") and not os.path.exists(stored):
        for centre in (root, root / "server"):  # the second is the layout of ``fl up``
            if os.path.exists(centre / found[2]):
                return centre / found[2]
    return Path(stored)


def pinned(path: str) -> str:
    """Return the form of a path outside the state directory that ``model_path`` never redirects."""
    return _PINNED + path if _MODEL_OF_CENTRE.fullmatch(path) else path


def with_first_defaults(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run file's tables with the only defaults that releases up to 0.5.0 added without ``version = 2``.

    Load the result as a stored configuration.
    """
    from fl.runfile import privacy_defaults  # imports NumPy, which reading a journal does not need

    tables = {name: table for name, table in tables.items() if name != "version"}
    privacy = tables.get("privacy")
    if isinstance(privacy, Mapping) and "metric_limits" not in privacy:
        is_loss_only = "metric_limits" in privacy_defaults.resolve(tables)["privacy"]
        limits = {"loss": 5.0} if is_loss_only else {"loss": 5.0, "accuracy": 1.0}
        tables["privacy"] = {**privacy, "metric_limits": limits}
    if "strategy" not in tables:
        return dict(privacy_defaults.resolve(tables))
    untuned = privacy_defaults.resolve({**tables, "strategy": {"name": "any without tuned defaults"}})
    return {**untuned, "strategy": tables["strategy"]}


def refuses_ambiguous_values(release: str) -> bool:
    """Whether a run that this release created refuses an ambiguous yes/no map. Before 0.3.0 it only warns."""
    return not release.startswith(("0.1.", "0.2."))


def fit_control(stored: dict[str, Any]) -> dict[str, Any]:
    """Complete the settings of an interrupted fit. Up to 0.5.0, only ``task.robust`` selected robust errors."""
    return {"checks_dependence": False} | stored


def sum_vector(stored: dict[str, str] | list[int]) -> dict[str, str]:
    """Return the vector in a file of an interrupted workflow's sums. Up to 0.5.0 it was a list."""
    if isinstance(stored, dict):
        return stored
    return {"dtype": "<i8", "base64": base64.b64encode(struct.pack(f"<{len(stored)}q", *stored)).decode()}


def site_state_directory(current: Path) -> Path:
    """Return where a simulation's journal has its sites' state. Release 0.1.0 stored the same files in ``rounding``."""
    earlier = current.with_name("rounding")
    return earlier if earlier.is_dir() else current


def pickled_module(stored: str) -> str:
    """Return the current path of a module that a Flower app's snapshot names."""
    return _MOVED_MODULES.get(stored, stored)


def is_moved_secagg_directory(stored: str) -> bool:
    """Return whether an app's run config has the absolute ``secagg`` path of an earlier release, and that has moved."""
    return os.path.isabs(stored) and os.path.basename(stored) == "secagg" and not os.path.exists(stored)
