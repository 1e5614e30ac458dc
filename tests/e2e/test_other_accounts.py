"""Another account on the machine gets nothing from the loopback ports of a centre or a SuperNode that a test starts."""

import contextlib
import importlib
import json
import os
import socket
import sqlite3
import stat
import subprocess

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from fastapi.routing import iter_route_contexts

from edge import supernode
from edge.home import Home
from edge.site import prepare
from edge.site_file import SiteFile
from fl.flower.wire import access, bundles
from fl.system.network import ports
from fl.system.processes.supervision import Group
from server.processes import superlink
from tests.support.centre import centre
from tests.support.probe_apps import PROJECT
from tests.support.up import processes_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.guarantee

NOBODY = 65534
PYTHON = "/usr/bin/python3"
needs_second_account = pytest.mark.skipif(
    os.geteuid() != 0 or not os.path.exists(PYTHON), reason="needs root, and a Python that every account can run"
)

CLIENT = """
import http.client, json, os, ssl, sys
given = json.load(sys.stdin)
statuses = {}
for method, path in given["routes"]:
    if given["ca"]:
        trust = ssl.create_default_context(cadata=given["ca"])
        connection = http.client.HTTPSConnection(given["address"], context=trust, timeout=60)
    else:
        connection = http.client.HTTPConnection(given["address"], timeout=60)
    connection.request(method, path, b"", {"content-type": "application/protobuf", **given["headers"]})
    statuses[path] = connection.getresponse().status
print(json.dumps({"statuses": statuses, "can_read": os.access(given["secret"], os.R_OK)}))
"""
SERVER_APP = b"""
import time
from flwr.serverapp import ServerApp
app = ServerApp()
app.main()(lambda grid, context: time.sleep(600))
"""


def routes_of(module):
    """Every route of the installed Flower, so that a new one is covered."""
    routes = iter_route_contexts(importlib.import_module(module).create_app().routes)
    return [(sorted(route.methods)[0], route.path) for route in routes]


def call_as_other_account(address, ca, secret, routes, headers=None):
    given = {
        "address": address,
        "ca": ca and ca.read_text(),
        "secret": str(secret),
        "routes": routes,
        "headers": headers or {},
    }
    account = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
    output = subprocess.check_output(
        [PYTHON, "-I", "-c", CLIENT], input=json.dumps(given), text=True, cwd="/", **account
    )
    answer = json.loads(output)
    assert not answer["can_read"]
    return answer["statuses"]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FLWR_DATABASE", ":flwr-in-memory:")
        with centre(tmp_path_factory.mktemp("centre"), sites=(), executor=True) as started:
            yield started


@needs_second_account
@pytest.mark.parametrize("headers", [{}, {access.HEADER: "00" * 32, "flwr-task-token": "wrong"}], ids=["none", "wrong"])
def test_superlink_refuses_every_route_except_its_health_check(running, headers):
    ca, routes = running.superlink_ca, routes_of("flwr.superlink.main")
    statuses = call_as_other_account(running.superlink, ca, access.secret_file(ca), routes, headers)
    assert statuses.pop("/health") == 200
    assert {"/v1/control/start-run", "/v1/fleet/register-node", "/v1/runtime/acquire-task"} <= statuses.keys()
    assert statuses == {path: 401 if path.startswith("/v1/runtime/") else 403 for path in statuses}


def test_the_centre_starts_a_run_whose_token_is_in_no_command_line(running):
    bundle = bundles.pack({"pyproject.toml": PROJECT.encode(), "probe_app.py": b"", "probe_server.py": SERVER_APP})
    run_id = running.control.start_run(bundle, {})
    wait_until(lambda: running.control.run(run_id).status == "running", 120)
    with contextlib.closing(sqlite3.connect(running.home / "superlink" / superlink.DATABASE)) as database:
        ((token,),) = database.execute("SELECT token FROM task").fetchall()
    commands = "\n".join(processes_of(running.home).values())
    running.control.stop(run_id)
    assert "flwr-serverapp" in commands
    assert token not in commands
    launchers = (running.home / "superlink" / "bin").iterdir()
    assert [path.stat().st_mode & 0o111 for path in launchers] == [0, 0], "they must work in a noexec directory"


@needs_second_account
def test_a_sites_supernode_refuses_every_call_of_its_runtime_api(tmp_path):
    home, port = Home(tmp_path), ports.free_port()
    prepare(home)
    key = ec.generate_private_key(ec.SECP384R1())
    home.node_key.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))
    home.executor_secret.write_bytes(previous_secret := os.urandom(32))
    site = SiteFile(id="berlin", gateways=("gateway.invalid:443",))
    routes = [(method, path) for method, path in routes_of("flwr.supernode.main") if path.startswith("/v1/")]
    with socket.create_server((supernode.HOST, 0)) as silent_link, Group(grace_s=0.1) as group:
        supernode.start(group, home, site, link_port=silent_link.getsockname()[1], port=port)
        wait_until(lambda: ports.accepts_connections(supernode.HOST, port), 120)
        statuses = call_as_other_account(f"{supernode.HOST}:{port}", None, home.executor_secret, routes)
        assert supernode._answers(port, 60)
    assert set(statuses.values()) == {401}
    assert home.executor_secret.read_bytes() != previous_secret
    assert stat.S_IMODE(home.executor_secret.stat().st_mode) == 0o600
