"""Loads simulated runs into a centre's store, with the simulated time in place of the journal's timestamps."""

from __future__ import annotations

import dataclasses
import datetime
import json
from pathlib import Path

from sqlalchemy import delete

from fl.link.report import SiteReport
from fl.runfile import RunConfig
from server.scheduler.ingest import Ingest
from server.store import Store
from server.store.tables import Run, Site, Use
from simulations.engine.worker_spec import create_task
from simulations.scenario import Scenario
from simulations.world.simulated import build


def enrol(store: Store, scenario: Scenario, start_s: float, offset_s: float) -> None:
    """Replace the store's sites with a scenario's, as they report at the start of a simulation.

    Args:
        store: The store.
        scenario: The simulated fleet.
        start_s: The Unix time of the start.
        offset_s: The difference between ``start_s`` and the time at which every simulation starts.
    """
    world, _ = build(scenario, create_task(scenario.config, None))
    hours, online = world.hours(0.0), set(world.online(0.0))
    with store.write() as session:
        session.execute(delete(Site))
        for site in world.population.names:
            spans = hours.get(site)
            report = SiteReport(hours=spans and tuple((begin + offset_s, end + offset_s) for begin, end in spans))
            times = {"created_s": 0.0, "changed_s": 0.0, "seen_s": start_s if site in online else start_s - 3600}
            session.add(Site(id=site, state="active", report=report.to_json(), **times))


def start(store: Store, name: str, config: RunConfig, start_s: float) -> int:
    """Add a run that has just started, and return its number."""
    with store.write() as session:
        run = Run(name=name, title=name, project="default", priority=0, kind="run", state="running", lives=1)
        run.config, run.submitted_by = json.dumps(config.to_dict(), sort_keys=True), "benchmark"
        run.submitted_s = run.start_s = run.changed_s = start_s
        run.rounds_wanted = config.run.rounds
        session.add(run)
        session.flush()
        session.add(Use(run=run.number, from_s=start_s, sites=1))
        return run.number


def complete(store: Store, number: int, journal: Path, start_s: float) -> float:
    """Ingest a simulation's journal, and return its simulated duration."""
    with store.read() as session:
        is_secure = bool(session.get_one(Run, number).run_file.get("secagg"))
    ingest, duration_s = Ingest(number, journal, 0, is_secure=is_secure), 0.0
    while records := ingest.more():
        duration_s = records[-1].clock_s
        times = (datetime.datetime.fromtimestamp(start_s + record.clock_s, datetime.UTC) for record in records)
        with store.write() as session:
            ingest.write(session, [dataclasses.replace(it, time=time) for it, time in zip(records, times, strict=True)])
        ingest.done(records)
    with store.write() as session:
        run = session.get_one(Run, number)
        assert ingest.seen.ended
        run.state, run.finished_s = ingest.seen.ended.status, start_s + duration_s
    return duration_s
