"""Decides whether a job may use site state, and loads it."""

from __future__ import annotations

import dataclasses

from fl.errors import ConfigError, RefusedError
from fl.protocol.operations import Personalise, Trial
from fl.tasks.interface.state import SiteState, UnavailableState
from fl.worker.job import WorkerJob
from fl.worker.state_store import StateStore
from fl.worker.state_versions import Outlook, StateVersions

WITH_PRIVACY = "site state cannot be used with [privacy], because it carries information about records between rounds"

_PRIVATE = UnavailableState(WITH_PRIVACY, "remove [privacy], or use a task and methods without site state")
_DISABLED = UnavailableState(
    "the task uses site state, which needs run.site_state = true",
    "add it to the run file",
)


def unavailable(is_private: bool) -> SiteState:
    """Return the state that a job has unless ``load`` replaces it."""
    return _PRIVATE if is_private else _DISABLED


def load(job: WorkerJob, store: StateStore | None, outlook: Outlook, *, keeps_history: bool) -> StateVersions | None:
    """Put the state that an authorised job refers to into ``job.site``; return where to save it, if there is any.

    Raises:
        RefusedError: If the job is differentially private.
        ConfigError: If the site has no store.
        TaskError: If the site lacks that state.
    """
    if job.state_ref is None or isinstance(job.operation, Trial):  # which has a state of its own, in memory
        return None
    if job.private and not isinstance(job.operation, Personalise):  # which releases nothing
        raise RefusedError(WITH_PRIVACY, public=True)
    if store is None:
        hint = "run the site with fl site run"
        raise ConfigError("this site has no directory for the run's site state", hint=hint, public=True)
    versions = StateVersions(store, job.state_ref.run, keeps_history, job.state_ref.present_history)
    state, job.state_warning = versions.open(job.state_ref)
    state.outlook = outlook
    job.site = dataclasses.replace(job.site, state=state)
    return versions
