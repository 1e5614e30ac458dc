"""Submit runs to SuperLink and find their Flower runs, for the run controller: a run file or a Flower app."""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from sqlalchemy import select

from fl.config.run_kinds import named_sites
from fl.flower.grid.gateway_client import GatewayClient
from fl.journal import app_sites, expected_sites
from fl.journal.app_run import AppRun
from fl.link.report import SiteReport, from_json
from fl.protocol.study import DEFAULT_DATASET
from server.flower import runs
from server.home import Home
from server.scheduler import scaling_offers, uploaded_tasks
from server.scheduler.app_submissions import AppSubmissions, find_flower_run
from server.store import Store
from server.store.tables import Run, Site

if TYPE_CHECKING:
    from fl.flower.wire.control import Control, FlowerRun

FLOWER_EXCEPTION = "ServerApp failed with exception: "
"""Flower's prefix of the details of a run whose ServerApp process raised an exception."""


class Submissions:
    """The run controller's connection to SuperLink. Methods raise ``UnreachableError`` if SuperLink does not respond.

    Args:
        store: The database of runs.
        home: The centre's state directory.
        connect: Creates a client for SuperLink.
    """

    def __init__(self, store: Store, home: Home, connect: Callable[[], Control]) -> None:
        self._store, self._home, self._connect = store, home, connect
        self._runs = home.path.resolve() / "runs"
        self._control: Control | None = None
        self.apps = AppSubmissions(store, self._runs, home.run_folders, self.superlink)

    def superlink(self) -> Control:
        """Return the client, connecting if necessary."""
        if self._control is None:
            self._control = self._connect()
        return self._control

    def disconnect(self) -> None:
        """Drop the client. After a restart of the centre, SuperLink has a new port and certificate to read."""
        if self._control is not None:
            self._control.close()
            self._control = None

    def submit(self, run: Run, app: AppRun | None) -> tuple[int, str]:
        """Submit a run, and return the Flower run ID and the SHA-256 of the bundle.

        Args:
            run: The run.
            app: The settings in its journal, if it is a Flower app.

        Raises:
            FLError: If the run cannot be submitted.
        """
        journal = self._runs / run.name
        uploaded_tasks.prepare(self._home, journal, run.project)
        if not run.rounds_done:
            # So that the run's summary can name a site that stays offline.
            expected_sites.save(journal, self.eligible_sites(run, app))
        if app is not None:
            self.permit_sites(run, app)
            return self.apps.submit(run), run.app_digest
        scaling_offers.prepare(self._store, self._runs, run)
        bundle = runs.build_app(journal)
        secagg = self._home.path.resolve() / self._home.secagg.name
        flower_run_id = runs.submit_run(self.superlink(), journal, bundle, secagg=secagg, root=self._home.root)
        return flower_run_id, hashlib.sha256(bundle).hexdigest()

    def eligible_sites(self, run: Run, app: AppRun | None) -> set[str]:
        """Return the active sites that may take part in a run."""
        selected = app.sites if app else named_sites(run.run_file)
        with self._store.read() as session:
            reports = session.execute(select(Site.id, Site.report).where(Site.state == "active")).all()
        expected = {site for site, report in reports if _offers(report, run.dataset, run.project)}
        return expected if selected is None else expected.intersection(selected)

    def connected_sites(self) -> set[str]:
        """Return the sites that SuperLink lists as online, and to which the gateway would deliver a request.

        Both are needed, because after a short outage a node is listed until its earlier lease expires.
        """
        support = GatewayClient(self._home.socket).file_support()
        linked = support.usable if support else frozenset()
        return {node.name for node in self.superlink().nodes() if node.status == "online" and node.node_id in linked}

    def permit_sites(self, run: Run, app: AppRun) -> None:
        """Record those of an app's sites that currently offer its dataset to its project, or accept requests for it."""
        with self._store.read() as session:
            reports = session.execute(select(Site.id, Site.report).where(Site.state.in_(("active", "quarantined"))))
            selected = None if app.sites is None else set(app.sites)
            permitted = [
                site
                for site, report in reports
                if (selected is None or site in selected) and _offers(report, run.dataset, run.project)
            ]
        app_sites.save(self._runs / run.name, permitted)

    def latest(self, run: Run) -> FlowerRun | None:
        """Return a run's latest Flower run; ``None`` if SuperLink has a new database."""
        return find_flower_run(self.superlink(), run)

    def unfinished(self, run: Run) -> list[int]:
        """Return the IDs of the unfinished Flower runs that use this run's journal."""
        found = [flower_run for flower_run in self.superlink().runs() if not flower_run.is_finished]
        if run.is_app:
            return [flower_run.run_id for flower_run in found if self.apps.is_linked(run, flower_run.run_id)]
        journal = (self._runs / run.name).resolve()
        return [
            flower_run.run_id
            for flower_run in found
            # An app's run config is its submitter's, and may name any journal.
            if runs.journal_of(flower_run, self._home.root) == journal
            and not (self._home.run_folders / str(flower_run.run_id)).is_symlink()
        ]


@functools.lru_cache(maxsize=2048)  # checked every second, while a report changes once a minute
def _offers(report_json: str, dataset: str, project: str) -> bool:
    try:
        report = from_json(report_json) if report_json else SiteReport()
    except (ValueError, RecursionError):
        report = SiteReport()
    if report.datasets is None:  # the site has not reported yet
        return dataset in ("", DEFAULT_DATASET)
    return any(
        offer.name == (dataset or DEFAULT_DATASET)
        and (offer.projects is None or project in offer.projects or offer.accepts_requests)
        for offer in report.datasets
    )
