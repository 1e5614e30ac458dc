"""Finds out whether a site works for the run that contacted it last. A waiting or refused run also sends requests."""

from __future__ import annotations

import contextlib
import dataclasses
import time

from edge.home import Home
from edge.owner.approvals import store
from edge.owner.egress import site_pause
from edge.spool import studies
from fl.errors import FLError
from fl.protocol.study import Study


@dataclasses.dataclass(frozen=True, slots=True)
class CurrentRun:
    """A run whose requests the site answers."""

    id: int
    claims: Study
    study_ids: list[str]
    """Its studies that may run; none at a site without approvals."""


def find(home: Home, run_id: int) -> CurrentRun | None:
    """Return the run, unless the site is paused or none of the run's studies may run."""
    if site_pause.since_s(home) is not None:
        return None
    claims = Study()
    with contextlib.suppress(FLError):  # the run is worth showing without its description
        claims = studies.load(home, run_id)
    now_s = time.time()
    entries = [entry for entry in store.entries(home) if _belongs_to(entry, run_id, claims)]
    permitted = [entry.id for entry in entries if entry.state(now_s) in ("approved", "allowed")]
    return CurrentRun(run_id, claims, permitted) if permitted or not entries else None


def _belongs_to(entry: store.Entry, run_id: int, claims: Study) -> bool:
    """A study has the claims of its latest run only."""
    return entry.study == claims or run_id in entry.notes.waiting_runs.values()
