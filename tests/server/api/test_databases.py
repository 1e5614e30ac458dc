"""SQLite and PostgreSQL give the same answers, from a store with runs in every state.

This file is the required tier's check of PostgreSQL. The extended tier repeats all API and dashboard tests on it.
"""

import contextlib
import dataclasses
import json
import math
import random
import re
import time
import typing

import pytest
from fastapi.dependencies.utils import get_flat_dependant
from fastapi.routing import iter_route_contexts
from sqlalchemy import select

from fl.journal import events
from fl.journal.event_log import Journal
from fl.runfile import RunConfig
from server.scheduler.ingest import ingest_all
from server.scheduler.states import DELETED, FINISHED, State
from server.scheduler.transitions import Transitions
from server.store.tables import RoundReply, Run
from server.views.site import site_status
from tests.server.api.test_isolation import API, ELSEWHERE, OWN, PUBLIC, ROUTES, filled_centre, request_of, send
from tests.support import control_planes
from tests.support.databases import centres_on
from tests.support.ingest import journal_round

STATES = (*typing.get_args(State), DELETED)
SITES = ("a-c", "a-z", "aa", "ab", "site1")
"""An English collation sorts these differently."""
CONFIG = {"run": {"name": "sepsis"}, "task": {"name": "digits"}}
GET_RULES = [(route, rule) for route in ROUTES if route.startswith("GET") for rule in ROUTES[route]]


@pytest.fixture(scope="module")
def store_backend():
    """These tests choose their own databases, so they run only once."""


@contextlib.contextmanager
def both_centres(folder, postgres):
    """Yield two centres with the same content, on SQLite and on PostgreSQL."""
    with contextlib.ExitStack() as stack:
        on_sqlite = stack.enter_context(filled_centre(folder / "sqlite"))
        with centres_on(postgres):
            on_postgres = stack.enter_context(filled_centre(folder / "postgres"))
        assert on_postgres.store.engine.dialect.name == "postgresql"
        yield on_sqlite, on_postgres


@pytest.fixture(scope="module")
def backends(tmp_path_factory, postgres):
    with both_centres(tmp_path_factory.mktemp("databases"), postgres) as centres:
        for centre in centres:
            with centre.store.write() as session:
                session.add_all(control_planes.a_site(site) for site in SITES[:-1])
            for state in STATES:
                add_run(centre, state, state)
        yield centres


def add_run(centre, name, state, later_events=()):
    """Add a run with an ingested journal of one round."""
    directory = centre.actions.home.runs / name
    with Journal.create(directory, RunConfig.from_dict(CONFIG).to_dict(), durable=False) as journal:
        journal.append(events.RunStarted(pid=1, host="h"))
        journal_round(journal, 1, SITES, random.Random(7))
        for event in later_events:
            journal.append(event)
        if state in FINISHED:
            journal.append(events.RunEnded(status=state, reason="the test ended it"))
    run = control_planes.a_run(name, project=OWN["project"], state=state, config=json.dumps(CONFIG))
    run.finished_s = run.changed_s if state in FINISHED else None
    with centre.store.write() as session:
        session.add(run)
    ingest_all(centre.store, run, directory)
    return run


def leaves(value, path=""):
    """Yield the paths and values in a JSON document, except for times and texts that may have a time or an ID."""
    if re.search(r"(_s|/(freed?_bytes|chain|tokens|round_time|waited|words))$", path):
        return
    if isinstance(value, dict | list):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from leaves(item, f"{path}/{key}")
    elif isinstance(value, float):
        yield path, f"{value:.9g}"
    elif not isinstance(value, str) or re.fullmatch(r"[a-z_-]*", value):
        yield path, value


def assert_same_answers(backends, urls, user="admin"):
    differences = []
    later_s = time.time() + 5000  # far from any time at which the condition of a site or run changes
    for url in urls:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time, "time", lambda: later_s)
            for backend in backends:  # the actions hold the real clock
                context = dataclasses.replace(backend.actions.retention._context, now=time.time)
                patch.setattr(backend.actions.retention, "_context", context)
            expected, response = (send(backend, user, "GET", url) for backend in backends)
        assert response.status_code == expected.status_code < 500, (url, response.text)
        if response.headers.get("content-type") == "application/json":
            differences += set(leaves(response.json(), url)) ^ set(leaves(expected.json(), url))
    assert not differences


def urls_of(run):
    return [request_of(route, rule, OWN | {"run": run})[1] for route, rule in GET_RULES]


def test_the_stores_have_a_run_in_every_state_and_equal_counters(backends):
    totals = []
    for backend in backends:
        with backend.store.read() as session:
            assert set(session.scalars(select(Run.state))) == set(STATES)
        samples = control_planes.scrape(backend)
        assert all(samples["fedfleet_runs", ("state", state)] for state in typing.get_args(State))
        assert samples["fedfleet_rounds_total",] == len(STATES)
        totals.append({key: value for key, value in samples.items() if re.fullmatch(r"fedfleet_.*_total", key[0])})
    assert totals[0] == totals[1]


@pytest.mark.parametrize("user", ["operator", "admin"])
@pytest.mark.extended
def test_every_get_route_and_page_gives_the_same_answer(backends, user):
    others = {route.split()[1] for route in PUBLIC | ELSEWHERE if route.startswith("GET")}
    others.remove(f"{API}/oidc/start")  # it needs an identity provider, which test_oidc.py has
    assert_same_answers(backends, [*urls_of(OWN["run"]), *sorted(others)], user)


@pytest.mark.extended
@pytest.mark.parametrize("state", STATES)
def test_the_routes_and_pages_of_a_run_give_the_same_answer_in_every_state(backends, state):
    assert send(backends[1], "admin", "GET", f"/runs/{state}").status_code == (404 if state == DELETED else 200)
    assert_same_answers(backends, sorted(set(urls_of(state)) - set(urls_of(OWN["run"]))))


@pytest.mark.parametrize("limit", [1, 2])
def test_the_pages_of_the_site_list_have_each_site_once(backends, limit):
    for backend in backends:
        site_status.refresh_stale(backend.store, time.time())
        listed = []
        after = ""
        while after is not None and len(listed) < 20:
            page = backend.client().get(f"{API}/sites?limit={limit}&after={after}").json()["sites"]
            listed += [site["id"] for site in page["items"]]
            after = page["next"]
        assert listed == [*SITES, "site2"]


@pytest.mark.extended
def test_extreme_values_in_a_journal_are_stored_and_shown(tmp_path, postgres):
    text = "a\0b"
    metrics = {"loss": math.nan, "accuracy": -math.inf, "tiny": 5e-324, text: 1.0, "long" * 50: 1.0}
    reply = {"round": 2, "attempt": 1, "waited_s": 1.0}
    update = {"digest": "x", "size_bytes": 2**40, "metrics": {}, **reply}
    sizes = {"online": 5, "cohort": SITES, "wanted": 2**31, "quorum": 1}
    logged = [
        events.Evaluated(round=1, at="centre", num_examples=1, sites=0, metrics=metrics),
        events.RoundOpened(round=2, attempt=1, seed=1, deadline_s=math.inf, model_digest="d", **sizes),
        events.UpdateLanded(site="aa", num_examples=2**31, report={"device": text, "wall_s": math.nan}, **update),
        events.UpdateLanded(site="ab", num_examples=2**64, report={"wall_s": "long", "energy_j": math.inf}, **update),
        events.UpdateLanded(site="a-c", num_examples=1, report={"wall_s": 1e308, "cpu_s": True}, **update),
        events.UpdateLanded(site="a-z", num_examples=1, report={"wall_s": 1e308}, **update),
        events.ReplyFailed(site="site1", phase="train", code=text, reason=text, **reply),
    ]
    with both_centres(tmp_path, postgres) as centres:
        for centre in centres:
            run = add_run(centre, "extreme", "running", logged)
            assert Transitions(centre.store, centre.live).move(run, "fail", f"{text} \udcff")
            with centre.store.write() as session:
                stored = select(RoundReply.num_examples).where(RoundReply.round == 2, RoundReply.site == "aa")
                assert session.scalar(stored) == 2**31
        assert_same_answers(centres, urls_of("extreme"))


@pytest.mark.extended
@pytest.mark.parametrize("value", [str(2**31), str(2**63), "%00"])
def test_no_parameter_of_a_get_route_makes_a_store_fail(backends, value):
    urls = []
    for route in iter_route_contexts(backends[0].app.routes):
        if "GET" not in route.methods or (key := f"GET {route.path}") not in ROUTES:
            continue
        rule = ROUTES[key][0]
        parameters = get_flat_dependant(route.dependant)
        for parameter in parameters.query_params:
            changed = dataclasses.replace(rule, query=f"{rule.query}&{parameter.alias}={value}")
            urls.append(request_of(key, changed, OWN)[1])
        for parameter in parameters.path_params:
            changed = dataclasses.replace(rule, values={**rule.values, parameter.alias: value})
            urls.append(request_of(key, changed, OWN)[1])
    assert len(urls) > 100
    for backend in backends:
        client = backend.client(raise_server_exceptions=False)
        failed = [url for url in urls if client.get(url).status_code >= 500]
        assert not failed, " ".join(failed)
