"""The model card: everything that the centre knows about a model. Used by the API, the dashboard and ``fl model show``.

It reads only the store, where ``server.scheduler.model_cards`` has copied the facts from the journals, so a card stays
complete when runs are deleted. Runs and models of projects that the user cannot see are left out.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.aggregation.private import describe_guarantee
from fl.data.formula import expanded
from fl.report import formatting, result
from fl.system.text import counted
from server.home import Home
from server.scheduler.states import DELETED
from server.store.model_files import Origin, origin_in
from server.store.tables import Alias, Model, ModelResult, Rollout, Run
from server.views.health import SEVERITY_ORDER
from server.views.model import models, releases, serving_status
from server.views.model.models import ModelRow
from server.views.page import Visible, restrict_projects

MAX_LISTED = 50
"""Maximum number of evaluations, votes, ancestors, children, alias periods and releases in a card."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TrainingData:
    """The data that a model was trained on."""

    dataset: str
    """Empty for each site's default dataset."""
    purpose: str
    task: str
    """Empty for a Flower app."""
    target: str
    columns: tuple[str, ...]
    classes: tuple[str, ...]
    sites: Mapping[str, int | None]
    """The sites that sent an update, each with the examples of its last one; null if the centre does not know them."""
    examples: int | None
    """The examples of all sites in the run's last round, or in the fit of an analysis."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FitSummary:
    """The result of the analysis that fitted a model, without its tables."""

    title: str
    summary: Mapping[str, Any]
    """Single figures, such as ``events`` and ``deviance``."""
    notes: tuple[str, ...]
    rows_dropped: int | None
    """The rows that were left out because of missing values."""
    test_rows: int | None
    """The rows behind the model's metrics; null if it was not evaluated after the fit."""

    def describe_summary(self) -> str:
        """List the single figures."""
        figures = {name: f"{value:.6g}" if isinstance(value, float) else value for name, value in self.summary.items()}
        return ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in figures.items() if value is not None)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EarlierMetrics:
    """The sites' metrics of an earlier round of the model's run."""

    round: int
    metrics: Mapping[str, float | None]

    def __str__(self) -> str:
        values = ", ".join(f"{name} {formatting.reported(name, self.metrics)}" for name in sorted(self.metrics))
        return f"{values} at the sites, for the model of round {self.round}"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Privacy:
    """The differential privacy of a model."""

    epsilon: float | None
    """Spent by its ancestors, and by its run until its round; null if an ancestor has none, or it was not recorded."""
    budget: float | None
    """The run's limit of ε; null if the model has ancestors. This and δ are unknown for a Flower app."""
    delta: float | None
    words: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Assessment:
    """An evaluation of a model at the sites, or the sites' vote on it."""

    run: str
    is_run_deleted: bool
    project: str
    dataset: str
    by: str
    at_s: float
    words: str
    """The number of examples and sites, or of yes votes, and how they were protected."""
    result: Mapping[str, Any]
    """``rows`` and ``metrics``, or ``yes`` and ``votes``; the number of ``sites``; and those that were ``without``."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Relative:
    """An ancestor or a child of a model."""

    model: int | None
    """Null for a checkpoint that is not in the registry."""
    run: str
    round: int
    is_run_deleted: bool


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AliasPeriod:
    """A period in which an alias pointed at the model."""

    name: str
    by: str
    from_s: float
    to_s: float | None
    """Null while it still does."""
    next_model: int | None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Deployment:
    """A release of the model."""

    release: releases.ReleaseRow
    words: str
    """The state of its rollout."""
    sites: tuple[serving_status.SiteStatus, ...]
    """The sites that serve it as of their last reports, those with problems first."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ModelCard:
    """A model with its data, metrics, privacy, votes, lineage and deployments. Lists have the newest entry first."""

    model: ModelRow
    submitted_by: str
    config: Mapping[str, Any]
    """The resolved run file; empty for a Flower app."""
    data: TrainingData
    earlier_metrics: EarlierMetrics | None
    """The run's last evaluation at the sites, if they did not evaluate the model's own round, as in a private run."""
    privacy: Privacy | None
    """Null without differential privacy."""
    is_secure: bool
    """Whether it was trained with secure aggregation."""
    evaluations: tuple[Assessment, ...]
    votes: tuple[Assessment, ...]
    is_warm_started: bool
    """Whether its run started from an initial model. That may be a file from elsewhere, which is not in ``parents``."""
    parents: tuple[Relative, ...]
    """The initial model of its run, then the initial model of that run, and so on."""
    children: tuple[Relative, ...]
    alias_history: tuple[AliasPeriod, ...]
    deployments: tuple[Deployment, ...]
    fit: FitSummary | None = None
    """Set if an analysis fitted the model."""
    note: str = ""
    """The note of its run."""

    def describe_import(self) -> str:
        """State that the model was not trained here; empty if it was."""
        if not self.model.is_imported:
            return ""
        return (
            f"not trained here: {self.submitted_by} registered it from a file{f' ({self.note})' if self.note else ''}"
        )

    def describe_privacy(self) -> str:
        """State the differential privacy guarantee and its limits."""
        if self.model.is_imported:
            return "unknown, because the model was not trained here"
        if self.privacy is None:
            own = "; noise that the app adds itself is not accounted" if self.model.app else ""
            return f"no differential privacy{own}"
        guarantee = self.model.guarantee
        is_partial = guarantee is not None and guarantee.has_outside_weights
        inherited = "; this does not cover the training of the pretrained weights" if is_partial else ""
        return self.privacy.words + inherited

    def describe_threshold(self) -> str:
        """State the model's threshold and how it was chosen; empty if it has none."""
        point = self.model.operating_point
        if point is None:
            return ""
        value = f"a score of {point.threshold:.6g}"
        if point.probability is not None:
            value = f"a probability of {point.probability:.6g} (log odds {point.threshold:.6g})"
        if point.metric is None:
            return f"positive from {value}; supplied with the model"
        achieved = "" if point.achieved is None else f", and achieved {point.achieved:.3f} on the validation sets"
        return f"positive from {value}; chosen for a {point.metric} of {point.target}{achieved}"

    def describe_aggregation(self) -> str:
        """State whether the centre saw the updates of single sites."""
        if self.model.is_imported:
            return "none, because the model was not trained here"
        seen = "sums" if self.fit else "update"
        return "secure" if self.is_secure else f"unmasked: the centre saw each site's {seen}"


def card(
    session: Session, home: Home, reference: str, now_s: float, *, project: str = "", visible: Visible = None
) -> ModelCard:
    """Return the card of a model by number or alias; errors as for ``server.views.model.models.model``."""
    row = models.model(session, home, reference, project=project, visible=visible)
    model = session.get_one(Model, row.number)
    run = session.get_one(Run, model.run)
    config, provenance = run.run_file, json.loads(model.provenance or "{}")
    earlier, fit = provenance.get("earlier"), provenance.get("fit")
    return ModelCard(
        model=row,
        submitted_by=run.submitted_by,
        config=config,
        data=_data(model, run, row),
        earlier_metrics=EarlierMetrics(**earlier) if earlier else None,
        privacy=_privacy(config, row),
        is_secure=row.app.is_secure if row.app else bool(config.get("secagg")) and not row.is_imported,
        evaluations=_assessments(session, model, "evaluation", visible),
        votes=_assessments(session, model, "vote", visible),
        is_warm_started=bool(config.get("run", {}).get("initial_model")),
        parents=_parents(session, model, visible),
        children=_children(session, model, visible),
        alias_history=_alias_history(session, model, run.project, visible),
        deployments=_deployments(session, model, now_s, visible),
        fit=FitSummary(**fit | {"notes": tuple(fit["notes"])}) if fit else None,
        note=run.note,
    )


def _data(model: Model, run: Run, row: ModelRow) -> TrainingData:
    provenance, task = json.loads(model.provenance or "{}"), expanded(run.run_file.get("task", {}))
    study = run.run_file.get("run", {})  # the row of an imported journal has no dataset and purpose
    sites = provenance.get("sites") or dict.fromkeys(row.app.sites if row.app else ())
    return TrainingData(
        dataset=run.dataset or study.get("dataset") or "",
        purpose=run.purpose or study.get("purpose") or "",
        task=str(task.get("name", "")),
        target=str(task.get("target") or ""),
        columns=_texts(task.get("columns")),
        classes=_texts(provenance.get("classes") or task.get("classes")),
        sites=sites,
        examples=provenance.get("examples"),
    )


def _texts(values: object) -> tuple[str, ...]:
    """A custom task may use the same keys for other types."""
    return tuple(map(str, values)) if isinstance(values, list) else ()


def _privacy(config: Mapping[str, Any], row: ModelRow) -> Privacy | None:
    if row.app:
        if row.app.epsilon is None:
            return None
        words = f"ε {row.app.epsilon:.2f} in the private secure rounds, at the δ that the app set"
        words += "; this does not cover the training of the app's initial model"
        return Privacy(epsilon=row.app.epsilon, budget=None, delta=None, words=words)
    if row.is_imported or not (section := config.get("privacy")):
        return None
    if row.guarantee and row.guarantee.is_inherited:
        words = row.guarantee.in_words()
        return Privacy(epsilon=row.guarantee.epsilon, budget=None, delta=row.guarantee.delta, words=words)
    spent, guarantee = row.metrics.get("training", {}).get("epsilon"), describe_guarantee(config)
    words = guarantee if spent is None else f"ε {spent:.2f} spent, of {guarantee}"
    return Privacy(epsilon=spent, budget=section.get("epsilon"), delta=section.get("delta"), words=words)


def _assessments(session: Session, model: Model, question: str, visible: Visible) -> tuple[Assessment, ...]:
    query = select(ModelResult, Run).join(Run, Run.number == ModelResult.run)
    query = query.where(ModelResult.model == model.number, ModelResult.question == question)
    found = session.execute(restrict_projects(query, visible).order_by(ModelResult.at_s.desc()).limit(MAX_LISTED))
    return tuple(
        Assessment(
            run=run.name,
            is_run_deleted=run.state == DELETED,
            project=run.project,
            dataset=run.dataset,
            by=run.submitted_by,
            at_s=stored.at_s,
            words=_describe_result(json.loads(stored.result)),
            result=json.loads(stored.result),
        )
        for stored, run in found
    )


def _describe_result(found: Mapping[str, Any]) -> str:
    sites = formatting.plural(found["sites"], "site")
    parts = [
        f"{found['yes']} of {sites} voted yes" if "yes" in found else f"{counted(found['rows'], 'example')} of {sites}"
    ]
    parts += [result.masking(found), *([found["privacy"]] if "privacy" in found else [])]
    against = [site for site, is_yes in found.get("votes", {}).items() if not is_yes]
    notes = [f"{formatting.names(against)} voted no"] if against else []
    notes += [f"without {formatting.names(found['without'])}"] if found["without"] else []
    return "; ".join([", ".join(parts), *notes])


def _relative(origin: Origin) -> Relative:
    run = origin.run
    return Relative(model=origin.model, run=run.name, round=origin.round, is_run_deleted=run.state == DELETED)


def _parents(session: Session, model: Model, visible: Visible) -> tuple[Relative, ...]:
    found: list[Relative] = []
    child: Model | None = model
    while child and child.parent_run and child.parent_round is not None and len(found) < MAX_LISTED:
        run = session.get_one(Run, child.parent_run)
        if visible is not None and run.project not in visible:
            break
        found.append(_relative(origin_in(session, run, child.parent_round)))
        child = session.scalar(select(Model).where(Model.run == run.number).limit(1))  # all have the same parent
    return tuple(found)


def _children(session: Session, model: Model, visible: Visible) -> tuple[Relative, ...]:
    query = select(Model, Run).join(Run, Run.number == Model.run)
    query = query.where(Model.parent_run == model.run, Model.parent_round == model.round)
    found = session.execute(restrict_projects(query, visible).order_by(Model.number.desc()).limit(MAX_LISTED))
    return tuple(_relative(Origin(run, child.round, child.number)) for child, run in found)


def _alias_history(session: Session, model: Model, project: str, visible: Visible) -> tuple[AliasPeriod, ...]:
    found = []
    query = select(Alias).where(Alias.model == model.number).order_by(Alias.number.desc()).limit(MAX_LISTED)
    for alias in session.scalars(query).all():
        following, next_model = models.next_assignment(session, alias, project, visible)
        to_s = following.at_s if following else None
        found.append(AliasPeriod(name=alias.name, by=alias.by, from_s=alias.at_s, to_s=to_s, next_model=next_model))
    return tuple(found)


def _deployments(session: Session, model: Model, now_s: float, visible: Visible) -> tuple[Deployment, ...]:
    query = select(Rollout).where(Rollout.model == model.number).order_by(Rollout.created_s.desc()).limit(MAX_LISTED)
    found, by_alias = [], {}
    for rollout in session.scalars(query).all():
        if (key := (rollout.project, rollout.alias)) not in by_alias:
            by_alias[key] = releases.serving(session, now_s, alias=key[1], project=key[0], visible=visible)
        for serving in by_alias[key]:
            release = releases.release_row(rollout, current=serving.current)
            active = (site for site in serving.sites if site.active == release.number)
            sites = [serving_status.site_status(serving, site, now_s) for site in active]
            sites.sort(key=lambda site: SEVERITY_ORDER.index(site.level))
            words = serving_status.describe_rollout(release, now_s)
            found.append(Deployment(release=release, words=words, sites=tuple(sites)))
    return tuple(found)
