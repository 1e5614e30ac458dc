"""Sorting, filtering and pagination of runs on both databases, and the derived data behind them."""

import json
import math
import random

import pytest
import sqlalchemy as sa

from fl.errors import InputError
from server.store import Store, metric_summaries
from server.store.backends import SqliteFile, from_url
from server.store.tables import Metric, MetricSummary, Run
from server.views.run import run_list
from server.views.run.run_list import RunFilter
from tests.support import control_planes
from tests.support.ingest import a_journal, take_all
from tests.support.schemas import migrate

VALUES = (0.1, 1 / 3, -2.5e-300, 0.0, 7.0, math.inf, -math.inf)
"""Few values, so that there are many ties."""
QUESTIONS = {21: "statistics", 22: "readiness", 23: "evaluation", 24: "vote"}
TAGS = {1: ["a_b", "keep"], 2: ["axb"], 3: ["keep", "größe"], 4: ["keeper"], 21: ["keep"]}

_draw = random.Random(5)
CURVES = {number: [_draw.choice(VALUES) for _ in range(number % 4)] for number in range(1, 21)}
"""By run: the values of both ``sites/loss`` and ``sites/val/f1``, from round 0. Every fifth run is a Flower app."""


def runs_and_metrics():
    runs, metrics = [], []
    for number in range(1, 25):
        is_app = number % 5 == 0
        measure = {"question": QUESTIONS.get(number, "vote")}
        config = json.dumps({"measure": measure} if number in QUESTIONS or is_app else {"run": {"name": "measure"}})
        facts = {"kind": "app" if is_app else "run", "state": "completed", "project": "ab"[number % 2]}
        runs.append(control_planes.a_run(f"run-{number}", number=number, config=config, **facts))
        for at, value in enumerate(CURVES.get(number, ())):
            for name in ("loss", "val/f1"):
                metrics.append({"run": number, "place": "sites", "name": name, "round": at, "value": value})
    metrics.append({"run": 4, "place": "training", "name": "loss", "round": 1, "value": 1.0})
    metrics.append({"run": 1, "place": "centre", "name": "only_in_b", "round": 1, "value": 1.0})
    return runs, metrics


@pytest.fixture(scope="module", params=["sqlite", "postgres"])
def places(request, tmp_path_factory):
    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        return lambda: from_url(server.database(), "the test")
    return lambda: SqliteFile(tmp_path_factory.mktemp("store") / "store.db")


@pytest.fixture(scope="module")
def store(places):
    made, (runs, metrics) = Store(places()), runs_and_metrics()
    with made.write() as session:
        for run in runs:
            run.tags = json.dumps(TAGS.get(run.number, []))
        runs[6].note = "Used in the 100% Paper"
        session.add_all(runs)
        session.flush()
        session.execute(sa.insert(Metric), metrics)
        for run in runs:
            metric_summaries.rebuild(session, run.number)
    yield made
    made.close()


def listed(store, **wanted):
    """Return the run numbers of all pages."""
    numbers, after = [], ""
    with store.read() as session:
        while after is not None:
            page = run_list.runs(session, 0.0, limit=5, after=after, **wanted)
            numbers, after = numbers + [row.number for row in page.items], page.next
    return numbers


@pytest.mark.parametrize("order", ["", "asc", "desc"])
@pytest.mark.parametrize("value", ["last", "best"])
@pytest.mark.parametrize(("metric", "best"), [("loss", min), ("val/f1", max)])
def test_pages_sorted_by_a_metric_list_each_run_once_with_missing_values_last(store, metric, best, value, order):
    def position(number):
        curve = CURVES.get(number, [])
        considered = curve[-1:] if value == "last" else curve[number % 5 == 0 :]
        finite = [each for each in considered if math.isfinite(each)]
        sign = -1 if order == "desc" or (not order and best is max) else 1
        return not finite, sign * best(finite, default=0), -number

    assert listed(store, sort=metric, value=value, order=order) == sorted(range(1, 25), key=position)


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ({"category": "query"}, [22, 21]),
        ({"category": "evaluation", "order": "asc"}, [23, 24]),
        ({"category": "training", "order": "asc"}, list(range(1, 21))),
        ({"tags": ["Keep"]}, [21, 3, 1]),
        ({"tags": ["keep", "Größe"]}, [3]),
        ({"tags": ["a_b"]}, [1]),
        ({"tags": ["keep"], "visible": ["a"]}, []),
        ({"text": "100% paper"}, [7]),
    ],
)
def test_runs_are_filtered(store, wanted, expected):
    assert listed(store, **wanted) == expected


def test_facets_describe_only_the_visible_matching_runs(store):
    with store.read() as session:
        everything = run_list.facets(session, RunFilter(category="training"))
        own = run_list.facets(session, RunFilter(visible=["a"]))
    assert everything.categories == {"training": 20, "analysis": 0, "evaluation": 2, "query": 2}
    assert everything.tags == {"a_b": 1, "axb": 1, "größe": 1, "keep": 2, "keeper": 1}
    assert everything.key_metrics == ("sites/loss", "training/loss")
    assert own.tags == {"axb": 1, "keeper": 1}
    assert own.metrics == ("sites/val/f1", "sites/loss", "training/loss")


def test_a_name_alone_means_the_preferred_place_among_the_matching_runs(store):
    with store.read() as session:
        assert run_list.find_metric(session, "loss", RunFilter()) == "sites/loss"
        assert run_list.find_metric(session, "loss", RunFilter(tags=["keeper"])) == "training/loss"
        assert run_list.find_metric(session, "loss", RunFilter(category="query")) == "sites/loss"


@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        ({"sort": "only_in_b", "visible": ["a"]}, "no run has the metric 'only_in_b'"),
        *(({"sort": "loss", "after": after}, "not a valid cursor") for after in ("7", "nan~1", "1~", "x~1")),
        ({"after": "0.5~3"}, "not a valid cursor"),
        ({"order": "up"}, "order is 'up'"),
        ({"value": "mean"}, "value is 'mean'"),
        ({"category": "apps"}, "category is 'apps'"),
        ({"tags": ["a b"]}, "not a valid tag"),
    ],
)
def test_an_invalid_argument_is_refused(store, wanted, message):
    with store.read() as session, pytest.raises(InputError, match=message):
        run_list.runs(session, 0.0, **wanted)


def derived(store):
    with store.read() as session:
        summaries = sorted(map(tuple, session.execute(sa.select(MetricSummary.__table__))))
        return summaries, sorted(map(tuple, session.execute(sa.select(Run.number, Run.category))))


def test_the_migration_derives_the_same_summaries_and_categories(store, places):
    engine, old, (runs, metrics) = migrate("0009", place := places()), sa.MetaData(), runs_and_metrics()
    old.reflect(engine)
    defaults = {"reason": "", "sites": "{}", "app_digest": "", "lines": 0}
    with engine.begin() as connection:
        rows = [{key: value for key, value in vars(run).items() if key in old.tables["runs"].c} for run in runs]
        connection.execute(old.tables["runs"].insert(), [defaults | row for row in rows])
        connection.execute(old.tables["metrics"].insert(), metrics)
    engine.dispose()
    migrated = Store(place)
    assert derived(migrated) == derived(store)
    migrated.close()


def test_summaries_follow_ingested_and_replaced_values(places, tmp_path):
    store, draw = Store(places()), random.Random(1)
    with store.write() as session:
        session.add(control_planes.a_run())
    take_all(store, a_journal(tmp_path), at_once=17, fails=lambda: draw.random() < 0.2)
    with store.write() as session:
        rows = session.scalars(sa.select(Metric).where(Metric.place == "training").order_by(Metric.round)).all()
        values = [row.value for row in rows]
        found = session.get_one(MetricSummary, (1, "training", "loss"))
        assert (found.round, found.last, found.lowest, found.highest) == (6, values[-1], min(values), max(values))
        lowest = min(rows, key=lambda row: row.value)
        lowest.value = 9.0
        metric_summaries.update(session, 1, [("training", "loss", lowest.round, 9.0)])
        found = session.get_one(MetricSummary, (1, "training", "loss"))
        assert (found.lowest, found.highest) == (sorted(values)[1], 9.0)
    store.close()


def test_a_declared_direction_decides_the_best_value_and_the_order(places):
    made, config = Store(places()), json.dumps({"evaluation": {"directions": {"gap": "lower"}}})
    with made.write() as session:
        for number, (low, high) in enumerate([(2.0, 3.0), (1.0, 9.0), (4.0, 5.0)], start=1):
            session.add(control_planes.a_run(f"run-{number}", number=number, config=config, state="completed"))
            session.flush()
            session.add(
                MetricSummary(run=number, place="sites", name="gap", round=2, last=high, lowest=low, highest=high)
            )
    with made.read() as session:
        found = run_list.runs(session, 0.0, sort="gap", value="best").items
    made.close()
    assert [run.metrics["sites/gap"].best for run in found] == [1.0, 2.0, 4.0]
