"""A real site keeps running when its console fails, and keeps the console in standby."""

import socket

import pytest

from edge.home import Home
from fl.system.network import ports
from tests.support.owner_console import client, sign_in
from tests.support.real_centre import RealCentre
from tests.support.up import processes_of_site

pytestmark = [pytest.mark.federation, pytest.mark.extended]


def test_the_console_is_restarted_without_disturbing_the_site(tmp_path, request):
    centre = RealCentre(tmp_path, sites=0)
    request.addfinalizer(centre.end)
    home = Home(centre.folder / "oslo")
    log = home.path / "console.log"
    port = ports.free_port()
    with socket.create_server(("127.0.0.1", port)):
        console = {"enabled": True, "address": f"127.0.0.1:{port}"}
        centre.start_site("oslo", console=console, standby_after_s=1.0)
        centre.wait(lambda: log.exists() and "cannot listen" in log.read_text(), "the console's failure")
    link = processes_of_site(home.path, "edge.link")[0]
    centre.wait(lambda: "the console is at" in log.read_text(), "the console")
    processes_of_site(home.path, "edge.console")[0].kill()
    centre.wait(lambda: log.read_text().count("the console is at") == 2, "the restart")
    centre.wait(lambda: not processes_of_site(home.path, "edge.runner"), "standby")
    with client(f"http://127.0.0.1:{port}") as http:
        assert "No study is waiting" in sign_in(http, home).text
    assert link.is_running()
