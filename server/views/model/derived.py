"""Finds the runs and models that used a site or a dataset, and all that descend from them.

The search follows only the runs that the user can see, so that it reveals nothing about another project's models.
"""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Literal

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.config import unknown
from fl.errors import InputError
from fl.protocol.study import DEFAULT_DATASET
from server.home import Home
from server.store import model_parents
from server.store.model_files import Origin
from server.store.tables import Alias, Event, Model, Rollout, Run, Served, Site
from server.views.model import models
from server.views.page import Visible, restrict_projects
from server.views.run import contributing_sites

DataUse = Literal["trained", "descendant", "answered", "unknown"]
"""``answered``: a result other than an update. ``unknown``: the sites of the run or an ancestor are not recorded."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ModelRelease:
    """A release of a model."""

    alias: str
    number: int
    state: str
    sites: tuple[str, ...]
    """The sites that serve or retain it as of their last reports, including revoked ones."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DerivedModel:
    """A model that depends on the data."""

    model: models.ModelRow
    use: DataUse
    former_aliases: tuple[str, ...]
    releases: tuple[ModelRelease, ...]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DerivedRun:
    """A run that depends on the data. It may have been deleted."""

    name: str
    project: str
    state: str
    use: DataUse


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Derived:
    """What was derived from the data of a site or a dataset, newest first."""

    models: tuple[DerivedModel, ...]
    runs: tuple[DerivedRun, ...]


class WarmStarts:
    """Which of the visible runs started from which."""

    def __init__(self, session: Session, visible: Visible = None) -> None:
        self.children: dict[int, list[tuple[Origin, Run]]] = defaultdict(list)
        """By a run's number, the runs that started from one of its rounds."""
        query = select(Run).where(model_parents.IS_WARM_STARTED).order_by(Run.number)
        for run in session.scalars(restrict_projects(query, visible)).all():
            for origin in model_parents.parents_of(session, run):
                self.children[origin.run.number].append((origin, run))

    def descendants(self, first_rounds: Mapping[int, int]) -> set[int]:
        """Return the runs that descend from the given round, or a later one, of each of some runs."""
        descendants: set[int] = set()
        pending = list(first_rounds.items())
        while pending:
            number, first_round = pending.pop()
            for origin, child in self.children[number]:
                if origin.round >= first_round and child.number not in descendants:
                    descendants.add(child.number)
                    pending.append((child.number, 0))
        return descendants


def derived(session: Session, home: Home, *, site: str = "", dataset: str = "", visible: Visible = None) -> Derived:
    """Return what used a site, a dataset at any site, or with both, that dataset at that site.

    Raises:
        InputError: If neither is given, or there has never been such a site.
    """
    if not site and not dataset:
        raise InputError("neither a site nor a dataset is given", hint="add ?site=ID or ?dataset=NAME")
    runs = session.scalars(restrict_projects(select(Run), visible).order_by(Run.number.desc())).all()
    enrolled_names = _names_of(session, site)
    names = enrolled_names | {site}
    first_rounds: dict[int, int] = {}
    uses: dict[int, DataUse] = {}
    for run in runs:
        if dataset and dataset != _dataset_of(run):
            continue
        contributors = contributing_sites.of_run(session, home, run)
        if rounds := [first for name, first in contributors.trained.items() if not site or name in names]:
            first_rounds[run.number] = min(rounds)
        elif any(not site or name in names for name in contributors.answered):
            uses[run.number] = "answered"
        elif not contributors.is_recorded:
            uses[run.number] = "unknown"
    if site and not (enrolled_names or first_rounds or "answered" in uses.values()):
        raise unknown("site", site, list(session.scalars(select(Site.id))))

    warm_starts = WarmStarts(session, visible)
    unrecorded = {number: 0 for number, use in uses.items() if use == "unknown"}
    uses.update((number, "unknown") for number in warm_starts.descendants(unrecorded))
    uses.update((number, "descendant") for number in warm_starts.descendants(first_rounds))
    derived_runs = []
    derived_models = []
    for run in runs:
        if not (use := "trained" if run.number in first_rounds else uses.get(run.number)):
            continue
        derived_runs.append(DerivedRun(name=run.name, project=run.project, state=run.state, use=use))
        for model in session.scalars(select(Model).where(Model.run == run.number)).all():
            sites = contributing_sites.sites_of(model, run)
            predates_site = site and sites and names.isdisjoint(sites)  # as the best round's model can
            model_use = uses.get(run.number) if predates_site else use
            if model_use and (model_use != "answered" or not sites):
                derived_models.append(_describe(session, home, model, model_use))
    derived_models.sort(key=lambda entry: -entry.model.number)
    return Derived(models=tuple(derived_models), runs=tuple(derived_runs))


def releases_of(session: Session, model: Model) -> tuple[ModelRelease, ...]:
    """Return all releases of a model, oldest first."""
    rollouts = session.scalars(select(Rollout).where(Rollout.model == model.number).order_by(Rollout.id)).all()
    return tuple(
        ModelRelease(alias=row.alias, number=row.number, state=row.state, sites=tuple(_holders(session, row)))
        for row in rollouts
    )


def _holders(session: Session, release: Rollout) -> Sequence[str]:
    query = select(Site.id).join(Served, Served.site == Site.number)
    query = query.where(Served.project == release.project, Served.alias == release.alias)
    return sorted(session.scalars(query.where((Served.active == release.number) | (Served.previous == release.number))))


def _describe(session: Session, home: Home, model: Model, use: DataUse) -> DerivedModel:
    row = models.model(session, home, str(model.number))
    aliases = set(session.scalars(select(Alias.name).where(Alias.model == model.number)))
    former_aliases = tuple(sorted(aliases.difference(row.aliases)))
    return DerivedModel(model=row, use=use, former_aliases=former_aliases, releases=releases_of(session, model))


def _dataset_of(run: Run) -> str:
    return run.dataset or run.run_file.get("run", {}).get("dataset") or DEFAULT_DATASET


def _names_of(session: Session, site: str) -> set[str]:
    """Return all names of the sites that have or had this name, because runs record the name of their time."""
    by_site = {number: {name} for number, name in session.execute(select(Site.number, Site.id))}
    for number, renaming in session.execute(select(Event.site, Event.words).where(Event.what == "renamed")):
        by_site[number].update(renaming.split()[1::2])  # from OLD to NEW
    return {name for names in by_site.values() if site in names for name in names}
