"""Add to a store from ``seeds.fill`` what the pages of runs, queries and models read besides rounds and replies."""

import hashlib
import json
import random

from sqlalchemy import select

from fl.journal import events
from fl.journal.event_log import Journal
from fl.report.breakdown import MAX_SITES, Breakdown, SiteRow
from fl.workflows.analytics import RESULT
from server.scheduler import model_cards
from server.store.tables import Metric, Model, RoundReply, Run, Site
from tests.support import control_planes

EVALUATION, VOTE = "20261126-evaluate-2", "20261126-vote-2"
LETTERS = {"landed": "a", "failed": "f", "late": "l", "missing": "s", "asked": "w"}


def add(store, home, now_s):
    """Add the first run's breakdown by site, and the card of model 2, with an evaluation and a vote by all sites."""
    draw = random.Random(1)
    with store.write() as session:
        _add_breakdown(session, draw, home, session.get_one(Run, 1))
        for run in session.scalars(select(Run).join(Model, Model.run == Run.number)).all():
            model_cards.record(session, run, home.runs / run.name)
        sites = list(session.scalars(select(Site.id).where(Site.state == "active")))
        each = {site: {"rows": 240, "metrics": {"accuracy": draw.uniform(0.86, 0.96)}} for site in sites}
        accuracy = sum(result["metrics"]["accuracy"] for result in each.values()) / len(sites)
        pooled = {"rows": 240 * len(sites), "metrics": {"accuracy": accuracy}, "sites": each}
        votes = {site: result["metrics"]["accuracy"] > 0.87 for site, result in each.items()}
        for name, question, result in (
            (EVALUATION, "evaluation", {"rows": pooled["rows"], "models": [pooled]}),
            (VOTE, "vote", {"yes": sum(votes.values()), "votes": votes}),
        ):
            result |= {"question": question, "secure": False, "sites": sites, "without": {}}
            _add_query(session, home, name, result, now_s)


def _add_breakdown(session, draw, home, run):
    cells = {}
    replies = select(RoundReply.site, RoundReply.round, RoundReply.outcome).where(RoundReply.run == run.number)
    for site, number, outcome in session.execute(replies):
        cells.setdefault(site, ["."] * run.rounds_wanted)[number - 1] = LETTERS[outcome]
    ranges = {}
    for row in session.scalars(select(Metric).where(Metric.run == run.number, Metric.place != "centre")):
        spread = row.value * draw.uniform(0.05, 0.09) * (1 if row.name == "accuracy" else 3)
        ranges.setdefault(f"{row.place}/{row.name}", []).append((row.round, row.value - spread, row.value + spread / 2))
    rows = [
        SiteRow(
            site, "".join(cells[site]), draw.randrange(200, 4000), {"sites": {"accuracy": draw.uniform(0.83, 0.94)}}
        )
        for site in sorted(cells)[:MAX_SITES]
    ]
    (home.runs / run.name).mkdir(parents=True, exist_ok=True)
    rounds = tuple(range(1, run.rounds_wanted + 1))
    Breakdown(lines=run.lines, rounds=rounds, num_sites=len(cells), sites=rows, ranges=ranges).save(
        home.runs / run.name
    )


def _add_query(session, home, name, result, now_s):
    measure = {"question": result["question"], "models": ["models/2.safetensors"]}
    config = {"run": {"name": name, "rounds": 0, "seed": 0}, "task": {"name": "digits"}, "measure": measure}
    data = json.dumps(result).encode()
    with Journal.create(home.runs / name, config, durable=False) as journal:
        (journal.directory / RESULT).write_bytes(data)
        facts = {"question": result["question"], "survivors": tuple(result["sites"]), "num_examples": 0, "agreed": {}}
        journal.append(events.Measured(digest=hashlib.sha256(data).hexdigest(), **facts))
    facts = {"state": "completed", "rounds_wanted": 0, "rounds_done": 0, "finished_s": now_s - 90}
    run = control_planes.a_run(name, now_s=now_s, title=name[9:], config=json.dumps(config), **facts)
    session.add(run)
    session.flush()
    model_cards.record(session, run, home.runs / name)
