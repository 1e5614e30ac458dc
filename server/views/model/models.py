"""Read models of the model registry, users and the audit log. Used by the API, the dashboard and commands."""

from __future__ import annotations

import dataclasses
import functools
import json
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from sqlalchemy import Row, Select, bindparam, case, func, select
from sqlalchemy.orm import Session

from fl.aggregation import ancestry
from fl.config.names import MODEL
from fl.errors import ConfigError
from fl.metrics.estimates import OF_DECISIONS
from fl.metrics.operating_point import OperatingPoint
from fl.privacy.guarantee import Guarantee
from server.home import Home
from server.scheduler.states import DELETED
from server.store import erased_mark
from server.store.tables import AccessToken, Alias, Audit, Metric, MetricSummary, Model, Run, User
from server.views.model import files
from server.views.page import (
    NotFoundError,
    Page,
    Visible,
    check_limit,
    check_model_not_deleted,
    find_run,
    number_of,
    restrict_projects,
)
from server.views.rows import from_row

_MODELS = select(
    Model.__table__,
    Run.name,
    Run.title,
    Run.project,
    Run.state,
    case((Run.is_app, Run.summary)).label("app_summary"),
).join(Run, Run.number == Model.run)
_METRICS = (
    select(Model.number, Metric.place, Metric.name, Metric.value)
    .where(Metric.run == Model.run, Metric.round == Model.round, Model.number.in_(bindparam("models")))
    .order_by(Model.number, Metric.place, Metric.name)
)
_VALUE = select(Metric.value).where(
    Metric.run == Model.run,
    Metric.place == MetricSummary.place,
    Metric.name == MetricSummary.name,
    Metric.round == Model.round,
)
_SUMMARISED_METRICS = (
    select(Model.number, MetricSummary.place, MetricSummary.name, _VALUE.scalar_subquery())
    .where(MetricSummary.run == Model.run, Model.number.in_(bindparam("models")))
    .order_by(Model.number, MetricSummary.place, MetricSummary.name)
)
"""Unlike ``_METRICS``, this does not read the other rounds. A deleted run has no summaries."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AppLineage:
    """How a Flower app produced a model. The model's ``app_digest`` identifies the bundle."""

    name: str
    """The app's publisher and name."""
    run_config: Mapping[str, bool | int | float | str] = dataclasses.field(hash=False)
    """The app's defaults with the run's overrides."""
    sites: tuple[str, ...]
    """The sites that returned a training result in at least one round."""
    is_secure: bool
    """Whether it used secure aggregation."""
    epsilon: float | None
    """The privacy loss of its private secure rounds. ``None`` without them, or if sites also trained in another round.
    An app's own noise is not accounted."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ModelRow:
    """A registered model and its lineage."""

    number: int
    run: str
    title: str
    project: str
    round: int
    """0 for an imported model, and for that of an analysis, which has no rounds."""
    digest: str
    """The file's digest from the journal: SHA-256, or ``crc32:`` and a checksum."""
    path: str
    """The file's path at the centre."""
    size_bytes: int
    parameters: int
    schema_digest: str
    """SHA-256 over the task's options, which define its data schema."""
    app_digest: str
    """SHA-256 of the app that sites ran."""
    created_s: float
    aliases: tuple[str, ...]
    """Aliases that currently point at the model."""
    metrics: Mapping[str, Mapping[str, float | None]] = dataclasses.field(hash=False)
    """Metrics of the model's round, by place and name, without any that its threshold would change. The ``epsilon``
    of ``training`` covers its ancestors."""
    base: str = ""
    """SHA-256 of the frozen base model, which the file does not contain; empty for a complete model."""
    local_tensors: int = 0
    """The number of tensors that stayed at the sites. With any, the metrics are those of the personalised models."""
    app: AppLineage | None = None
    """Set if a Flower app trained the model."""
    is_run_deleted: bool = False
    erased: erased_mark.Erased | None = None
    """Set if an admin has erased the weights. No file is at ``path`` then."""
    guarantee: Guarantee | None = None
    """The differential privacy of the model with its ancestors, if a run file with `[privacy]` has trained it."""
    operating_point: OperatingPoint | None = None
    """The threshold from which the model predicts the second of two classes."""
    is_imported: bool = False
    """Whether `fl model register` has added it from a file, so that its run has trained nothing."""

    def describe_origin(self) -> str:
        """Name the run, and the round if there is one."""
        return f"run {self.run}, round {self.round}" if self.round else f"run {self.run}"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AliasRow:
    """A model alias. It belongs to the project of its model."""

    name: str
    model: int
    run: str
    project: str
    by: str
    at_s: float
    before: int | None
    """The previous model, which a rollback restores; ``None`` if there is none."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AuditRow:
    """An audit log entry."""

    number: int
    at_s: float
    who: str
    via: str
    address: str
    action: str
    subject: str
    before: Mapping[str, Any] = dataclasses.field(hash=False)
    after: Mapping[str, Any] = dataclasses.field(hash=False)
    chain: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class UserRow:
    """A user account."""

    name: str
    role: str
    projects: tuple[str, ...]
    """``*`` for all."""
    has_provider: bool
    """Whether the user signs in through the identity provider."""
    created_s: float
    disabled_s: float | None
    tokens: tuple[TokenRow, ...]
    permissions: tuple[str, ...] = ()
    """Permissions beyond the role: ``submit-code``."""


@dataclasses.dataclass(frozen=True, slots=True)
class NewToken:
    """An access token, shown once."""

    secret: str
    user: str
    name: str
    expires_s: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TokenRow:
    """An access token's metadata; the secret is not stored."""

    id: str
    """The first 12 characters of the token's hash."""
    name: str
    created_s: float
    expires_s: float
    used_s: float | None
    revoked_s: float | None
    user: str = ""
    created_by: str | None = None
    """The user who created it; ``None`` for the local operator."""
    parent: str | None = None
    """The ID of the token that created it, directly or in a session; ``None`` if none did, or it is unknown."""
    has_outlived_parent: bool = False
    """Whether it is still valid, although that token is revoked or expired."""

    @property
    def origin(self) -> str:
        """Who created the token and with which other one, in words."""
        if self.parent is None:
            return self.created_by or "local"
        return f"{self.created_by} with {self.parent}{' (ended)' if self.has_outlived_parent else ''}"


def model_file(home: Home, model: Model, run: str) -> Path:
    """Return a model's path: the registry's copy if it was ever promoted, else the checkpoint in its run's journal.

    The path is derived, not stored, because the state directory may be moved.
    """
    return files.find(home, model.number, run, model.round).resolve()


def models(
    session: Session,
    home: Home,
    *,
    run: str = "",
    project: str = "",
    limit: int = 50,
    after: str = "",
    visible: Visible = None,
) -> Page[ModelRow]:
    """Return a page of registered models, newest first.

    Raises:
        NotFoundError: If there is no such run, or it is not visible.
    """
    check_limit(limit)
    query = restrict_projects(_MODELS, _narrowed(visible, project))
    if run:
        query = query.where(Model.run == find_run(session, run, visible, with_deleted=True).number)
    if (last := number_of(after)) is not None:
        query = query.where(Model.number < last)
    found = session.execute(query.order_by(Model.number.desc()).limit(limit + 1)).all()
    rows = _rows(session, home, found[:limit])
    return Page(rows, str(rows[-1].number) if len(found) > limit else None)


def model(session: Session, home: Home, reference: str, *, project: str = "", visible: Visible = None) -> ModelRow:
    """Return a model by number or alias; with ``project``, only one of that project.

    Raises:
        NotFoundError: If there is none, or its run is not visible.
        ConfigError: If several visible projects have the alias, and ``project`` is empty.
    """
    number = int(reference) if reference.isascii() and reference.isdigit() and len(reference) < 10 else None
    if number is None and (alias := find_alias(session, reference, project=project, visible=visible)):
        number = alias.model
    query = _MODELS.where(Model.number == number)
    found = session.execute(restrict_projects(query, _narrowed(visible, project))).first()
    if found is None:
        check_model_not_deleted(session, number, _narrowed(visible, project))
        where = f" in project {project[:63]}" if project else ""
        raise NotFoundError(f"no model {reference[:63]}{where}", hint="fl model list")
    return _rows(session, home, [found])[0]


def aliases(session: Session, *, project: str = "", visible: Visible = None) -> tuple[AliasRow, ...]:
    """Return the aliases with their current models, optionally only those of one project."""
    return _current_aliases(session, _assignments(), project, visible)


def find_alias(session: Session, name: str, *, project: str = "", visible: Visible = None) -> AliasRow | None:
    """Return the alias of a name in a project or, without ``project``, in the only visible project that has it.

    Raises:
        ConfigError: If several visible projects have it. To prefer one of them could select the wrong model.
    """
    if not MODEL.pattern.fullmatch(name):
        return None
    found = _current_aliases(session, _assignments().where(Alias.name == name), project, visible)
    if len(found) > 1:
        raise ConfigError(
            f"the alias {name} exists in several projects: {', '.join(alias.project for alias in found)}",
            hint=f"name one: --project {found[0].project}, or ?project={found[0].project} in the API",
        )
    return found[0] if found else None


def alias_history(session: Session, name: str, *, project: str = "", visible: Visible = None) -> tuple[AliasRow, ...]:
    """Return the history of an alias, newest first; errors as for ``find_alias``."""
    current = find_alias(session, name, project=project, visible=visible)
    if current is None:
        return ()
    query = _history(name, current.project, is_global=is_global(session, current))
    found = session.execute(restrict_projects(query, visible).order_by(Alias.number.desc())).all()
    earlier = [alias.model for alias, _, _ in found[1:]]
    return tuple(
        from_row(AliasRow, alias, run=run, project=owner, before=before)
        for (alias, run, owner), before in zip(found, [*earlier, None], strict=True)
    )


def next_assignment(session: Session, alias: Alias, project: str, visible: Visible) -> tuple[Alias | None, int | None]:
    """Return the assignment that replaced one of a project, and its model if that is visible."""
    later = _history(alias.name, project, is_global=alias.is_global).where(Alias.number > alias.number)
    following: Alias | None = session.scalar(later.order_by(Alias.number).limit(1))
    return following, _if_visible(session, following.model if following else None, visible)


def audit(
    session: Session,
    *,
    who: str = "",
    action: str = "",
    subject: str = "",
    limit: int = 100,
    after: str = "",
) -> Page[AuditRow]:
    """Return a page of audit log entries, newest first.

    Args:
        session: A read transaction.
        who: Only changes by this user.
        action: Only this action or action prefix: ``run`` matches ``run.stop``.
        subject: Only changes to this subject.
        limit: Page size.
        after: The last entry number of the previous page.
    """
    check_limit(limit)
    query = select(Audit.__table__).order_by(Audit.number.desc()).limit(limit + 1)
    if who:
        query = query.where(Audit.who == who)
    if action:
        query = query.where((Audit.action == action) | Audit.action.startswith(f"{action}.", autoescape=True))
    if subject:
        query = query.where(Audit.subject == subject)
    if (last := number_of(after)) is not None:
        query = query.where(Audit.number < last)
    found = session.execute(query).all()
    rows = tuple(map(_listed_audit_row, found[:limit]))
    return Page(rows, str(rows[-1].number) if len(found) > limit else None)


def audit_row(row: Audit) -> AuditRow:
    """Convert a stored audit log entry to its read model."""
    return from_row(AuditRow, row, before=json.loads(row.before or "{}"), after=json.loads(row.after or "{}"))


@functools.lru_cache(maxsize=256)
def _listed_audit_row(stored: Any) -> AuditRow:
    return audit_row(stored)


def token_rows(session: Session, tokens: Iterable[AccessToken], now_s: float) -> tuple[TokenRow, ...]:
    """Describe access tokens, with their origins."""
    names = dict(session.execute(select(User.number, User.name)).all())
    valid = {token.sha256 for token in session.scalars(select(AccessToken)) if token.is_valid(now_s)}
    return tuple(
        from_row(
            TokenRow,
            token,
            id=token.sha256[:12],
            user=names[token.user],
            parent=token.parent and token.parent[:12],
            has_outlived_parent=token.sha256 in valid and token.parent is not None and token.parent not in valid,
        )
        for token in tokens
    )


def users(session: Session) -> tuple[UserRow, ...]:
    """Return all users, ordered by name."""
    tokens: dict[str, list[TokenRow]] = defaultdict(list)
    for token in token_rows(session, session.scalars(select(AccessToken).order_by(AccessToken.created_s)), time.time()):
        tokens[token.user].append(token)
    return tuple(
        from_row(
            UserRow,
            user,
            projects=tuple(json.loads(user.projects)),
            has_provider=user.subject is not None,
            tokens=tuple(tokens[user.name]),
            permissions=("submit-code",) if user.may_submit_code else (),
        )
        for user in session.scalars(select(User).order_by(User.name))
    )


def is_global(session: Session, alias: AliasRow) -> bool:
    """Return whether an alias dates from before aliases belonged to projects; see ``Alias.is_global``."""
    query = _assignments().with_only_columns(Alias.is_global).where(Alias.number.in_(_current()))
    return bool(session.scalar(query.where(Alias.name == alias.name, Run.project == alias.project)))


def _previous_model(session: Session, history: Select[Alias, str, str]) -> int | None:
    """Earlier rollbacks are skipped, so that repeated rollbacks go further back."""
    trail: list[int] = []
    for model in session.scalars(history.with_only_columns(Alias.model).order_by(Alias.number)):
        if len(trail) > 1 and trail[-2] == model:
            trail.pop()
        elif not trail or trail[-1] != model:
            trail.append(model)
    return trail[-2] if len(trail) > 1 else None


def _assignments() -> Select[Alias, str, str]:
    """Select every assignment of an alias, with its model's run and project."""
    query = select(Alias, Run.name, Run.project).select_from(Alias)
    return query.join(Model, Model.number == Alias.model).join(Run, Run.number == Model.run)


def _history(name: str, project: str, *, is_global: bool) -> Select[Alias, str, str]:
    query = _assignments().where(Alias.name == name, Alias.is_global == is_global)
    return query if is_global else query.where(Run.project == project)


def _current() -> Select[int]:
    """Select the number of the current assignment of each alias."""
    newest = _assignments().with_only_columns(func.max(Alias.number))
    return newest.group_by(Alias.name, case((~Alias.is_global, Run.project))).correlate(None)


def _current_aliases(
    session: Session, assignments: Select[Alias, str, str], project: str, visible: Visible
) -> tuple[AliasRow, ...]:
    query = assignments.where(Alias.number.in_(_current())).order_by(Alias.name, Run.project)
    rows = []
    for alias, run, owner in session.execute(restrict_projects(query, _narrowed(visible, project))).all():
        before = _previous_model(session, _history(alias.name, owner, is_global=alias.is_global))
        rows.append(from_row(AliasRow, alias, run=run, project=owner, before=_if_visible(session, before, visible)))
    return tuple(rows)


def _if_visible(session: Session, model: int | None, visible: Visible) -> int | None:
    if model is None or visible is None:
        return model
    query = select(Model.number).join(Run, Run.number == Model.run).where(Model.number == model)
    return session.scalar(restrict_projects(query, visible))


def _narrowed(visible: Visible, project: str) -> Visible:
    if not project:
        return visible
    return (project,) if project.isprintable() and (visible is None or project in visible) else ()


def _aliases_by_model(session: Session) -> dict[int, tuple[str, ...]]:
    """Return the current aliases by model number."""
    names: dict[int, tuple[str, ...]] = {}
    for alias in session.scalars(select(Alias).where(Alias.number.in_(_current())).order_by(Alias.name)):
        names[alias.model] = (*names.get(alias.model, ()), alias.name)
    return names


def _rows(session: Session, home: Home, found: Sequence[Row[*tuple[Any, ...]]]) -> tuple[ModelRow, ...]:
    """Convert rows of ``_MODELS`` to their read models."""
    by_number = {stored.number: stored for stored in found}
    aliases_by_model = _aliases_by_model(session)
    points: dict[int, list[tuple[str, str, float | None]]] = defaultdict(list)
    for query in (_SUMMARISED_METRICS, _METRICS):
        if missing := list(by_number.keys() - points.keys()):
            for number, place, name, value in session.connection().execute(query, {"models": missing}).all():
                points[number].append((place, name, value))
    rows = []
    for number, stored in by_number.items():
        file = files.describe(files.find(home, number, stored.name, stored.round))
        rows.append(_row(stored, file, aliases_by_model.get(number, ()), *points[number]))
    return tuple(rows)


@functools.lru_cache(maxsize=256)
def _row(
    stored: Any, file: files.FileFacts, names: tuple[str, ...], *points: tuple[str, str, float | None]
) -> ModelRow:
    metrics: dict[str, dict[str, float]] = {}
    for place, name, value in points:
        is_without_threshold = file.operating_point and name in OF_DECISIONS  # as a round measures it
        if value is not None and not is_without_threshold:
            metrics.setdefault(place, {})[name] = value
    provenance = json.loads(stored.provenance or "{}")
    if not stored.round and (tested := provenance.get("metrics")):
        metrics["sites"] = tested
    is_app = stored.app_summary is not None
    guarantee = ancestry.parse(provenance.get("guarantee"))
    if "training" in metrics:
        metrics["training"] = ancestry.with_model_epsilon(metrics["training"], guarantee)
    return from_row(
        ModelRow,
        stored,
        **file._asdict(),
        run=stored.name,
        aliases=names,
        metrics=metrics,
        app=_app_lineage(stored.title, json.loads(stored.app_summary or "{}")) if is_app else None,
        is_run_deleted=stored.state == DELETED,
        erased=erased_mark.read(stored.provenance),
        guarantee=guarantee,
        is_imported=bool(provenance.get("is_imported")),
    )


def _app_lineage(name: str, summary: Mapping[str, Any]) -> AppLineage:
    lineage = summary.get("lineage", {})
    return AppLineage(
        name=name,
        run_config=lineage.get("run_config", {}),
        sites=tuple(lineage.get("sites", ())),
        is_secure=summary.get("is_secure", False),
        epsilon=lineage.get("epsilon", summary.get("epsilon")),
    )
