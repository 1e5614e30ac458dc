"""Lets a run whose rounds are complete finish without some sites; see ``fl.workflows.all_sites``."""

from __future__ import annotations

from collections.abc import Collection

from fl.config.run_kinds import external_sites
from fl.errors import BusyError, ConfigError
from fl.journal import events
from fl.journal.event_log import Journal
from fl.journal.state import RunState
from fl.report.formatting import names
from server.actions.context import ActionContext
from server.actions.projects import check_not_archived
from server.store import audit
from server.store.audit import Actor
from server.views.page import find_run

_IDLE_STATES = ("queued", "paused", "stopped", "failed")
"""The states in which no ServerApp holds the journal, and the run can still continue."""


def continue_without(context: ActionContext, actor: Actor, name: str, sites: Collection[str]) -> None:
    """Journal that a run's final steps do not wait for these sites, and end its wait. It is safe to repeat.

    Raises:
        ConfigError: If the run has no rounds, or a site has not trained.
        BusyError: If the run is working, has completed, or has rounds left.
    """
    chosen = tuple(sorted(set(sites)))
    with context.store.write() as session:
        run = find_run(session, name, None)
        check_not_archived(session, run.project)
        if run.is_app or not run.run_kind.has_rounds:
            hint = "start it again, with only the other sites"
            raise ConfigError(f"run {name} cannot continue without a site: it is no run file's training", hint=hint)
        if run.state == "completed":
            raise BusyError(f"run {name} has completed", hint=f"fl run show {name}")
        if run.state not in _IDLE_STATES:
            hint = f"repeat this when it waits for the site, or after fl run pause {name}"
            raise BusyError(f"run {name} is {run.state}", hint=hint)
        with Journal(context.home.runs / name) as journal:
            _check(name, journal.state, set(chosen).difference(external_sites(run.run_file)))
            if not journal.state.continued_without.issuperset(chosen):
                journal.append(events.ContinuedWithout(sites=chosen, user=actor.who))
        run.wait = ""  # the run decides again whom it waits for
        audit.append(session, actor, "run.continue_without", name, after={"sites": list(chosen)})
    context.publish("run", name, run.project, state=run.state)


def _check(name: str, state: RunState, sites: Collection[str]) -> None:
    if state.committed_rounds < state.planned_rounds and not state.stopped:
        raise BusyError(
            f"run {name} has completed {state.committed_rounds} of {state.planned_rounds} rounds, "
            "and only its final steps can continue without a site",
            hint="a round needs round.quorum and round.min_online; bring the sites back, or start a new run",
        )
    if unknown := sorted(set(sites) - state.trained):
        raise ConfigError(
            f"{unknown[0][:64]} has not trained in run {name}", hint=f"its sites are {names(sorted(state.trained), 10)}"
        )
