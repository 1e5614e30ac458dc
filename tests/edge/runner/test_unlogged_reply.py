"""With a real runner, a reply leaves only after the egress log has it."""

import contextlib

import pytest

from edge.home import Home
from edge.owner import egress
from edge.runner.runner import _UNSTORED
from edge.spool.datagrams import NotificationSocket
from tests.support.egress import entries, findings
from tests.support.probe_apps import app_of

pytestmark = pytest.mark.guarantee

APP = """
import pathlib

@app.train()
def train(message, context):
    log = pathlib.Path({log!r})
    if (trigger := log.with_name("break-the-log")).exists():
        trigger.unlink()
        log.rename(log.with_name("unmounted"))
        log.touch()
    return reply(message, fine=True)
"""


def test_a_reply_that_cannot_be_logged_is_not_sent_and_work_continues_afterwards(make_site):
    site = make_site().unconfine()
    home = Home(site.home)
    app = app_of(APP.format(log=str(home.egress)))
    assert site.ask(app).content["answer"]["fine"]

    (site.home / "break-the-log").touch()
    with contextlib.closing(NotificationSocket(home.link_socket)) as link:
        message_id = site.deliver(app)
        site.wait_said("abandoned: cannot write the log in")
        assert not site.node.has_reply()
        # The link then sends an error reply, and the message is not executed again.
        assert {"abandoned": message_id, "reason": _UNSTORED} in link.receive()

    home.egress.unlink()
    (site.home / "unmounted").rename(home.egress)
    assert site.ask(app).content["answer"]["fine"]
    assert ([entry["protection"] for entry in entries(home)], findings(home)) == (["unknown", "unknown"], [])


def test_an_error_that_the_runner_wrote_is_not_output_of_custom_code(make_site):
    site = make_site()
    assert site.ask(app_of("import os\n@app.train()\ndef train(message, context):\n    os._exit(3)\n")).has_error()
    (entry,) = entries(Home(site.home))
    assert (entry["outcome"], entry["protection"]) == ("error", "none")
    assert not egress.unprotected_datasets(Home(site.home))
