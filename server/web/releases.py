"""The dashboard's view of releases, which the pages of models and sites include, and its actions on a rollout."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Sequence
from typing import Annotated, Literal

from fastapi import APIRouter, Form, Request
from fastapi.responses import Response

from fl.web.forms import State
from server.api.context import context_of
from server.store.database import Session
from server.store.releases import CANARY_PHASE, ENDED
from server.views.health import SEVERITY_ORDER
from server.views.model import releases, serving_status
from server.views.model.serving_status import SiteStatus
from server.views.site.condition import Level
from server.web import form_states
from server.web.forms import OperatorForm
from server.web.page import number, redirect_with_message

router = APIRouter()

Field = Annotated[str, Form(max_length=63)]
MAX_SITES = 50
"""Maximum number of sites in an alias's table."""

Row = tuple[str, str, SiteStatus]
"""A table row: its heading, the path that the heading links to, and the site's status."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Panel:
    """A released alias on the models page."""

    serving: releases.Serving
    name: str
    anchor: str
    rollout: str
    versions: str
    rows: Sequence[Row]
    """Sites with problems first."""
    status_command: str
    live: releases.ReleaseRow | None
    """The newest release that can be withdrawn."""
    can_continue: bool
    level: Level = "good"
    """The worse of the rollout's level and its sites'."""
    fixes: Sequence[str] = ()
    """What to do about the sites that do not serve the intended model."""


def panel(serving: releases.Serving, now_s: float) -> Panel:
    """Prepare an alias that has a release for the models page."""
    sites = [serving_status.site_status(serving, site, now_s) for site in serving.sites]
    sites.sort(key=lambda row: SEVERITY_ORDER.index(row.level))
    live = _live_release(serving)
    return Panel(
        serving=serving,
        name=serving_status.name_of(serving.project, serving.alias),
        anchor=_anchor(serving),
        level=worst_level(serving.releases[0], sites),
        rollout=serving_status.describe_rollout(serving.releases[0], now_s),
        versions=serving_status.describe_versions(serving),
        fixes=list(serving_status.fixes(serving)),
        rows=[(row.site, f"/sites/{row.site}", row) for row in sites[:MAX_SITES]],
        status_command=serving_status.command("status", serving.project, serving.alias),
        live=live,
        can_continue=live is not None and live.state in CANARY_PHASE,
    )


def worst_level(release: releases.ReleaseRow, sites: Sequence[SiteStatus]) -> Level:
    """Return the level of a release's badge, which is not green while one of its sites has a problem."""
    levels = [serving_status.PHASES[release.state][0], *(site.level for site in sites if site.level != "idle")]
    return min(levels, key=SEVERITY_ORDER.index)


def site_rows(found: Sequence[releases.Serving], now_s: float) -> list[Row]:
    """Prepare the aliases of one site for its page."""
    return [
        (
            serving_status.name_of(serving.project, serving.alias),
            f"/models#{_anchor(serving)}",
            serving_status.site_status(serving, site, now_s),
        )
        for serving in found
        for site in serving.sites
    ]


@router.post("/releases/{change}")
def change_rollout(
    request: Request,
    form: OperatorForm,
    change: Literal["continue", "withdraw"],
    name: Field = "",
    project: Field = "",
    version: Field = "",
) -> Response:
    """Continue or withdraw a release."""
    current, context = form.current, context_of(request)
    release = number(version, "version", least=1, most=2**31 - 1)
    with context.store.read() as session:
        owner = releases.project_of(session, name, project=project, visible=current.visible)

    def state(session: Session) -> State:
        found = releases.serving(session, time.time(), alias=name, project=owner, visible=current.visible)
        return form_states.rollout(_live_release(found[0])) if found else {}

    def act() -> Response:
        actions = context.actions.releases
        action = actions.continue_rollout if change == "continue" else actions.withdraw
        row = action(current.actor, name, owner, release)
        _, phase = serving_status.PHASES[row.state]
        return redirect_with_message("/models", f"Release {name} v{row.number} is {phase}.")

    return form.apply(act, state=state)


def _live_release(serving: releases.Serving) -> releases.ReleaseRow | None:
    return next((release for release in serving.releases if release.state not in ENDED), None)


def _anchor(serving: releases.Serving) -> str:
    return f"release-{serving_status.name_of(serving.project, serving.alias)}"
