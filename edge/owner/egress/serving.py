"""Logs what status reports state about served models, because it is computed from prediction requests."""

from __future__ import annotations

import dataclasses
import re
import time

from edge.home import Home
from edge.owner.egress.entries import REPEAT_AFTER_S
from edge.owner.egress.log import open_log
from fl.errors import StorageError
from fl.link.serving_report import ServedModel, without_metrics

UNLOGGED = "a volume is full or is not writable"


class ServingLog:
    """Logs a change of drift and each new rollout state at once, and changed counts once an hour."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._last: dict[tuple[str, str], tuple[object, object, float]] = {}
        self._states: set[tuple[object, ...]] = set()  # a download that is retried repeats its states

    def record(self, model: ServedModel) -> ServedModel:
        """Log a model's report if it has news, and return what may be sent: no measurements if the write fails."""
        key, now_s = (model.project, model.alias), time.monotonic()
        findings, counts = (model.active, model.has_traffic, model.drift), (model.requests, model.errors, model.p95_ms)
        state = (*key, model.latest, model.state, re.sub(r"[\d.]+", "", model.reason))
        old_findings, old_counts, at_s = self._last.get(key, (None, None, now_s))
        is_due = counts != old_counts and now_s - at_s >= REPEAT_AFTER_S
        if not model.latest or (findings == old_findings and state in self._states and not is_due):
            return model
        entry = {name: value for name, value in dataclasses.asdict(model).items() if value is not None}
        entry["rollout"], entry["retained"] = entry.pop("state"), entry.pop("previous")  # the log reserves both keys
        try:
            with open_log(self._home.egress) as log:
                log.append("serving", entry)
        except StorageError:  # the state is still sent, so that the centre can halt a failing release
            return dataclasses.replace(without_metrics(model), has_traffic=False, reason=UNLOGGED)
        self._last[key] = findings, counts, now_s
        self._states.add(state)
        return model
