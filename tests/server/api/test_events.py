"""Server-sent events over a real connection: content, visibility and delivery."""

import asyncio
import contextlib
import threading
import time
import types

import httpx
import pytest
import uvicorn

from fl.errors import ConfigError, RefusedError, UnreachableError
from server.client import Client
from server.client.client import _parse_events
from server.client.runs import RunState
from server.commands.run import run_client
from server.events.hub import EventHub, as_event
from tests.support import control_planes


@contextlib.contextmanager
def served(app):
    """Serve an application on a free loopback port, and yield its URL."""
    config = uvicorn.Config(app, host="127.0.0.1", port=0, log_level="error", ws="none", timeout_graceful_shutdown=1)
    server = uvicorn.Server(config)
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    while not server.started:
        time.sleep(0.01)
    try:
        yield f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    finally:
        app.state.context.live.close()
        server.should_exit = True
        thread.join(10)


@pytest.fixture
def running(control_plane):
    """A running control plane and its URL."""
    with served(control_plane.app) as url:
        yield control_plane, url


def subscribe(client, number, **wanted):
    """Collect a subscriber's next events in a background thread; return the list and the thread."""
    found, ready = [], threading.Event()

    def listen():
        with contextlib.suppress(UnreachableError), contextlib.closing(client.events(**wanted)) as events:
            for event in events:
                found.append(event)
                ready.set()
                if sum(event.topic != "alive" for event in found) >= number:
                    return

    thread = threading.Thread(target=listen, daemon=True)
    thread.start()
    assert ready.wait(60), "no initial keep-alive"
    return found, thread


def test_a_change_reaches_a_watcher(running):
    control_plane, url = running
    found, thread = subscribe(Client(url, control_planes.LOCAL_TOKEN), 2)
    control_plane.live.publish("round", "20261126-digits", project="default", round=2, state="committed")
    control_plane.live.publish("site", "north")
    thread.join(60)
    alive, first, second = found
    assert alive.topic == "alive"
    assert (first.topic, first.facts["round"], first.facts["state"]) == ("round", 2, "committed")
    assert (second.topic, second.facts["name"]) == ("site", "north")


def test_a_subscriber_of_one_run_receives_no_other_events(running):
    control_plane, url = running
    found, thread = subscribe(Client(url, control_planes.LOCAL_TOKEN), 1, run="20261126-digits")
    control_plane.live.publish("run", "20261126-secret", project="radiology")
    control_plane.live.publish("site", "north")
    control_plane.live.publish("run", "20261126-digits", project="default")
    thread.join(60)
    assert [event.facts["name"] for event in found if event.topic != "alive"] == ["20261126-digits"]


def test_events_of_other_projects_and_of_the_audit_log_are_hidden(running):
    control_plane, url = running
    control_plane.users.add_user(control_planes.OPERATOR, "ada", "viewer", ["default"])
    found, thread = subscribe(Client(url, control_plane.users.add_token(control_planes.OPERATOR, "ada").secret), 1)
    for topic in ("run", "round", "reply", "metric", "model"):
        control_plane.live.publish(topic, "20261126-secret", project="radiology")
    control_plane.live.publish("audit", "1")
    control_plane.live.publish("user", "bob")
    control_plane.live.publish("run", "20261126-digits", project="default")
    thread.join(60)
    assert [event.facts["name"] for event in found if event.topic != "alive"] == ["20261126-digits"]


def raw(url, **headers):
    """The first event of a connection."""
    headers["Authorization"] = f"Bearer {control_planes.LOCAL_TOKEN}"
    with httpx.stream("GET", f"{url}/api/v1/events", headers=headers, timeout=60) as answer:
        assert answer.headers["content-type"].startswith("text/event-stream")
        text = ""
        for piece in answer.iter_text():
            text += piece
            if text.count("\n\n") >= 1 and ("data" in text or "alive" in text):
                return text
    return text


def test_a_reconnecting_subscriber_receives_missed_events(running):
    control_plane, url = running
    first = raw(url).splitlines()[0].removeprefix("id: ")
    for number in range(3):
        control_plane.live.publish("site", f"s{number}")
    with httpx.stream(
        "GET",
        f"{url}/api/v1/events",
        headers={"Authorization": f"Bearer {control_planes.LOCAL_TOKEN}", "Last-Event-ID": first},
    ) as answer:
        text = ""
        for piece in answer.iter_text():
            text += piece
            if "s2" in text:
                break
    assert [name for name in ("s0", "s1", "s2") if f'"name":"{name}"' in text] == ["s0", "s1", "s2"]


@pytest.mark.parametrize("last", ["0badc0de-1", "x", "0badc0de-"])
def test_a_subscriber_is_asked_to_reload_after_a_server_restart(running, last):
    _, url = running
    assert "event: again" in raw(url, **{"Last-Event-ID": last})


def test_a_subscriber_that_falls_behind_is_asked_to_reload():
    live = EventHub(buffer_size=10)

    async def watch():
        batches = live.watch(lambda change: True)
        first = await anext(batches)
        for number in range(25):
            live.publish("site", f"s{number}")
        missed = await anext(batches)
        live.publish("site", "next")
        return first, missed, await anext(batches)

    first, missed, after = asyncio.run(watch())
    assert not first.again
    assert missed.again
    assert b"event: again" in as_event(missed)
    assert [change.name for change in after.changes] == ["next"]


def test_an_idle_stream_sends_keep_alives():
    async def watch():
        batches = EventHub().watch(lambda change: True, heartbeat_s=0.05)
        await anext(batches)
        return await anext(batches)

    assert as_event(asyncio.run(watch())).endswith(b": alive\n\n")


def test_nothing_is_lost_between_many_threads_that_publish_and_many_that_watch():
    live = EventHub()

    async def watch(number):
        found = []
        async for batch in live.watch(lambda change: change.number % 2 == number % 2):
            assert not batch.again
            found += [change.number for change in batch.changes]
            if found and found[-1] >= 2000 - 1:
                return found
        return found

    async def everybody():
        watchers = [asyncio.ensure_future(watch(number)) for number in range(20)]
        await asyncio.sleep(0.05)
        threads = [threading.Thread(target=lambda: [live.publish("site", "x") for _ in range(250)]) for _ in range(8)]
        for thread in threads:
            thread.start()
        return await asyncio.gather(*watchers)

    for number, found in enumerate(asyncio.run(everybody())):
        assert found == [value for value in range(1, 2001) if value % 2 == number % 2]
    assert live.watching == 0


def test_the_client_reports_a_lost_connection(control_plane):
    with served(control_plane.app) as url:
        events = Client(url, control_planes.LOCAL_TOKEN).events()
        assert next(events).topic == "alive"
    assert next(events).topic == "away"
    events.close()


def test_the_number_of_event_streams_is_limited(tmp_path):
    control_plane = control_planes.create(tmp_path, access={"viewers": 1})
    with served(control_plane.app) as url:
        client = Client(url, control_planes.LOCAL_TOKEN)
        found, thread = subscribe(client, 1)
        with pytest.raises(RefusedError, match="1 live views are open"):
            next(Client(url, control_planes.LOCAL_TOKEN).events())
        control_plane.live.publish("site", "x")
        thread.join(60)
        assert len(found) == 2


def test_the_client_returns_the_servers_data_and_errors(running):
    _control_plane, url = running
    client = Client(url, control_planes.LOCAL_TOKEN)
    assert client.me().name == "local"
    assert [run.name for run in client.runs()] == ["20261126-secret", "20261126-digits"]
    assert client.run("1").row.words == "round 2 of 3, 0 of 2 sites answered, waits for north"
    assert client.fleet().total == 2
    assert client.rounds("1")[0].number == 2
    assert client.curves("1") == {"sites/accuracy": [(1, 0.75)]}
    assert client.models()[-1].aliases == ("production",)
    assert b"".join(client.download("production")) == b"arrays"
    with pytest.raises(ConfigError, match="no run nothing"):
        client.run("nothing")
    with pytest.raises(RefusedError, match="the access token is unknown, expired or revoked"):
        Client(url, "fl_wrong").me()
    client.add_user("ada", "viewer", ["*"])
    made = client.add_token("ada", "laptop", 1)
    assert Client(url, made.secret).me().role == "viewer"
    assert client.users()[0].tokens[0].name == "laptop"
    assert client.verify_audit().rows == len(client.audit()) == len(list(client.export_audit()))


def test_an_unreachable_control_plane_is_reported(tmp_path):
    with pytest.raises(UnreachableError, match="is unreachable"):
        Client("http://127.0.0.1:9", "x").me()
    with pytest.raises(UnreachableError, match="no control plane is running in"):
        Client.of_home(tmp_path)


def test_a_follower_reloads_a_run_once_for_each_batch():
    hub = EventHub()

    async def encoded_batches():
        batches = hub.watch(lambda _: True)
        alive = await anext(batches)
        for topic in ("round", "metric", "run"):
            hub.publish(topic, "digits")
        return as_event(alive) + as_event(await anext(batches))

    lines = asyncio.run(encoded_batches()).decode().splitlines()
    client = types.SimpleNamespace(events=lambda **_: (event for _, event in _parse_events(iter(lines))))
    assert [event.topic for event in client.events()] == ["alive", "round", "metric", "run"]
    assert len(list(run_client._watch(client, "digits", lambda: RunState("running", "", "")))) == 2
