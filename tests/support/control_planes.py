"""An in-process control plane with sample data, whose API is called through Starlette's test client."""

import contextlib
import dataclasses
import functools
import json
import queue
import threading
import time

import anyio
from anyio.from_thread import BlockingPortal
from prometheus_client.parser import text_string_to_metric_families
from starlette.testclient import TestClient

from fl.protocol.handshake import REVISION
from fl.system.network import ports
from server.actions import Actions
from server.actions.users import digest
from server.api.app import create_app
from server.events.hub import EventHub
from server.home import Home
from server.settings.access import AccessConfig
from server.store import Store
from server.store.audit import Actor
from server.store.tables import Alias, Certificate, Counter, Event, Key, Metric, Model, Round, RoundReply, Run, Site
from tests.support.members import make_centre

LOCAL_TOKEN = "fl_the-token-of-the-local-operator"
OPERATOR = Actor(who="tester", via="cli")
REPORT = {"revision": REVISION, "facts": {"fedfleet": "0.1.0", "gpus": [{"name": "NVIDIA L4"}, {"name": "NVIDIA L4"}]}}
TRAINED = {"device": "cuda", "wall_s": 30.0, "energy_j": 3600.0, "cpu_s": 36.0}


def a_site(id="north", *, now_s=None, **changes):
    now_s = time.time() if now_s is None else now_s
    facts = {"state": "active", "reason": "", "created_s": now_s - 1e6, "changed_s": now_s - 1e5, "seen_s": now_s - 5}
    return Site(**{"id": id, "report": json.dumps(REPORT), **facts, **changes})


def a_certificate(site, *, now_s=None, days=7.0, left_days=5.0):
    now_s = time.time() if now_s is None else now_s
    return [
        Key(sha256=f"k{site}", site=site, kind="transport", public=b"", since_s=now_s),
        Certificate(
            sha256=f"c{site}",
            site=site,
            key=f"k{site}",
            der=b"",
            issued_s=now_s + (left_days - days) * 86400,
            expires_s=now_s + left_days * 86400,
            authority=1,
        ),
    ]


def a_run(name="20261126-digits", *, now_s=None, **changes):
    now_s = time.time() if now_s is None else now_s
    facts = {
        "title": "digits",
        "project": "default",
        "priority": 0,
        "kind": "run",
        "state": "running",
        "config": json.dumps({"run": {"rounds": 3}, "task": {"name": "digits"}}),
        "submitted_by": "ada",
        "submitted_s": now_s - 100,
        "start_s": 0.0,
        "changed_s": now_s - 90,
        "rounds_wanted": 3,
        "rounds_done": 1,
        "lives": 1,
    }
    return Run(**{"name": name, **facts, **changes})


def a_round(run, number, *, now_s=None, **changes):
    now_s = time.time() if now_s is None else now_s
    facts = {"attempts": 1, "online": 2, "cohort": 2, "wanted": 2, "quorum": 1, "opened_s": now_s - 60.0}
    done = {"state": "committed", "closed_s": now_s - 30.0, "committed_s": now_s - 29.0, "survivors": 2, "fold_s": 0.5}
    return Round(**{"run": run, "number": number, "received_bytes": 2048, **facts, **done, **changes})


def a_reply(run, round, site, *, now_s=None, **changes):
    now_s = time.time() if now_s is None else now_s
    facts = {"attempt": 1, "phase": "train", "outcome": "landed", "at_s": now_s - 30, "waited_s": 30.0}
    return RoundReply(
        **{
            "run": run,
            "round": round,
            "site": site,
            "size_bytes": 1024,
            "report": json.dumps(TRAINED),
            **facts,
            **changes,
        }
    )


def fill(store, folder, now_s=None):
    """Add two sites, two runs in two projects, and a model with an alias."""
    now_s = time.time() if now_s is None else now_s
    file = folder / "home" / "models" / "1.safetensors"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(b"arrays")
    with store.write() as session:
        session.add_all([a_site("north", now_s=now_s), a_site("south", now_s=now_s, seen_s=now_s - 7200)])
        session.flush()
        for row in (*a_certificate(1, now_s=now_s), Event(site=1, at_s=now_s, what="approved", words="by ada")):
            session.add(row)
            session.flush()
        session.add(Counter(site=1, run_id="77", up_bytes=4096, down_bytes=8192, calls=9))
        session.add(a_run(now_s=now_s, flower_run="77"))
        session.add(a_run("20261126-secret", now_s=now_s, project="radiology", state="queued", rounds_done=0, lives=0))
        session.flush()
        session.add_all([a_round(1, 1, now_s=now_s), a_round(1, 2, now_s=now_s, state="open", committed_s=None)])
        for site in ("north", "south"):
            session.add(a_reply(1, 1, site, now_s=now_s))
        session.add(a_reply(1, 2, "north", now_s=now_s, outcome="asked", waited_s=None, size_bytes=0, report=""))
        session.add(Metric(run=1, place="sites", name="accuracy", round=1, value=0.75))
        for run in (1, 2):
            session.add(
                Model(
                    run=run,
                    round=1,
                    digest="sha",
                    size_bytes=6,
                    parameters=1,
                    schema_digest="s",
                    created_s=now_s,
                )
            )
        session.flush()
        session.add(Alias(name="production", model=1, by="ada", at_s=now_s))


@functools.cache
def _portal():
    """Return one event loop for all clients; otherwise Starlette creates a thread and a loop per request."""
    found = queue.SimpleQueue()

    async def serve():
        async with BlockingPortal() as portal:
            found.put(portal)
            await portal.sleep_until_stopped()

    threading.Thread(target=anyio.run, args=(serve,), daemon=True).start()
    return found.get(timeout=30)


@dataclasses.dataclass
class ControlPlane:
    """An in-process control plane."""

    store: Store
    actions: Actions
    live: EventHub
    app: object
    folder: object

    @property
    def users(self):
        return self.actions.users

    def client(self, token=LOCAL_TOKEN, **options):
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        client = TestClient(self.app, base_url="https://fl.example.org", headers=headers, **options)
        client.portal = _portal()
        return client

    def user(self, name, role="viewer", projects=("*",), **options):
        """A client of a new user."""
        self.users.add_user(OPERATOR, name, role, projects)
        return self.client(self.users.add_token(OPERATOR, name).secret, **options)


def scrape(control_plane):
    """Return the samples of ``/metrics`` by name and labels."""
    text = control_plane.client().get("/metrics").text
    return {
        (sample.name, *sorted(sample.labels.items())): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }


_PREPARED = {}


def share_routes(app):
    """Share prepared routes between applications, because FastAPI takes 0.1 s to build them on the first request."""
    for place, route in enumerate(app.router.routes):
        if router := getattr(route, "original_router", None):
            app.router.routes[place] = _PREPARED.setdefault(id(router), route)


def create(folder, centre=None, **options):
    """Create a control plane; only SuperLink's list of nodes is faked."""
    home, live = folder / "home", EventHub()
    centre = centre or make_centre(home)
    actions = Actions(centre, live)
    access = AccessConfig(**options.pop("access", {}))
    app = create_app(
        home=Home(home),
        store=actions.store,
        actions=actions,
        live=live,
        access=access,
        local_token=digest(LOCAL_TOKEN),
        **options,
    )
    share_routes(app)
    return ControlPlane(actions.store, actions, live, app, folder)


@contextlib.contextmanager
def served(control_plane, tls=None):
    """Serve a control plane on loopback, and yield its URL. ``tls`` has ``server.crt`` and ``server.key``."""
    import uvicorn

    files = {"ssl_certfile": tls / "server.crt", "ssl_keyfile": tls / "server.key"} if tls else {}
    config = uvicorn.Config(
        control_plane.app, port=ports.free_port(), log_level="warning", ws="none", timeout_graceful_shutdown=1, **files
    )
    server = uvicorn.Server(config)
    thread = threading.Thread(target=server.run)
    thread.start()
    try:
        while thread.is_alive() and not server.started:
            thread.join(0.02)
        yield f"{'https' if tls else 'http'}://127.0.0.1:{config.port}"
    finally:
        server.should_exit = True
        thread.join()
