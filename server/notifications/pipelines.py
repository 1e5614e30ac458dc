"""Turns the audit log's rows about pipelines and promotions into notifications."""

from __future__ import annotations

import json

from fl.serving.release import DEFAULT_PROJECT
from server.settings.notify import Kind
from server.store.pipelines import EXECUTOR
from server.store.tables import Audit
from server.views.model.serving_status import name_of

KINDS: dict[str, Kind] = {
    "pipeline.failed": "pipeline.failed",
    "pipeline.rejected": "pipeline.rejected",
    "pipeline.suspend": "pipeline.suspended",
    "model.promote": "model.promoted",
}
"""Notification kind by audit action."""


def describe(row: Audit) -> tuple[Kind | None, str, str, str]:
    """Return an audit row's kind, subject, summary and suggested command; the kind is ``None`` if it is not notified.

    The subject is ``PROJECT/NAME``, because several projects can use the same name for a pipeline or an alias.
    """
    facts, kind = json.loads(row.after or "{}"), KINDS[row.action]
    project = facts.get("project", DEFAULT_PROJECT)
    if kind == "model.promoted":
        model, previous = facts["model"], json.loads(row.before or "{}").get("model")
        summary = f"{row.who} promoted model {model} to {name_of(project, row.subject)}"
        summary += f", replacing model {previous}" if previous else ""
        action = f"fl model show {model}"
        return None if model == previous else kind, f"{project}/{row.subject}", summary, action
    name, reason = name_of(project, facts["pipeline"]), f": {facts['reason']}" if facts.get("reason") else ""
    scope = "" if project == DEFAULT_PROJECT else f" --project {project}"
    if kind == "pipeline.suspended":
        by = "automatically" if (row.who, row.via) == (EXECUTOR.who, EXECUTOR.via) else f"by {row.who}"
        summary = f"pipeline {name} was suspended {by}{reason}"
    elif kind == "pipeline.rejected":
        summary = f"pipeline {name}, execution {facts['execution']} was rejected by its gate{reason}"
    else:
        stage = f" in stage {facts['stage']}" if facts.get("stage") else ""
        summary = f"pipeline {name}, execution {facts['execution']} failed{stage}{reason}"
    return kind, row.subject, summary, f"fl pipeline show {facts['pipeline']}{scope}"
