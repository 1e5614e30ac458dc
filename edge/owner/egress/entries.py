"""Builds the entries of the egress log: replies, refusals and the owner's decisions."""

from __future__ import annotations

import contextlib
import getpass
import hashlib
import itertools
import json
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from edge.home import Home
from edge.owner.egress import ledgers, withheld
from edge.owner.egress.log import Log, open_log, read_head
from edge.owner.egress.state import PROTECTED, Entry
from fl.config.names import printable
from fl.config.task_specs import kinds_in
from fl.errors import StorageError
from fl.protocol.study import DEFAULT_DATASET, MAX_NAME_CHARS, MAX_PURPOSE_CHARS, Study

if TYPE_CHECKING:
    from edge.request import SiteRequest
    from fl.protocol.release import Release

PROTECTIONS = ("plain", "masked", *PROTECTED[1:], "unknown", "none")
"""``text``: only errors or warnings. ``unknown``: the site cannot tell, because custom code produced the reply."""
REPEAT_AFTER_S = 3600.0
"""A refusal that is identical to one of the last hour is not logged again."""
MAX_RECENT_REFUSALS = 64
MAX_POLICY_BYTES = 64 * 1024
MAX_COLUMNS = 1000
"""Further columns are only counted, in ``more_columns``."""
_MAX_TEXTS_BYTES = 192 * 1024
"""The limit of an entry's lists together. Further items are only counted, for example in ``more_texts``."""


def record(
    home: Home,
    request: SiteRequest,
    *,
    dataset: str,
    release: Release | None,
    bytes_sent: int,
    refusal: str = "",
    error: str = "",
    is_from_app: bool = True,
    texts: Iterable[str] = (),
    figures: Iterable[str] = (),
    study_id: str = "",
    approval: str = "",
    selections: Iterable[str] = (),
    is_repeated: bool = False,
    granted: str = "",
) -> None:
    """Log a reply. Call this before the reply is sent; the entry is on disk when it returns.

    Args:
        home: The state directory.
        request: The request that the reply answers.
        dataset: The dataset's name; empty for the default dataset.
        release: The task's account of the reply. It counts as verified only if no custom code ran.
        bytes_sent: The size of the reply, with its attachment.
        refusal: Why the runner or the link refused the request, before any of the app's code ran.
        error: The error that is sent instead of a result.
        is_from_app: False if the runner wrote that error itself, so that custom code had no part in the reply.
        texts: The failure, the warnings and the problems of a data check in the reply's records.
        figures: The counts, metrics and checksums that the centre can read in them, each as ``name = value``.
        study_id: The study's ID, if the request has one.
        approval: What admitted the request: the ``owner`` or the ``policy``.
        selections: How the request selects and recodes rows.
        is_repeated: Whether it is a stored reply, which was computed and charged for an earlier message.
        granted: What its custom code had beyond the confinement: the ``network``, or ``everything``.

    Raises:
        StorageError: If the entry cannot be written. The reply must then not be sent.
    """
    is_verified = bool(refusal) or not is_from_app or (request.is_builtin and (release is not None or bool(error)))
    has_run = not refusal
    refusal = refusal or (release.refusal if release else "")
    # Custom code can claim a refusal and still send data.
    outcome = "refused" if refusal and is_verified else "error" if error else "sent"
    protection = release.protection if release else "none"
    entry: Entry = {
        "outcome": outcome,
        **_describe_study(request.study),
        "run_id": str(request.run_id),
        "request": printable_text(release.request if release else request.message_type),
        "app": printable_text(request.app_digest),
        "builtin": request.is_builtin,
        "dataset": printable_text(dataset or request.study.dataset or DEFAULT_DATASET),
        **_describe_columns(release.columns if release else ()),
        "rows": _number(release and release.rows),
        "bytes": bytes_sent,
        "protection": protection if is_verified else "unknown",
        "verified": is_verified,
    }
    optional = {
        "study": study_id or None,
        "approval": approval or None,
        "granted": granted or None,
        "repeated": is_repeated or None,
        "round": _number(request.job and request.job.request.round),
        "claimed_protection": printable_text(protection) if release and not is_verified else None,
        "epsilon": _number(release and release.epsilon),
        "epsilon_total": _number(release and release.epsilon_total),
        "refusal": printable_text(refusal, MAX_PURPOSE_CHARS) or None,
        "error": printable_text(error, MAX_PURPOSE_CHARS) if error and outcome == "error" else None,
    }
    entry |= {key: value for key, value in optional.items() if value is not None}
    if request.is_builtin and request.job and entry["request"] == "analysis study":
        entry["analyses"] = kinds_in(request.job.task)
    texts = [text for text in texts if not (release and text == release.refusal)]
    entry |= _describe_lists(texts=texts, selections=selections, figures=figures)
    if entry["protection"] == "none" and ("texts" in entry or (is_from_app and "error" in entry)):
        entry["protection"] = "text"
    _append_reply(home, entry, has_run=has_run)


def _append_reply(home: Home, entry: Entry, *, has_run: bool) -> None:
    """Append a reply's entry with the ledgers' positions, unless it repeats a recent refusal."""
    run = _digest([entry["run"], entry["run_id"]])
    with open_log(home.egress) as log:
        if not has_run and log.summary.policies.get(home.policy.name) and not home.policy.exists():
            record_policy(home, log)  # a site that has lost its policy refuses before admission would log that
        now_s = int(time.time())
        recent = {key: at_s for key, at_s in log.head.refusals.items() if 0 <= now_s - at_s < REPEAT_AFTER_S}
        if has_run:  # otherwise another task may be writing to a ledger
            entry |= _ledger_changes(home, log, entry)
        if entry["outcome"] == "refused":
            key = f"{run} {_digest({**entry, 'bytes': 0})}"
            if key in recent:
                return
            recent = dict([*recent.items(), (key, now_s)][-MAX_RECENT_REFUSALS:])
        else:
            recent = {key: at_s for key, at_s in recent.items() if not key.startswith(run)}
            entry["reply"] = log.summary.replies + 1
        log.append("reply", entry, refusals=recent)


def record_decision(
    home: Home,
    decision: str,
    study: Study,
    *,
    app: str = "",
    dataset: str = "",
    columns: Iterable[str] | None = (),
    reason: str = "",
    until: str = "",
    study_id: str = "",
    protection: str = "",
    settings: Iterable[str] = (),
    risks: Sequence[str] = (),
    by: str = "",
) -> None:
    """Log the owner's decision on a study. Call this before the decision takes effect.

    Args:
        home: The state directory.
        decision: ``approved``, ``rejected`` or ``revoked``.
        study: The study.
        app: The digest of its app.
        dataset: The dataset's name; empty for the default dataset.
        columns: The columns that the decision covers.
        reason: The owner's reason.
        until: When an approval expires, in ISO 8601.
        study_id: The study's ID.
        protection: The weakest protection that the decision covers, in words.
        settings: Everything else that it is bound to, each as ``key = value``.
        risks: The review's sentence on each risk that the owner accepted.
        by: Who decided; by default the operating system's user.

    Raises:
        StorageError: If the entry cannot be written.
    """
    entry = {
        "outcome": printable_text(decision),
        **_describe_study(study),
        "app": printable_text(app),
        "dataset": printable_text(dataset or study.dataset or DEFAULT_DATASET),
        **_describe_columns(columns or ()),
        "study": study_id,
        "required_protection": printable_text(protection, MAX_PURPOSE_CHARS),
        **_describe_lists(settings=settings),
        "until": printable_text(until),
        **({"accepted_risk": True, **_describe_lists(risks=risks)} if risks else {}),
        **describe_owner(reason),
    }
    if by:
        entry["user"] = printable_text(by)
    with open_log(home.egress) as log:
        log.append("decision", entry, refusals={})
    if decision in ("rejected", "revoked"):
        with contextlib.suppress(StorageError):  # a logged decision must take effect
            withheld.note_open_sums(home, f"the owner {decision} study {study_id}", study_id=study_id)


def record_withheld(
    home: Home, request: SiteRequest, outcome: withheld.WithheldOutcome, reason: str, *, study_id: str
) -> None:
    """Log what was held back, after the edit that may have caused it; raises ``StorageError``."""
    entry = {
        "outcome": outcome,
        **_describe_study(request.study),
        "run_id": str(request.run_id),
        "request": printable_text(request.message_type),
        "dataset": printable_text(request.study.dataset or DEFAULT_DATASET),
        "study": study_id,
        "round": _number(request.job and request.job.request.round),
        "reason": printable_text(reason, MAX_PURPOSE_CHARS),
    }
    with open_log(home.egress) as log:
        record_policy(home, log)
        log.append(withheld.EVENT, entry)
    withheld.note_open_sums(home, reason, run_id=request.run_id)


def record_policy(home: Home, log: Log) -> None:
    """Log the text of the policy and of the datasets if it has changed, so that a report can show what applied when."""
    for path in (home.policy, home.datasets):
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            content = None
        digest = "" if content is None else hashlib.sha256(content).hexdigest()
        if digest != log.summary.policies.get(path.name, ""):
            text = (content or b"")[:MAX_POLICY_BYTES].decode("utf-8-sig", "replace")
            state = {"policies": {**log.summary.policies, path.name: digest}}
            log.append("policy", {"file": path.name, "sha256": digest, "text": text, "state": state}, refusals={})


def describe_owner(reason: str) -> Entry:
    """Return the fields that every decision has: the operating system's user, and the reason."""
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # a container's user may have no name
        user = f"uid {os.getuid()}"
    return {"user": printable_text(user), "reason": printable_text(reason, MAX_PURPOSE_CHARS)}


def unprotected_datasets(home: Home) -> Mapping[str, str]:
    """Return the datasets from which a reply left without verified noise, each with the time of the last one.

    The name ``ANY_DATASET`` stands for replies whose entries were lost.
    """
    return read_head(home.egress)[0].summary.unprotected


def _ledger_changes(home: Home, log: Log, entry: Entry) -> Entry:
    """Return the ``state`` of an entry if the task has advanced a privacy ledger."""
    known = log.summary.ledgers
    found = ledgers.advance(home.secagg, known)
    moved = [budget for budget, position in found.items() if position != known.get(budget)]
    for budget in moved:
        if len(moved) == 1 and entry["verified"] and "epsilon_total" in entry:
            found[budget] = {**found[budget], "epsilon": entry["epsilon_total"]}
        elif found[budget]["charges"] != known.get(budget, {}).get("charges"):  # the logged total is out of date
            found[budget] = {key: value for key, value in found[budget].items() if key != "epsilon"}
    return {"state": {"ledgers": found}} if moved else {}


def _describe_study(study: Study) -> Entry:
    names = {key: printable_text(getattr(study, key)) for key in ("project", "submitter", "run")}
    return {**names, "purpose": printable_text(study.purpose, MAX_PURPOSE_CHARS)}


def _describe_columns(columns: Iterable[str]) -> Entry:
    names = list(columns)
    more = {"more_columns": len(names) - MAX_COLUMNS} if len(names) > MAX_COLUMNS else {}
    return {"columns": [printable_text(name) for name in names[:MAX_COLUMNS]], **more}


def _describe_lists(**lists: Iterable[str]) -> Entry:
    found, left_bytes = Entry(), _MAX_TEXTS_BYTES
    for key, texts in lists.items():
        cut = [printable_text(text, MAX_PURPOSE_CHARS) for text in texts]
        ends = [end for end in itertools.accumulate(len(json.dumps(text)) + 1 for text in cut) if end <= left_bytes]
        found |= {key: cut[: len(ends)], f"more_{key}": len(cut) - len(ends)}
        left_bytes -= max(ends, default=0)
    return {key: value for key, value in found.items() if value}


def printable_text(value: object, limit: int = MAX_NAME_CHARS) -> str:
    text = str(value)[:limit]
    return text if text.isprintable() else printable(text)


def _number(value: object) -> float | None:
    """Return a value from a task or the centre if it is a plausible count or ε."""
    return value if isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value < 2**53 else None


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]
