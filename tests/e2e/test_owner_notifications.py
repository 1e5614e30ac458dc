"""``fl site run`` supervises the notifier, which depends neither on the centre nor on the runner."""

import contextlib
import json

import pytest

from edge.home import Home
from fl.errors import NotNowError
from tests.support.approvals import POLICY, a_request, ask
from tests.support.post import SECRET, Webhook, hang, secret_file, speaking
from tests.support.real_centre import RealCentre
from tests.support.up import fl, processes_of_site

pytestmark = [pytest.mark.federation, pytest.mark.extended]


def test_a_site_in_standby_notifies_without_a_centre_and_shows_a_hanging_mail_server(tmp_path):
    with Webhook() as receiver, speaking(hang) as mail_server, contextlib.ExitStack() as stack:
        centre = RealCentre(tmp_path, sites=0)
        stack.callback(centre.end)
        notify = {
            "webhook": {"url": receiver.url, "secret_file": str(secret_file(tmp_path, SECRET))},
            "email": {"to": ["dpo@example.org"], "sender": "site@example.org", "server": mail_server},
        }
        home = Home(tmp_path / "site-1")
        (home.path / "data").mkdir(parents=True)
        centre.start_site("site-1", standby_after_s=3.0, notify=notify)
        centre.wait((home.path / "runner.standby").exists, "standby")
        centre.kill()
        (notifier,) = processes_of_site(home.path, "edge.notify")
        notifier.kill()

        home.policy.write_text(POLICY)
        with pytest.raises(NotNowError) as caught:
            ask(home, a_request())
        centre.wait((home.path / "notify/email.failure").exists, "the end of the delivery")

        ((_, body),) = receiver.heard
        assert f"study {json.loads(body)['data']['subject']}" in caught.value.message
        status = json.loads(fl("site", "status", "--json", home=home.path).stdout)
        (warning,) = [line for line in status["warnings"] if "notif" in line]
        assert warning.startswith("notify.email failed")
        assert status["state"] != "stopped"
