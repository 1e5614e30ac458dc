"""A run controller with a fake SuperLink and a fake clock, for scheduler tests without processes."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime

from sqlalchemy import select

from fl.errors import UnreachableError
from fl.flower.wire.control import FailedError, FlowerRun
from fl.journal import events
from fl.journal.event_log import Journal
from server.actions import Actions
from server.events.hub import EventHub
from server.scheduler.loop import Controller
from server.store.audit import Actor
from server.store.tables import Run
from tests.support import members

ADA = Actor(who="ada", via="web")
SERVER_ERROR = FailedError("cannot start the run: the SuperLink failed with status 500")
RUN_FILE = '[task]\nname = "digits"\n[run]\nname = "trial"\nrounds = 2\n'


class PlayedSuperLink:
    """A fake SuperLink that accepts runs and lets the test change their state."""

    def __init__(self):
        self.known: dict[int, FlowerRun] = {}
        self.is_up = True

    def start_run(self, bundle, config):
        self._check()
        number = len(self.known) + 1
        now = datetime.datetime.now(datetime.UTC).isoformat()
        self.known[number] = FlowerRun(number, "fedfleet/run", "running", "", "", now, now, "", dict(config))
        return number

    def runs(self):
        self._check()
        return list(self.known.values())

    def run(self, number):
        self._check()
        return self.known[number]

    def stop(self, number):
        self._check()
        self.finish(number, "stopped")

    def finish(self, number, how, details=""):
        changes = {"status": "finished", "sub_status": how, "details": details}
        self.known[number] = dataclasses.replace(self.known[number], **changes)

    @contextlib.contextmanager
    def failing(self, method, error, before=None):
        """Make a method raise an error, after it has called ``before`` with its arguments."""

        def fail(*arguments):
            if before:
                before(*arguments)
            raise error

        setattr(self, method, fail)
        yield
        delattr(self, method)

    def alive(self):
        return [number for number, run in self.known.items() if not run.is_finished]

    def close(self):
        pass

    def _check(self):
        if not self.is_up:
            raise UnreachableError("no SuperLink answers")


class ServerApp:
    """A fake ServerApp that writes journal events and holds the journal's lock until it dies."""

    def __init__(self, journal):
        self.journal = Journal(journal)
        self.journal.append(events.RunStarted(pid=1, host="h"))

    def round(self, number):
        opened = {"round": number, "attempt": 1, "seed": 1, "online": 1, "cohort": ("a",), "wanted": 1, "quorum": 1}
        self.journal.append(events.RoundOpened(**opened, deadline_s=9.0, model_digest="d"))
        self.journal.append(
            events.RoundCommitted(
                round=number, model_digest=f"m{number}", state_digests={}, num_examples=1, metrics={}, fold_s=0.1
            )
        )
        folder = self.journal.round_directory(number)
        (folder / "model.safetensors").write_bytes(b"arrays")

    def end(self, status="completed", reason="2 rounds", cause=None):
        self.journal.append(events.RunEnded(status=status, reason=reason, cause=cause))
        self.die()

    def die(self):
        self.journal.close()


class Play:
    def __init__(self, folder):
        self.centre = members.make_centre(folder / "home")
        self.store, self.live, self.at_s = self.centre.registry.store, EventHub(), 1_000_000.0
        self.actions = Actions(self.centre, self.live)
        self.superlink = PlayedSuperLink()
        self.new_controller()

    def new_controller(self, **options):
        """Replace the controller, as after a crash."""
        self.controller = Controller(
            self.store,
            self.centre.home,
            self.live,
            connect=lambda: self.superlink,
            now=lambda: self.at_s,
            **options,
        )

    def submit(self, **options):
        return self.actions.runs.submit(ADA, RUN_FILE, **options)

    def tick(self, times=1, every_s=2.0):
        for _ in range(times):
            self.at_s += every_s
            try:
                self.controller.tick()
            except UnreachableError:
                assert not self.superlink.is_up

    def run(self, name):
        with self.store.read() as session:
            return session.scalars(select(Run).where(Run.name == name)).one()

    def app(self, name):
        return ServerApp(self.centre.home.runs / name)
