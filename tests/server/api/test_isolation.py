"""Project isolation, generated from the route table and the configuration types.

Every route and every path-valued setting is tried with every role on the user's own project, a foreign project and
something that does not exist. A new route without an entry in ``ROUTES`` fails; a new setting is picked up by its type.
"""

import contextlib
import copy
import dataclasses
import hashlib
import importlib
import json
import re
import time
import typing
from pathlib import Path
from unittest import mock

import pytest
import tomli_w
from fastapi.routing import iter_route_contexts
from sqlalchemy import func, select

from fl.config import field_docs
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal
from fl.runfile import RunConfig
from fl.serving import signing
from fl.serving.release import Release
from fl.strategies.registry import STRATEGIES
from fl.tasks.registry import BUILT_IN
from server import web
from server.actions.users import find_user, person
from server.settings.access import OidcConfig
from server.store import metric_summaries
from server.store.tables import Audit, Failure, Metric, Model, Run
from tests.support import control_planes
from tests.support.forms import post_current
from tests.support.releases import KEY

pytestmark = pytest.mark.guarantee

USERS = {
    "viewer": ("viewer", ["sepsis"]),
    "operator": ("operator", ["sepsis"]),
    "operator-of-all": ("operator", ["*"]),
    "admin": ("admin", ["*"]),
}
LEVELS = ["nobody", *USERS]
RESTRICTED = ("viewer", "operator")
DIGITS = '[task]\nname = "digits"\n'
PIPELINE = {"run": {"task": {"name": "digits"}}}
DIGEST = hashlib.sha256(b"onnx").hexdigest()

# Everything that belongs to the foreign project has "xray" in it, so that one search of a response finds any leak.
OWN = {"project": "sepsis", "run": "20260101-sepsis", "model": "1", "alias": "sepsis-best"}
FOREIGN = {"project": "xray", "run": "20260101-xray", "model": "2", "alias": "xray-best"}
ABSENT = {"project": "none", "run": "20260101-none", "model": "987", "alias": "none-best"}


def fill(control_plane, names):
    """A project with a run, its journal, a released model, granted data, live events and a failing site."""
    home, project, name = control_plane.actions.home, names["project"], names["run"]
    config = {"run": {"name": project}, "task": {"name": "digits"}}
    with Journal.create(home.runs / name, RunConfig.from_dict(config).to_dict()) as journal:
        journal.append(events.RunStarted(pid=1, host="h"))
        (journal.round_directory(1) / "model.safetensors").write_bytes(project.encode())
    with control_plane.store.write() as session:
        site, run = (
            control_planes.a_site(f"site{names['model']}"),
            control_planes.a_run(name, project=project, title=project),
        )
        run.config, run.reason = json.dumps(config), f"{project} reason"
        run.tags, run.note = json.dumps([project]), f"{project} note"
        session.add_all(
            [site, run, control_planes.a_run(f"{name}-queued", project=project, title=project, state="queued")]
        )
        session.add(
            control_planes.a_run(f"{name}-failed", project=project, title=project, state="failed", reason=project)
        )
        session.flush()
        session.add(control_planes.a_round(run.number, 1))
        session.add(Metric(run=run.number, place="sites", name=f"{project}_loss", round=1, value=0.5))
        metric_summaries.rebuild(session, run.number)
        session.add(
            Model(run=run.number, round=1, digest="d", size_bytes=1, parameters=1, schema_digest="s", created_s=1)
        )
        session.add(control_planes.a_reply(run.number, 1, "site1"))
        session.add(control_planes.a_reply(run.number, 2, "site1", outcome="asked"))
        session.add(control_planes.a_reply(run.number, 1, "site2", outcome="failed", reason=f"no column {project}"))
        if names is FOREIGN:
            failure = {"count": 2, "since_s": 1.0, "code": "task", "reason": "no column xray", "round": 1}
            session.add(Failure(site="site2", phase="train", run=run.number, **failure))
    control_plane.actions.models.set_alias(control_planes.OPERATOR, names["alias"], int(names["model"]))
    control_plane.actions.releases.upload(control_planes.OPERATOR, names["alias"], project, DIGEST, [b"onnx"])
    release = Release(project=project, alias=names["alias"], number=1, digest=DIGEST, size_bytes=4)
    control_plane.actions.releases.create(control_planes.OPERATOR, signing.sign(release, KEY), int(names["model"]))
    pipeline = {"run": config, "description": f"{project} description"}
    control_plane.actions.pipelines.apply(control_planes.OPERATOR, project, {names["alias"]: pipeline})
    control_plane.actions.pipelines.trigger(control_planes.OPERATOR, names["alias"])
    for topic in ("run", "round", "reply", "metric", "model", "release"):
        control_plane.live.publish(topic, name, project=project)
    data = control_plane.folder / "data" / project
    data.mkdir(parents=True)
    (data / "held_out.csv").write_text("x,y\n1,a\n")
    with home.config_file.open("a") as file:
        file.write(f'\n[projects.{project}]\npaths = ["{data}"]\n')


@pytest.fixture(scope="module")
def centre(tmp_path_factory, store_backend):
    with filled_centre(tmp_path_factory.mktemp("isolation")) as control_plane:
        yield control_plane


@contextlib.contextmanager
def filled_centre(folder):
    control_plane = control_planes.create(
        folder,
        access={"writes_per_minute": 1e6, "sign_ins_per_minute": 1e6},
        oidc_config=OidcConfig(issuer="https://127.0.0.1", client_id="unused"),
        log=lambda name, flower_run, after=0.0: (f"log of {name}", 0.0, True),
    )
    web.install(control_plane.app)
    start, watch = control_plane.live.now, control_plane.live.watch

    async def replay(wants, since):
        """The events so far; the test client cannot read an endless stream."""
        batches = watch(wants, since=start, heartbeat_s=0.0)
        yield await anext(batches)
        yield await anext(batches)
        await batches.aclose()

    control_plane.live.watch = replay
    fill(control_plane, OWN)
    fill(control_plane, FOREIGN)
    control_plane.users.add_user(control_planes.OPERATOR, "other")
    control_plane.clients = {name: control_plane.user(name, *USERS[name], follow_redirects=False) for name in USERS}
    control_plane.clients["nobody"] = control_plane.client(None, follow_redirects=False)
    yield control_plane
    control_plane.store.close()


def send(centre, user, method, url, body=None):
    """Call the API with a token, or submit a dashboard form from a new browser session."""
    if method == "GET" or url.startswith("/api/"):
        return centre.clients[user].request(method, url, json=body)
    browser, form = centre.client(None, follow_redirects=False), dict(body or {})
    if user == "nobody":
        return browser.post(url, data=form)
    with centre.store.read() as session:
        who = person(find_user(session, user))
    opened = centre.users.open_session(control_planes.OPERATOR, who, hours=1)
    browser.cookies.set("__Host-fedfleet", opened.secret, domain="fl.example.org")
    return post_current(browser, url, opened.csrf, form)


def changes(centre):
    with centre.store.read() as session:
        return session.scalar(select(func.count()).select_from(Audit).where(~Audit.action.startswith("session.")))


# ---- routes ----


@dataclasses.dataclass(frozen=True)
class Rule:
    """The lowest role for a route, and a request with placeholders such as ``<run>`` for the keys of ``OWN``."""

    least: str
    query: str = ""
    body: dict | None = None
    values: dict = dataclasses.field(default_factory=dict)
    """Values of the path's parameters, where those of ``PARAMETERS`` do not fit."""


PARAMETERS = {
    "runs/{name}": "runs/<run>",
    "models/{reference}": "models/<model>",
    "aliases/{name}": "aliases/<alias>",
    "releases/{name}": "releases/<alias>",
    "pipelines/{name}": "pipelines/<alias>",
    "{digest}": DIGEST,
    "{path:path}": "plot.svg",
    "{number}": "1",
    "users/{name}": "users/other",
    "{permission}": "submit-code",
    "projects/{name}": "projects/<project>",
    "{user}": "other",
    "sites/{id}": "sites/site1",
    "sites/{site}": "sites/site1",
}
READ, CHANGE, ADMIN = Rule("viewer"), Rule("operator"), Rule("admin")
API = "/api/v1"

PUBLIC = {
    f"GET {API}/openapi.json",
    f"POST {API}/session",
    f"DELETE {API}/token",
    f"GET {API}/oidc/start",
    f"GET {API}/oidc/callback",
    "GET /healthz",
    "GET /livez",
    "GET /sign-in",
    "POST /sign-in",
    "GET /sign-in/link",
    "POST /sign-out",
    "GET /static/{name}",
    *(f"POST /v1/control/{call}" for call in ("get-login-details", "get-auth-tokens", "{call}")),
}
"""Routes that need no sign-in and read nothing of any project."""

ELSEWHERE = {
    *(f"POST /v1/control/{call}" for call in ("start-run", "list-runs", "stop-run", "stream-logs", "pull-artifacts")),
    *("GET /flwr/login", "POST /flwr/login", "POST /flwr/revoke"),
}
"""Routes of Flower's CLI that need protobuf or a login code; ``test_flower_control.py`` checks their isolation."""

ROUTES = {
    f"GET {API}/status": [READ],
    f"GET {API}/runs": [READ, Rule("viewer", "project=<project>"), Rule("viewer", "text=<run>")],
    f"GET {API}/run-facets": [READ, Rule("viewer", "project=<project>")],
    f"PATCH {API}/runs/{{name}}": [Rule("operator", body={"add_tags": ["seen"], "note": "seen"})],
    f"POST {API}/runs": [Rule("operator", body={"file": DIGITS, "project": "<project>"})],
    f"POST {API}/apps": [Rule("operator", body={"bundle": "not Base64", "project": "<project>"})],
    **{
        f"GET {API}/runs/{{name}}{part}": [READ]
        for part in ("", "/rounds", "/timeline", "/curves", "/log", "/measured", "/result", "/breakdown", "/journal")
    },
    **{f"POST {API}/runs/{{name}}/{change}": [CHANGE] for change in ("pause", "resume", "stop")},
    **{f"GET {prefix}/runs/{{name}}/{part}": [READ] for prefix in (API, "") for part in ("files", "files.zip")},
    f"GET {API}/runs/{{name}}/files/{{path:path}}": [READ],
    f"POST {API}/runs/{{name}}/continue-without": [Rule("operator", body={"sites": ["site1"]})],
    f"POST {API}/forecasts": [Rule("operator", body={"file": DIGITS, "project": "<project>"})],
    f"GET {API}/forecasts/backtest": [READ, Rule("viewer", "project=<project>")],
    f"GET {API}/queue": [READ],
    f"GET {API}/datasets": [READ],
    f"GET {API}/compare": [Rule("viewer", f"run={OWN['run']}-queued&run=<run>")],
    f"GET {API}/usage": [Rule("viewer", query) for query in ("", "by=project", "by=site", "run=<run>")],
    f"GET {API}/events": [READ, Rule("viewer", "run=<run>")],
    f"POST {API}/models": [Rule("operator", body={"config": {"task": {"name": "digits"}}, "project": "<project>"})],
    f"GET {API}/models": [READ, Rule("viewer", "run=<run>")],
    f"GET {API}/models/{{reference}}": [READ, Rule("viewer", values={"reference": "<alias>"})],
    f"GET {API}/models/{{reference}}/file": [READ, Rule("viewer", values={"reference": "<alias>"})],
    f"GET {API}/models/{{reference}}/card": [READ, Rule("viewer", values={"reference": "<alias>"})],
    "GET /models/{reference}": [READ, Rule("viewer", values={"reference": "<alias>"})],
    f"GET {API}/aliases": [READ],
    f"GET {API}/aliases/{{name}}": [READ],
    f"PUT {API}/aliases/{{name}}": [Rule("operator", body={"model": "<model>"})],
    f"POST {API}/aliases/{{name}}/rollback": [CHANGE],
    f"GET {API}/releases": [READ, Rule("viewer", "alias=<alias>&project=<project>")],
    f"GET {API}/releases/{{name}}": [READ, Rule("viewer", "project=<project>")],
    f"POST {API}/releases/{{name}}": [
        Rule("operator", body={"document": "{}", "key": "0" * 64, "signature": "0" * 128, "model": "<model>"})
    ],
    **{
        f"{method} {API}/releases/{{name}}/{part}": [CHANGE, Rule("operator", "project=<project>")]
        for method, part in (
            ("GET", "artifacts/{digest}"),
            ("PUT", "artifacts/{digest}"),
            ("POST", "{number}/continue"),
            ("POST", "{number}/withdraw"),
        )
    },
    f"PATCH {API}/releases/{{name}}/artifacts/{{digest}}": [
        Rule("operator", f"offset={offset}&size_bytes=9{scope}")
        for offset in (0, 1)
        for scope in ("", "&project=<project>")
    ],
    f"GET {API}/path-check": [Rule("operator", "path=models/1.safetensors&project=<project>")],
    f"GET {API}/uploads/{{digest}}": [Rule("operator", "size_bytes=9&project=<project>")],
    f"PATCH {API}/uploads/{{digest}}": [
        Rule("operator", f"offset={offset}&size_bytes=9&project=<project>") for offset in (0, 1)
    ],
    f"GET {API}/pipelines": [READ, Rule("viewer", "project=<project>")],
    f"POST {API}/pipelines": [Rule("operator", body={"pipelines": {"new": PIPELINE}, "project": "<project>"})],
    f"PUT {API}/pipelines/{{name}}": [Rule("operator", "project=<project>", PIPELINE)],
    f"DELETE {API}/pipelines/{{name}}": [Rule("operator", values={"name": "<run>"})],
    **{
        f"{method} {API}/pipelines/{{name}}{part}": [Rule(least), Rule(least, "project=<project>")]
        for method, least, parts in (
            ("GET", "viewer", ("", "/executions/{number}")),
            ("POST", "operator", ("/trigger", "/cancel", "/suspend", "/resume")),
        )
        for part in parts
    },
    f"GET {API}/executions": [Rule("viewer", query) for query in ("", "project=<project>", "pipeline=<alias>")],
    f"GET {API}/sites": [READ, Rule("viewer", "text=<run>")],
    f"GET {API}/sites/{{id}}": [READ, Rule("viewer", values={"id": "site2"})],
    f"GET {API}/sites/{{id}}/history": [READ],
    f"GET {API}/history": [READ],
    f"POST {API}/sites": [Rule("operator-of-all", body={"id": "new"})],
    **{
        f"{method} {API}/sites/{{id}}/{change}": [Rule("operator-of-all", body=body, values={"id": "new"})]
        for method, change, body in (
            ("POST", "approve", {"fingerprint": "x"}),
            ("PATCH", "labels", {"labels": {"a": "b"}}),
            ("POST", "rename", {"id": "site1"}),
            *(("POST", change, {}) for change in ("refuse", "quarantine", "release", "revoke", "rejoin")),
        )
    },
    f"POST {API}/fleets/{{fleet}}/rollouts": [
        Rule("operator-of-all", "", {"rollout": "1", "what": "end", "version": "1", "status": "ok"}, {"fleet": "f"})
    ],
    f"GET {API}/authorities": [READ],
    **{
        f"GET {API}/{path}": [Rule("operator-of-all")]
        for path in ("centre", "roster", "registry/sites", "registry/sites/{id}", "registry/requests")
    },
    f"PUT {API}/roster": [Rule("operator-of-all", body={"signed": "{}"})],
    f"GET {API}/me": [READ],
    f"DELETE {API}/session": [READ],
    f"GET {API}/users": [ADMIN],
    f"POST {API}/users": [Rule("admin", body={"name": "new"})],
    f"PUT {API}/users/{{name}}/role": [Rule("admin", body={"role": "viewer"})],
    **{f"{method} {API}/users/{{name}}/permissions/{{permission}}": [ADMIN] for method in ("PUT", "DELETE")},
    f"POST {API}/users/{{name}}/disable": [ADMIN],
    f"POST {API}/users/{{name}}/enable": [ADMIN],
    f"POST {API}/users/{{name}}/tokens": [Rule("admin", body={})],
    f"DELETE {API}/users/{{name}}/tokens/{{id}}": [Rule("admin", values={"id": "abcdef01"})],
    **{f"GET {API}/audit{part}": [ADMIN] for part in ("", "/verify", "/export")},
    "GET /metrics": [Rule("operator-of-all")],
    "GET /": [READ, Rule("viewer", "text=<run>")],
    "GET /sites/{site}": [READ, Rule("viewer", values={"site": "site2"})],
    "POST /sites/{site}/{change}": [Rule("operator-of-all", values={"site": "new", "change": "release"})],
    "GET /runs": [READ, Rule("viewer", "project=<project>")],
    "GET /runs/new": [CHANGE],
    "GET /runs/{name}/tags": [CHANGE],
    "POST /runs/{name}/tags": [Rule("operator", body={"tags": "checked"})],
    "POST /runs/new": [Rule("operator", body={"file": DIGITS, "project": "<project>"})],
    "GET /compare": [READ, Rule("viewer", f"run={OWN['run']}-queued&run=<run>")],
    **{f"GET /runs/{{name}}{part}": [READ] for part in ("", "/usage", "/log", "/result.csv", "/result.json")},
    "POST /runs/{name}/{change}": [Rule("operator", values={"change": it}) for it in ("pause", "stop")],
    "POST /runs/{name}/resume": [CHANGE],
    "GET /pipelines": [READ],
    **{
        f"GET /pipelines/{{project}}/{{name}}{part}": [
            Rule("viewer", values={"project": "<project>", "name": "<alias>", "execution": "1"})
        ]
        for part in ("", "/{execution}")
    },
    **{
        f"POST /pipelines/{{project}}/{{name}}/{verb}": [
            Rule("operator", body={"execution": "1"}, values={"project": "<project>", "name": "<alias>"})
        ]
        for verb in ("trigger", "cancel")
    },
    "POST /pipelines/{project}/{name}/{verb}": [
        Rule("operator", values={"project": "<project>", "name": "<alias>", "verb": it}) for it in ("suspend", "resume")
    ],
    "GET /models": [READ, Rule("viewer", "run=<run>")],
    "POST /models/promote": [Rule("operator", body={"model": "<model>", "name": "<alias>"})],
    "POST /models/roll-back": [Rule("operator", body={"name": "<alias>"})],
    "POST /releases/{change}": [
        Rule("operator", values={"change": it}, body={"name": "<alias>", "project": "<project>", "version": "1"})
        for it in ("continue", "withdraw")
    ],
    f"GET {API}/projects": [ADMIN],
    f"POST {API}/projects": [Rule("admin", body={"name": "new"})],
    f"PATCH {API}/projects/{{name}}": [Rule("admin", body={"description": "x"})],
    **{f"{method} {API}/projects/{{name}}/members/{{user}}": [ADMIN] for method in ("PUT", "DELETE")},
    f"GET {API}/invitations": [Rule("operator-of-all")],
    f"DELETE {API}/invitations/{{id}}": [Rule("operator-of-all", values={"id": "site1"})],
    **{f"GET /admin{page}": [Rule("operator-of-all")] for page in ("", "/invitations")},
    **{f"GET /admin/{kind}{part}": [ADMIN] for kind in ("users", "projects") for part in ("", "/{name}")},
    **{f"POST /admin/{kind}": [Rule("admin", body={"name": "added"})] for kind in ("users", "projects")},
    **{f"POST /admin/users/{{name}}/{change}": [ADMIN] for change in ("access", "token", "revoke")},
    "POST /admin/users/{name}/{change}": [Rule("admin", values={"change": it}) for it in ("disable", "enable")],
    "POST /admin/projects/{name}/{change}": [
        Rule("admin", values={"change": it}) for it in ("describe", "archive", "unarchive", "add", "remove")
    ],
    "POST /admin/invitations/{change}": [
        Rule("operator-of-all", body={"site": "invited"}, values={"change": it})
        for it in ("invite", "reinvite", "replace", "withdraw")
    ],
    f"GET {API}/retention": [Rule("viewer", "max_age_days=0.0001&model_max_age_days=1")],
    **{
        route: [Rule("operator", values={"name": "<run>-queued", "number": "<model>"})]  # never deletable
        for subject in ("runs/{name}", "models/{number}")
        for route in (
            *(f"GET {API}/{subject}/deletion", f"DELETE {API}/{subject}"),
            *(f"GET /{subject}/delete", f"POST /{subject}/delete"),
        )
    },
    f"GET {API}/derived": [Rule("viewer", query) for query in ("site=site1", "site=site2", "dataset=default")],
    f"GET {API}/models/{{number}}/erasure": [Rule("admin", values={"number": "<model>"})],
    f"POST {API}/models/{{number}}/erasure": [Rule("admin", body={"reason": ""}, values={"number": "<model>"})],
    "GET /audit": [ADMIN],
    "GET /flwr": [READ],
}


def test_every_route_has_a_rule(centre):
    routes = iter_route_contexts(centre.app.routes)
    found = {f"{method} {route.path}" for route in routes for method in route.methods - {"HEAD"}}
    assert found == {*ROUTES, *PUBLIC, *ELSEWHERE}


def request_of(route, rule, names):
    method, path = route.split()
    for name, value in rule.values.items():
        path = path.replace(f"{{{name}}}", value)
    for parameter, value in PARAMETERS.items():
        path = path.replace(parameter, value)
    assert "{" not in path
    text = json.dumps([method, f"{path}?{rule.query}".rstrip("?"), rule.body])
    return json.loads(re.sub(r"<(\w+)>", lambda match: names[match[1]], text))


def without(names, response):
    """A response without the names that the request itself contained, and without times."""
    text = re.sub(
        r'(?m)name="(csrf|form_key)" value="[^"]*"|^id: .*|\d+ (s|seconds?|minutes?)\b|[\d:]{8} UTC', "", response.text
    )
    for key in ("run", "alias", "project"):
        text = re.sub(rf"\b{names[key]}\b", key, text)
    return response.status_code, re.sub(rf"(model[s /]+){names['model']}\b", r"\1", text)


@pytest.mark.parametrize("route", sorted(ROUTES, key=lambda route: not route.startswith("GET")))  # before runs stop
def test_a_route_needs_its_role_and_hides_foreign_projects(centre, route):
    if "/sites/{" in route:
        send(centre, "admin", "POST", f"{API}/sites", {"id": "new"})
    for rule in ROUTES[route]:
        own, foreign, absent = (request_of(route, rule, names) for names in (OWN, FOREIGN, ABSENT))
        for user in LEVELS:
            for names in (OWN, FOREIGN) if route == f"DELETE {API}/pipelines/{{name}}" else ():
                centre.actions.pipelines.apply(control_planes.OPERATOR, names["project"], {names["run"]: PIPELINE})
            before = changes(centre)
            if LEVELS.index(user) < LEVELS.index(rule.least):
                for request in [own, foreign] if own != foreign else [own]:
                    assert send(centre, user, *request).status_code == (401 if user == "nobody" else 403), user
                assert changes(centre) == before
                continue
            if own != foreign and user in RESTRICTED:
                with mock.patch("time.time", return_value=time.time()):  # pages show ages, and the current minute
                    hidden, missing = send(centre, user, *foreign), send(centre, user, *absent)
                assert without(FOREIGN, hidden) == without(ABSENT, missing), user
                assert changes(centre) == before
            response = send(centre, user, *(own if user in RESTRICTED else foreign))
            # 409 and 422 come after authorisation: the run is already stopped, the alias has no earlier model.
            assert response.status_code < 400 or response.status_code in (409, 422), (user, response.text)
            assert user not in RESTRICTED or "xray" not in response.text


@pytest.mark.parametrize("url", ["events", "status", "sites/site2", "usage", "aliases", "releases", "queue"])
def test_the_search_for_leaks_finds_the_foreign_project_where_it_is_visible(centre, url):
    assert "xray" in send(centre, "operator-of-all", "GET", f"{API}/{url}").text


@pytest.mark.parametrize("user", ["operator", "operator-of-all", "admin"])
@pytest.mark.parametrize("field", ["beside", "app"])
def test_only_the_local_operator_names_a_directory_of_code(centre, user, field):
    body = {"project": "sepsis", field: str(centre.folder), **({"file": DIGITS} if field == "beside" else {})}
    assert send(centre, user, "POST", f"{API}/runs", body).status_code == 403


def test_an_alias_cannot_be_taken_from_or_rolled_back_to_a_foreign_model(centre):
    for model in (2, 1):
        centre.actions.models.set_alias(control_planes.OPERATOR, "shared", model)
    listed = send(centre, "operator", "GET", f"{API}/aliases").json()
    assert [alias["before"] for alias in listed if alias["name"] == "shared"] == [None]
    assert send(centre, "operator", "POST", f"{API}/aliases/shared/rollback").status_code == 422
    assert send(centre, "operator", "POST", "/models/roll-back", {"name": "shared"}).status_code == 422
    assert send(centre, "operator", "PUT", f"{API}/aliases/shared", {"model": 1}).status_code == 204
    assert send(centre, "operator", "GET", f"{API}/models/shared?project=xray").status_code == 404
    assert send(centre, "operator", "POST", f"{API}/aliases/shared/rollback?project=xray").status_code == 404
    assert send(centre, "admin", "GET", f"{API}/models/shared?project=xray").json()["number"] == 2


def test_an_event_stream_ends_when_its_user_loses_a_project(centre, monkeypatch):
    client, replay = centre.user("leaving", "viewer", ["sepsis", "xray"]), centre.live.watch
    assert "xray" in client.get(f"{API}/events").text

    def after_the_change(wants, since):
        centre.users.set_role(control_planes.OPERATOR, "leaving", "viewer", ["sepsis"])
        return replay(wants, since)

    monkeypatch.setattr(centre.live, "watch", after_the_change)
    assert "xray" not in client.get(f"{API}/events").text


# ---- settings ----

TASKS = {
    name: getattr(importlib.import_module(path.split(":")[0]), path.split(":")[1]) for name, path in BUILT_IN.items()
}
REQUIRED = {
    "task:glm": {"task": {"columns": ["x"], "target": "y", "classes": ["a", "b"]}},
    "task:gbdt": {"task": {"columns": ["x"], "target": "y", "classes": ["a", "b"]}},
    "task:cox": {"task": {"columns": ["x"], "time": "t", "event": "e"}},
    "task:kaplan_meier": {"task": {"time": "t", "event": "e", "step": 1, "until": 10}},
    "task:study": {"task": {"analyses": [{"id": "a", "name": "glm", "formula": "y ~ x"}]}},
    "task:table_one": {"task": {"columns": ["x"]}},
    "task:tabular": {"task": {"columns": ["x"], "target": "y", "classes": ["a", "b"]}},
    "task:text": {"task": {"base": "../data/sepsis/base"}},
    "measure": {"measure": {"question": "evaluation"}},
}
"""What else a run file needs when it sets a key of a table."""

CONFINED = {
    *(("task:images", "task.classes"), ("task:images", "task.label_file")),
    *(("holdout", "holdout.file"), ("holdout", "holdout.folder")),  # single names, which only sites open
    ("code", "code.files"),  # the centre opens these only within the local operator's directory
}
"""Text settings that name something inside a data directory; the directory is authorised and they cannot leave it."""


def fields_of(cls, table):
    """Each setting of a table and of its sub-tables: dotted key, type, description."""
    for name, hint in typing.get_type_hints(cls, include_extras=True).items():
        if name in {field.name for field in dataclasses.fields(cls)}:
            key = f"{table}.{name}".lstrip(".")
            tables = [it for it in (hint, *typing.get_args(hint)) if dataclasses.is_dataclass(it)]
            if tables:
                yield from fields_of(tables[0], key)
            else:
                yield key, hint, field_docs(cls).get(name, "")


SETTINGS = [
    *((key.split(".")[0], key, hint, doc) for key, hint, doc in fields_of(RunConfig, "")),
    *((f"task:{name}", *field) for name, cls in TASKS.items() for field in fields_of(cls, "task")),
    *((f"strategy:{name}", *field) for name, cls in STRATEGIES.items() for field in fields_of(cls, "strategy")),
]
PATHS = [(owner, key, hint) for owner, key, hint, _ in SETTINGS if re.search("Path|path of a model", str(hint))]


def test_every_setting_that_looks_like_a_path_has_a_path_type():
    typed = {(owner, key) for owner, key, _ in PATHS}
    assert typed >= {("run", "run.initial_model"), ("measure", "measure.models"), ("task:text", "task.base")}
    suspects = {
        (owner, key)
        for owner, key, hint, doc in SETTINGS
        if re.search(r"\b(str|Any)\b", str(hint))
        and (
            re.search(r"[._](path|file|dir|directory|folder|model|checkpoint|run)s?$", key)
            or re.match(r"(an? |the )?(\w+ )?(path|file|directory|folder|checkpoint)s?\b", doc, re.IGNORECASE)
        )
    }
    assert suspects - typed <= CONFINED, "give the setting the type Path or ModelPath"


def run_file(owner, key, hint, path):
    tables = {"secagg": False, "task": {"name": "digits"}, **copy.deepcopy(REQUIRED.get(owner, {}))}
    if ":" in owner:
        kind, name = owner.split(":")
        tables.setdefault(kind, {})["name"] = name
    *parents, last = key.split(".")
    table = tables
    for parent in parents:
        table = table.setdefault(parent, {})
    table[last] = [str(path)] if re.search(r"tuple\[|list\[", str(hint)) else str(path)
    return tables


@pytest.fixture(scope="module")
def places(centre):
    """By kind of setting: the project's own paths, and pairs of a foreign path and a nonexistent one."""
    home, data = centre.actions.home, centre.folder / "data"
    own, foreign, absent = (model_path(Path("runs", names["run"]), 1) for names in (OWN, FOREIGN, ABSENT))
    for name, target in {
        "data-xray": data / "xray",
        "data-none": data / "none",
        "model-xray": home.models / "2.safetensors",
        "model-none": home.models / "987.safetensors",
    }.items():
        (data / "sepsis" / name).symlink_to(target)
    update = home.path / own.with_name("update-xray.safetensors")
    update.write_bytes(b"one site's update")
    both = [
        ("models/2.safetensors", "models/987.safetensors"),
        (home.path / foreign, home.path / absent),
        (data / "xray/held_out.csv", data / "none/held_out.csv"),
        (data / "sepsis/../xray/held_out.csv", data / "sepsis/../none/held_out.csv"),
        (data / "sepsis/data-xray/held_out.csv", data / "sepsis/data-none/held_out.csv"),
        (data / "sepsis/model-xray", data / "sepsis/model-none"),
        (Path("runs", OWN["run"], "../..", foreign), Path("runs", OWN["run"], "../..", absent)),
        (f"runs/{FOREIGN['run']}/events.jsonl", f"runs/{ABSENT['run']}/events.jsonl"),
        (update, update.with_name("update-none.safetensors")),
    ]
    return {
        "model": (["models/1.safetensors", home.path / own], both),
        "data": ([data / "sepsis/held_out.csv", "../data/sepsis/held_out.csv"], both),
    }


def start(centre, user, tables, *, form=False):
    if form:
        return send(centre, user, "POST", "/runs/new", {"file": tomli_w.dumps(tables), "project": "sepsis"})
    return send(centre, user, "POST", f"{API}/runs", {"config": tables, "project": "sepsis"})


@pytest.mark.parametrize(
    ("owner", "key", "hint"),
    [pytest.param(*it, id=f"{it[0]}-{it[1]}") for it in PATHS],
)
def test_a_path_setting_accepts_only_what_the_project_may_use(centre, places, owner, key, hint):
    kind = "model" if "path of a model" in str(hint) else "data"
    own, pairs = places[kind]

    def submit(user, path, **how):
        return start(centre, user, run_file(owner, key, hint, path), **how)

    before = changes(centre), sorted(centre.actions.home.runs.iterdir())
    for foreign, absent in pairs:
        hidden, missing = submit("operator", foreign), submit("operator", absent)
        assert hidden.status_code == 422, (foreign, hidden.text)
        assert hidden.json()["detail"].startswith(key)
        assert hidden.text.replace(str(foreign), "") == missing.text.replace(str(absent), "")
    foreign = pairs[0][0]
    assert f"{key}: " in submit("operator", foreign, form=True).text
    assert submit("operator", "a\0b").status_code == 422
    assert [submit(user, own[0]).status_code for user in ("nobody", "viewer")] == [401, 403]
    assert (changes(centre), sorted(centre.actions.home.runs.iterdir())) == before

    assert [submit("operator", path).status_code for path in own] == [201, 201]
    assert submit("operator", own[0], form=True).status_code == 303
    # Whoever sees a project can download its models anyway; data is granted to the run's project.
    assert submit("operator-of-all", foreign).status_code == (201 if kind == "model" else 422)
    assert submit("admin", foreign).status_code == 201


@pytest.mark.parametrize(("owner", "key", "hint"), [setting[:3] for setting in SETTINGS if setting[:2] in CONFINED])
@pytest.mark.parametrize("path", ["../xray/labels.csv", "/srv/xray/labels.csv"])
def test_a_name_inside_a_data_directory_cannot_leave_it(centre, owner, key, hint, path):
    response = start(centre, "operator", run_file(owner, key, hint, path))
    assert response.status_code == 422
    assert re.match(rf"{key} \w+ '{path}', (must be a path inside|which is not the name)", response.json()["detail"])


def test_an_evaluation_belongs_to_its_models_project_unless_the_request_names_one(centre):
    def evaluate(user, model):
        tables = run_file("measure", "measure.models", "tuple[", f"models/{model}.safetensors")
        return send(centre, user, "POST", f"{API}/runs", {"config": tables})

    for user, model, project in (("operator", 1, "sepsis"), ("admin", 2, "xray")):
        name = evaluate(user, model).json()["name"]
        with centre.store.read() as session:
            assert session.scalar(select(Run.project).where(Run.name == name)) == project
    assert evaluate("operator", 2).text == evaluate("operator", 987).text.replace("987", "2")
