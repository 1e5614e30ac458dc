"""Loaded into SuperLink by Python. Sends it SIGKILL after a chosen step and before it can respond."""

import functools
import importlib.util
import itertools
import os
import signal
import sys
import threading
from pathlib import Path

WISH = os.environ.get("FEDFLEET_TEST_DEATH", "")
HANDLERS = ("push_messages", "push_object", "pull_messages", "pull_object", "confirm_message_received")
STEPS = {
    "flwr.superlink.servicer.fleet.fleet_handlers": {name: f"fleet.{name}" for name in HANDLERS},
    "flwr.superlink.servicer.runtime.runtime_handlers": {name: f"runtime.{name}" for name in HANDLERS},
    # Between two transactions of one call: replies are claimed, and not yet deleted.
    "flwr.server.superlink.linkstate.sql_linkstate": {"SqlLinkState.get_message_res": "claim_replies"},
}

calls = itertools.count(1)
handover = threading.Condition()
is_handing_over = False
"""Whether a reply has been claimed, and the ServerApp has not yet shown that it received it."""


def track_handover(step):
    global is_handing_over
    if step in ("claim_replies", "runtime.pull_object", "runtime.confirm_message_received"):
        with handover:
            is_handing_over = step == "claim_replies"
            handover.notify_all()


def had_effect(answer):
    """Whether a call had an effect, as opposed to an empty poll."""
    for field in ("messages_list", "stored", "object_available"):
        if hasattr(answer, field):
            return bool(getattr(answer, field))
    return answer != []


def watched(function, step):
    @functools.wraps(function)
    def call(*args, **kwargs):
        answer = function(*args, **kwargs)
        if step != "claim_replies" or answer:
            track_handover(step)
        if had_effect(answer):
            die_if_triggered(step)
        return answer

    return call


def die_if_triggered(step):
    wish = Path(WISH)
    try:
        wanted, number = wish.read_text().split()
    except (FileNotFoundError, ValueError):
        return
    if wanted != step:
        return
    if next(calls) < int(number):
        return
    with handover:
        # Calls of the site overlap with those of the ServerApp. A crash during a handover would also be one at
        # runtime.pull_messages, which loses the reply and is a case of its own.
        handover.wait_for(lambda: not (is_handing_over and step.startswith("fleet.")), timeout=20)
        wish.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def watch(module):
    for path, step in STEPS[module.__name__].items():
        owner, _, function = path.rpartition(".")
        holder = getattr(module, owner) if owner else module
        setattr(holder, function, watched(getattr(holder, function), step))


class Finder:
    """Wraps the functions when Flower loads their modules."""

    def find_spec(self, name, path=None, target=None):
        if name not in STEPS:
            return None
        sys.meta_path.remove(self)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            sys.meta_path.insert(0, self)
        run = spec.loader.exec_module

        def exec_module(module):
            run(module)
            watch(module)

        spec.loader.exec_module = exec_module
        return spec


if WISH and any("flower-superlink" in word for word in sys.orig_argv):
    for loaded in STEPS.keys() & sys.modules.keys():  # in a fork
        watch(sys.modules[loaded])
    sys.meta_path.insert(0, Finder())
