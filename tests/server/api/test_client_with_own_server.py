"""``fl.client`` works in a program that has its own ``server.py``, as many Flower apps do."""

import json
import subprocess
import sys

import pytest

from tests.server.api.test_events import served
from tests.support import control_planes

PROGRAM = """\
from pathlib import Path
{imports}
from fl.errors import InputError

with Client.of_home(Path("home")) as client:
    print(client.me().role, type(client.status()).__name__)
    try:
        client.run("no-such-run")
    except InputError:
        print("refused")
import server as again
print(server.OWNER, again is server)
"""
IMPORTS = ["import server", "from fl.client import Client"]


@pytest.mark.parametrize("imports", [IMPORTS, IMPORTS[::-1]], ids=["own module first", "client first"])
def test_a_program_uses_its_own_server_module_and_the_client(control_plane, tmp_path, imports):
    folder = tmp_path / "program"
    (folder / "home").mkdir(parents=True)
    (folder / "server.py").write_text("OWNER = 'user'\n")
    (folder / "main.py").write_text(PROGRAM.format(imports="\n".join(imports)))
    with served(control_plane.app) as url:
        (folder / "home/control.json").write_text(json.dumps({"url": url, "token": control_planes.LOCAL_TOKEN}))
        done = subprocess.run([sys.executable, "main.py"], cwd=folder, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("admin Status\nrefused\nuser True\n", "")
