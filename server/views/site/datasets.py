"""The named datasets that sites offer, from their latest status reports."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.errors import ConfigError
from fl.link.report import OfferedDataset
from fl.protocol.study import DEFAULT_DATASET
from fl.system.text import join_names
from server.store import site_revisions
from server.store.tables import Site
from server.views.page import Visible
from server.views.rows import from_row
from server.views.site.condition import report_of

NAMES_SHOWN = 10


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """One dataset at one site."""

    dataset: str
    site: str
    description: str
    projects: tuple[str, ...] | None
    """The visible projects that may use it; ``None`` for all projects."""
    columns: tuple[str, ...] | None
    """The columns that may be used; ``None`` for all."""
    accepts_requests: bool
    """Whether other projects can ask the site's owner for approval."""

    @property
    def allowed(self) -> str:
        """Who may use the dataset, in words."""
        if self.projects is None:
            return "all"
        on_request = ["others on request" if self.projects else "on request"] if self.accepts_requests else []
        return ", ".join([*self.projects, *on_request]) or "none"


def offers(session: Session, *, visible: Visible = None) -> list[Offer]:
    """Return the datasets that a visible project may use or ask for, ordered by dataset and site."""
    found = [offer for site, datasets in _reported(session) for offer in offers_of(site, datasets or (), visible)]
    return sorted(found, key=lambda offer: (offer.dataset, offer.site))


def offers_of(site: str, datasets: Collection[OfferedDataset], visible: Visible) -> Iterator[Offer]:
    """Yield those of a site's datasets that a visible project may use or ask for."""
    for dataset in datasets:
        projects = dataset.projects and tuple(name for name in dataset.projects if visible is None or name in visible)
        if visible is None or projects is None or projects or dataset.accepts_requests:
            yield from_row(Offer, dataset, dataset=dataset.name, site=site, projects=projects)


def sites_offering(session: Session, dataset: str, project: str, candidates: Collection[str] = ()) -> tuple[str, ...]:
    """Return the sites at which a project may use or ask for a dataset.

    Args:
        session: A read transaction.
        dataset: The dataset's name. A site that declares no datasets offers only the default one.
        project: The run's project.
        candidates: The sites to consider; empty for all.

    Raises:
        ConfigError: If there is no such site.
    """
    names = {
        site: {DEFAULT_DATASET} if datasets is None else {it.dataset for it in offers_of(site, datasets, (project,))}
        for site, datasets in _reported(session)
        if not candidates or site in candidates
    }
    if found := tuple(site for site, offered in names.items() if dataset in offered):
        return found
    others = sorted(set().union(*names.values()) - {DEFAULT_DATASET})
    raise ConfigError(
        f"no {'selected ' if candidates else ''}site offers the dataset {dataset} to the project {project}",
        hint=f"they offer {join_names(others, NAMES_SHOWN)}; see fl data list"
        if others
        else "a site's owner registers it in the chart's values or with fl site dataset add",
    )


def selected_sites(session: Session, dataset: str | None, project: str, candidates: Collection[str]) -> tuple[str, ...]:
    """Return the enrolled sites that a run is meant for; arguments as for ``sites_offering``.

    A site that reports no dataset is included, because its ``datasets.toml`` may only be invalid for the moment.
    """
    wanted = dataset or DEFAULT_DATASET

    def may_offer(site: str, datasets: tuple[OfferedDataset, ...] | None) -> bool:
        if datasets is None:
            return wanted == DEFAULT_DATASET
        return not datasets or any(offer.dataset == wanted for offer in offers_of(site, datasets, (project,)))

    chosen = set(candidates)
    return tuple(
        site for site, found in _reported(session) if (not chosen or site in chosen) and may_offer(site, found)
    )


def _reported(session: Session) -> Iterator[tuple[str, tuple[OfferedDataset, ...] | None]]:
    query = select(Site.id, Site.report).where(Site.state.in_(("active", "quarantined"))).order_by(Site.id)
    for site, report in session.execute(query):
        yield site, report_of(report).datasets


def outdated_sites(session: Session, dataset: str | None, project: str, candidates: Collection[str]) -> list[str]:
    """Return the sites that need an upgrade, out of those that a run is meant for."""
    sites = site_revisions.outdated(session, candidates or None)
    return list(selected_sites(session, dataset, project, sites)) if sites and not candidates else sites
