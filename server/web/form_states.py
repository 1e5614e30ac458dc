"""What each form assumes (``fl.web.forms``). A template calls these as ``assumed``, and its route does too."""

from __future__ import annotations

from collections.abc import Iterable

from fl.web.forms import State
from fl.web.layout import when
from server.views.model.models import AliasRow, TokenRow, UserRow
from server.views.model.releases import ReleaseRow
from server.views.pipelines import ExecutionRow, PipelineRow
from server.views.projects import ProjectRow
from server.views.retention import Deletion
from server.views.site.fleet import SiteDetail


def promotion(aliases: Iterable[AliasRow]) -> State:
    """The models that a promotion could replace."""
    return {f"Alias {alias.name}": f"model {alias.model}" for alias in aliases}


def rollback(alias: AliasRow) -> State:
    """The model that a rollback leaves, and the one that it restores."""
    return {**promotion([alias]), "Previous model": alias.before and f"model {alias.before}"}


def rollout(live: ReleaseRow | None) -> State:
    """The release that is continued or withdrawn. Its phase is left out, so that no progress delays a withdrawal."""
    return {"Current release": live and f"v{live.number}"}


def trigger(pipeline: PipelineRow) -> State:
    """What a new execution runs, as whom, and after which other execution."""
    return {
        "Version of the definition": pipeline.generation,
        "Author": pipeline.author,
        "Latest execution": pipeline.last and pipeline.last.number,
    }


def suspension(pipeline: PipelineRow) -> State:
    """Whether and why a pipeline is suspended."""
    return {"Suspension": f"by {pipeline.suspended_by}: {pipeline.suspended_reason}" if pipeline.is_suspended else None}


def cancellation(execution: ExecutionRow) -> State:
    """Whether an execution has ended."""
    return {f"Execution {execution.number}": execution.state if execution.finished_s else "unfinished"}


def admission(site: SiteDetail) -> State:
    """A site's state, with the reason of a quarantine."""
    return {"State": site.row.state, "Reason": site.reason, "Waiting for approval": _yes_or_no(site.is_waiting)}


def invitation(token_id: str | None) -> State:
    """The join token that is replaced or withdrawn."""
    return {"ID of the unused join token": token_id}


def account(user: UserRow) -> State:
    """Whether a user is disabled."""
    return {"Disabled": _yes_or_no(user.disabled_s is not None)}


def access(user: UserRow) -> State:
    """Everything that saving a user's access overwrites."""
    return {"Role": user.role, "Projects": ", ".join(user.projects), "Permissions": ", ".join(user.permissions)}


def revocation(token: TokenRow) -> State:
    """Whether an access token is revoked."""
    return {f"Token {token.id}": "valid" if token.revoked_s is None else "revoked"}


def description(project: ProjectRow) -> State:
    """The description that a new one replaces."""
    return {"Description": project.description}


def archiving(project: ProjectRow) -> State:
    """Whether a project is archived."""
    return {"Archived": _yes_or_no(project.archived_s is not None)}


def run_interruption(state: str, resume_disabled: str) -> State:
    """Whether a run is under way, and could continue afterwards. No progress of the run delays a stop."""
    is_under_way = state in ("queued", "starting", "running", "interrupted")
    return {"State": "under way" if is_under_way else state, "Can be resumed": _yes_or_no(not resume_disabled)}


def run_resumption(state: str, changed_s: float) -> State:
    """How and when a run has ended or begun to wait, because a later failure may have another cause."""
    return {"State": state, "Since": when(changed_s, seconds=True)}


def note(text: str) -> State:
    """The note that a new one replaces. A browser changes line endings."""
    return {"Note": "\n".join(text.splitlines())}


def deletion(planned: Deletion) -> State:
    """What is deleted: a run that was resumed meanwhile has other results."""
    models = ", ".join(map(str, planned.kept_models))
    return {"Finished": when(planned.finished_s, seconds=True), "Registered models that remain": models}


def _yes_or_no(is_true: bool) -> str:
    return "yes" if is_true else "no"
