"""The commands of the pages on the centre work as shown."""

import contextlib
import json
import shutil

import pytest

from server.registry.registrar import Registrar
from tests.support import members
from tests.support.sessions import (
    also_installed,
    listen_here,
)

CENTRE = [
    "docs/how-to/run-a-centre.md#initialise-the-centre",
    "docs/how-to/enrol-and-revoke-sites.md",
    "docs/how-to/run-a-centre.md#start-pause-and-resume-runs",
]
RECOVERY = "docs/how-to/back-up-and-restore.md"


@pytest.mark.extended
@also_installed
def test_people_sign_in_as_the_page_says(session):
    session.type("fl server init --address fl.example.org:8443 --roster-key-here")
    # These need a running centre; see tests/server/api/test_remote_admin.py.
    remote = ["fl run list", "kubectl", "fl server user add carol", "cat carol.login"]
    session.follow("docs/how-to/authentication.md", without=remote)


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(600)
def test_a_centre_does_what_its_pages_say(session):
    """A site joins, a run is submitted, and the site is revoked. As on the page, the site is never started."""
    initialise, enrol, run = CENTRE

    def start():
        listen_here(session)
        session.start("fl server up", until="sites reach it")

    def work():
        (session.directory / "run.toml").write_text('secagg = false\n[task]\nname = "digits"\n[run]\nname = "digits"\n')
        session.follow(run)
        session.follow(f"{RECOVERY}#create-a-backup")
        assert "fl server confirm" in session.prepare("fl server restore centre.backup --home other")

    session.follow(initialise)
    session.follow(
        enrol,
        before={"fl server site invite berlin --out berlin.token": start, "fl server site list": work},
        without=["fl site join @berlin.token --home /var/lib/fedfleet"],  # needs an expired certificate
        waiting={"fl site join @berlin.token": "waiting for an operator's approval"},
    )


def test_a_centre_is_restored_and_confirmed_as_the_page_says(session):
    home = members.copy_home(session.directory / ".fedfleet/server")
    with contextlib.closing(Registrar(home)) as centre:
        for site in ("berlin", "lyon", "oslo"):
            members.join(centre, site)
    for user in ("ada", "eve"):
        session.prepare(f"fl server user add {user}")
    session.prepare("fl server backup trial.backup")
    pending = json.loads(session.type("fl server restore trial.backup --home trial --suspend --json"))
    (session.names["3f9c2a71b0de"],) = pending["users"]["ada"]
    session.follow(
        RECOVERY,
        before={"fl server restore centre.backup": lambda: shutil.rmtree(home.path)},
        without=['fl server backup "/backup/'],  # needs a shell and a volume
    )
    states = {site["site"]: site["state"] for site in json.loads(session.type("fl server site list --json"))}
    assert states == {"berlin": "active", "lyon": "revoked", "oslo": "quarantined"}
