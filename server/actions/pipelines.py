"""Pipeline actions: apply, delete, trigger, cancel, suspend and resume. ``server.pipelines`` executes the stages.

A pipeline's stages run with the current permissions of its author, who is the user that applied it last. Only an apply
changes the author, because only there does a user supply the whole definition. If resuming did, an admin who resumes
another user's pipeline would give that user's definition an admin's permissions.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.config import names
from fl.config.lines import is_one_line
from fl.errors import BusyError, ConfigError, InputError
from fl.projects import uploads
from server.actions import pipeline_checks
from server.actions.context import ActionContext
from server.actions.projects import check_not_archived
from server.actions.users import check_project, person
from server.settings.pipeline import MAX_PIPELINES, MAX_SOURCE, PipelineConfig, combined, flattened
from server.settings.submission import check_idempotency_key
from server.store import audit
from server.store import pipelines as stored
from server.store.audit import Actor
from server.store.tables import Pipeline, User
from server.views import pipelines as views
from server.views.page import Visible
from server.views.pipelines import Applied, Change, Difference, ExecutionRow

SUSPENDED_BY_DEFINITION = "its definition sets suspend = true"
MAX_AUDITED_KEYS = 50


class PipelineActions:
    """Actions on pipelines. ``project`` may be empty if only one of the ``visible`` projects has the name."""

    def __init__(self, context: ActionContext) -> None:
        self._context = context

    def apply(
        self,
        actor: Actor,
        project: str,
        definitions: Mapping[str, Mapping[str, Any]],
        *,
        source: str = "",
        revision: str = "",
        prune: bool = False,
        dry_run: bool = False,
        files: Mapping[str, str] | None = None,
    ) -> Applied:
        """Create or update a project's pipelines in one transaction. Repeating the call changes nothing.

        Args:
            actor: The user, who becomes the author of all the given pipelines.
            project: Their project.
            definitions: The tables of each pipeline file by name, with ``run`` and ``gate`` inline.
            source: What manages these pipelines. If it is empty, existing pipelines keep their source.
            revision: The source's revision.
            prune: Whether to delete the project's other pipelines of the same source.
            dry_run: Whether to only report the changes.
            files: By name, the file to mention in errors.

        Raises:
            ConfigError: If any definition is invalid. The message has one line for each invalid definition.
            BusyError: If the project is archived and a pipeline would be created.
        """
        check_project(project)
        _check_text("source", source)
        _check_text("revision", revision)
        if prune and not source:
            raise InputError("prune needs a source", hint="only pipelines of the same source are deleted")
        checked = self._check_all(actor, project, definitions, files or {}, dry_run=dry_run)
        store, now_s = self._context.store, self._context.now()
        with store.read() if dry_run else store.write() as session:
            rows = {row.name: row for row in session.scalars(select(Pipeline).where(Pipeline.project == project))}
            live = {name: row for name, row in rows.items() if row.deleted_s is None}
            pruned = [
                row for name, row in sorted(live.items()) if prune and row.source == source and name not in checked
            ]
            if checked.keys() - live.keys():
                check_not_archived(session, project)
            if (total := len(live.keys() | checked.keys()) - len(pruned)) > MAX_PIPELINES:
                raise ConfigError(f"project {project} would have {total} pipelines, must have at most {MAX_PIPELINES}")
            changes = [_plan(name, rows.get(name), item, actor, source) for name, item in checked.items()]
            if not dry_run:
                for change in changes:
                    if change.action != "unchanged":
                        row = rows.get(change.name) or Pipeline(project=project, name=change.name, source="")
                        row.source, row.revision = source or (row.source if change.name in live else ""), revision
                        _write(session, actor, row, checked[change.name].config, change, now_s)
                unchanged = [live[change.name] for change in changes if change.action == "unchanged"]
                _record_revision(session, actor, unchanged if source else [], revision)
                for row in pruned:
                    _delete(session, actor, row, now_s)
            changes += [Change(name=row.name, action="delete", generation=row.generation) for row in pruned]
        for change in changes:
            if not dry_run and change.action != "unchanged":
                self._publish(project, change.name)
        return Applied(project=project, source=source, revision=revision, dry_run=dry_run, changes=tuple(changes))

    def delete(self, actor: Actor, name: str, *, project: str = "", visible: Visible = None) -> None:
        """Delete a pipeline. An unfinished execution continues with its snapshot, and the history stays readable."""
        with self._context.store.write() as session:
            row = views.find_pipeline(session, name, project=project, visible=visible)
            _delete(session, actor, row, self._context.now())
        self._publish(row.project, name)

    def trigger(
        self,
        actor: Actor,
        name: str,
        *,
        project: str = "",
        visible: Visible = None,
        idempotency_key: str | None = None,
        force: bool = False,
    ) -> tuple[ExecutionRow, bool]:
        """Start an execution, which runs as the pipeline's author. With ``force``, the data check cannot skip it.

        Returns:
            The execution, and whether it is new. It is not if an earlier trigger had the same idempotency key.

        Raises:
            BusyError: If the pipeline is suspended or running, or its project is archived.
            InputError: If the key is invalid, or was used with another value of ``force``.
        """
        if idempotency_key is not None:
            check_idempotency_key(idempotency_key)
        with self._context.store.write() as session:
            row = views.find_pipeline(session, name, project=project, visible=visible)
            execution, is_new = stored.start_execution(
                session, row, actor, now_s=self._context.now(), idempotency_key=idempotency_key, force=force
            )
            if is_new:
                check_not_archived(session, row.project)
            elif execution.is_forced != force:
                raise InputError(
                    f"the idempotency key started execution {execution.number} with another value of force",
                    hint="use a new key",
                )
            session.flush()
            found = views.execution_row(session, execution)
        self._publish(found.project, name)
        return found, is_new

    def cancel(
        self, actor: Actor, name: str, *, project: str = "", visible: Visible = None, number: int | None = None
    ) -> ExecutionRow:
        """Cancel an execution: by default the running one, or else the one that waits for its release.

        Raises:
            BusyError: If there is no unfinished execution.
        """
        with self._context.store.write() as session:
            row = views.find_pipeline(session, name, project=project, visible=visible, include_deleted=True)
            unfinished = (stored.execution_in_state(session, row, state) for state in stored.UNFINISHED)
            execution = views.find_execution(session, row, number) if number else next(filter(None, unfinished), None)
            if execution is None:
                raise BusyError(f"pipeline {name} has no unfinished execution", hint=f"fl pipeline history {name}")
            reason = f"cancelled by {actor.who}"
            stored.finish_execution(session, execution, "cancelled", reason, actor, now_s=self._context.now())
            session.flush()
            found = views.execution_row(session, execution)
        self._publish(found.project, name)
        return found

    def suspend(self, actor: Actor, name: str, *, project: str = "", visible: Visible = None, reason: str = "") -> None:
        """Disable a pipeline's schedule and triggers until it is resumed. A running execution continues."""
        _check_text("reason", reason)
        if reason in ("", SUSPENDED_BY_DEFINITION):
            reason = f"requested by {actor.who}"
        with self._context.store.write() as session:
            row = views.find_pipeline(session, name, project=project, visible=visible)
            if row.suspended_reason == SUSPENDED_BY_DEFINITION:
                row.suspended_by = ""  # replace that suspension with one that a later apply does not end
            stored.suspend(session, row, actor, reason, now_s=self._context.now())
        self._publish(row.project, name)

    def resume(self, actor: Actor, name: str, *, project: str = "", visible: Visible = None) -> None:
        """End a suspension, without catching up on the times that it covered. The author does not change.

        Raises:
            BusyError: If the definition sets ``suspend``, the author has lost access, or the project is archived.
        """
        with self._context.store.write() as session:
            row, now_s = views.find_pipeline(session, name, project=project, visible=visible), self._context.now()
            config = PipelineConfig.from_dict(json.loads(row.definition))
            if config.suspend:
                raise BusyError(
                    f"pipeline {name} cannot be resumed: {SUSPENDED_BY_DEFINITION}", hint="remove the key, and apply it"
                )
            if lost_access(session, row.author, row.author_via, row.project, has_code=bool(config.code)):
                raise BusyError(
                    f"pipeline {name} cannot be resumed: its author {row.author} may no longer start runs in "
                    f"project {row.project}{' with a custom task' if config.code else ''}",
                    hint="apply the pipeline to become its author, then resume it",
                )
            check_not_archived(session, row.project)
            stored.resume(session, row, actor, next_s=_next_s(config, now_s), now_s=now_s)
        self._publish(row.project, name)

    def _check_all(
        self,
        actor: Actor,
        project: str,
        definitions: Mapping[str, Mapping[str, Any]],
        files: Mapping[str, str],
        *,
        dry_run: bool,
    ) -> dict[str, pipeline_checks.Checked]:
        if len(definitions) > MAX_PIPELINES:
            raise ConfigError(f"{len(definitions)} pipelines were given, a project can have at most {MAX_PIPELINES}")
        checked, problems = {}, []
        for name, definition in sorted(definitions.items()):
            try:
                checked[names.PIPELINE.check(name)] = pipeline_checks.check(
                    self._context, actor, project, definition, dry_run=dry_run
                )
            except InputError as err:
                problems.append(ConfigError(f"{files.get(name, name)[:300]}: {err.message}", hint=err.hint))
        if problems:
            raise combined(problems)
        return checked

    def _publish(self, project: str, name: str) -> None:
        self._context.publish("pipeline", name, project)
        self._context.store.after_commit(self._context.poke)


def _plan(name: str, row: Pipeline | None, checked: pipeline_checks.Checked, actor: Actor, source: str) -> Change:
    after, warnings = uploads.with_code_digests(checked.config.to_json()), list(checked.warnings)
    if row is None or row.deleted_s is not None:
        defaults = flattened(PipelineConfig(run={}).to_dict())
        differences = [item for item in _differences(defaults, flattened(after)) if item.after is not None]
        return Change(
            name=name,
            action="create",
            generation=row.generation + 1 if row else 1,
            differences=tuple(Difference(key=item.key, before=None, after=item.after) for item in differences),
            epsilon=checked.epsilon,
            warnings=tuple(warnings),
        )
    before = uploads.with_code_digests(row.definition)
    differences = list(_differences(flattened(before), flattened(after)))
    if before.get("code") != after.get("code") and (after.get("warm_start") or after.get("gate", {}).get("against")):
        warnings.append(
            "the task's code changed, and warm_start and gate.against load the earlier model into the new code; "
            "if the network or its inputs changed, leave them out for one execution"
        )
    generation = row.generation + bool(differences)
    owner = {"author": actor.who, "source": source or row.source}
    differences += _differences({"author": row.author, "source": row.source}, owner)
    if row.source and source and row.source != source:
        warnings.append(f"it was managed by {row.source}, whose next apply would overwrite it again")
    if row.is_suspended and row.suspended_reason != SUSPENDED_BY_DEFINITION:
        warnings.append(f"it stays suspended until fl pipeline resume {name}: {row.suspended_reason}")
    return Change(
        name=name,
        action="update" if differences else "unchanged",
        generation=generation,
        differences=tuple(differences),
        epsilon=checked.epsilon,
        warnings=tuple(warnings),
    )


def _differences(before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[Difference]:
    """Compare values as JSON, because the count ``1`` and the fraction ``1.0`` are different settings."""
    for key in sorted({*before, *after}):
        if json.dumps(before.get(key), sort_keys=True) != json.dumps(after.get(key), sort_keys=True):
            yield Difference(key=key, before=before.get(key), after=after.get(key))


def _write(session: Session, actor: Actor, row: Pipeline, config: PipelineConfig, change: Change, now_s: float) -> None:
    changed = {difference.key.partition(".")[0] for difference in change.differences}
    if change.action == "create":
        row.created_s, row.deleted_s, row.failures = now_s, None, 0
        row.suspended_by = row.suspended_reason = row.data_baseline = ""
        row.next_s = _next_s(config, now_s)
    elif changed & {"schedule", "time_zone"} and not row.is_suspended:  # otherwise a missed time stays due
        row.next_s = _next_s(config, now_s)
    before = {"generation": row.generation, "author": row.author} if change.action == "update" else None
    row.definition, row.generation, row.changed_s = config.to_json(), change.generation, now_s
    row.author, row.author_via = actor.who, actor.via
    session.add(row)
    details = {
        "project": row.project,
        "pipeline": row.name,
        "generation": row.generation,
        "author": row.author,
        "source": row.source,
        "revision": row.revision,
        "sha256": hashlib.sha256(row.definition.encode()).hexdigest(),
        "changed": [difference.key[:100] for difference in change.differences[:MAX_AUDITED_KEYS]] if before else [],
    }
    audit.append(session, actor, f"pipeline.{change.action}", row.subject, before=before, after=details, at_s=now_s)
    if config.suspend:
        stored.suspend(session, row, actor, SUSPENDED_BY_DEFINITION, now_s=now_s)
    elif row.suspended_reason == SUSPENDED_BY_DEFINITION:
        stored.resume(session, row, actor, next_s=_next_s(config, now_s), now_s=now_s)


def _record_revision(session: Session, actor: Actor, unchanged: list[Pipeline], revision: str) -> None:
    """Record a source's new revision on the pipelines that it did not change, with one audit row for all."""
    outdated = [row for row in unchanged if row.revision != revision]
    for row in outdated:
        row.revision = revision
    if outdated:
        project, source = outdated[0].project, outdated[0].source
        details = {"project": project, "source": source, "revision": revision, "pipelines": len(outdated)}
        audit.append(session, actor, "pipeline.sync", project, after=details)


def _delete(session: Session, actor: Actor, row: Pipeline, now_s: float) -> None:
    row.deleted_s, row.changed_s, row.next_s = now_s, now_s, None
    stored.record(session, actor, "pipeline.delete", row, now_s, generation=row.generation, source=row.source)


def _next_s(config: PipelineConfig, now_s: float) -> float | None:
    return schedule.next_after(now_s) if (schedule := config.cron) else None


def lost_access(session: Session, author: str, via: str, project: str, *, has_code: bool = False) -> str:
    """Return why an author may no longer start runs in a project, such as "is disabled"; empty if they may."""
    if via == "cli":
        return ""
    user = session.scalar(select(User).where(User.name == author))
    if user is None or user.disabled_s is not None:
        return "is disabled"
    if user.role == "viewer":
        return "no longer has the role operator"
    if has_code and not user.may_submit_code:
        return "no longer has the permission submit-code"
    projects = person(user).projects
    return "" if projects is None or project in projects else f"no longer has access to project {project}"


def _check_text(key: str, text: str) -> None:
    if len(text) > MAX_SOURCE or not is_one_line(text):
        raise InputError(f"{key} is {text[:40]!r}, must be 0 to {MAX_SOURCE} printable characters")
