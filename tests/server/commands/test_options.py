"""The shared connection options, and the released signatures that the shared options replaced."""

import pytest

from fl.runfile import RunConfig
from server.client import Client
from server.commands._options import Centre, connected
from server.commands.run import run_client
from tests.support import control_planes


def test_a_python_call_passes_the_connection_options_by_position_or_by_name():
    calls = []

    @connected
    def command(name: str, centre: Centre = Centre(), as_json: bool = False) -> None:
        calls.append((name, centre, as_json))

    command("a", "home", "url", "token", "ca", True)
    command("b", ca="ca")
    assert calls == [("a", Centre("home", "url", "token", "ca"), True), ("b", Centre(ca="ca"), False)]


def test_the_released_options_of_start_become_a_submission(tmp_path):
    centre, config = control_planes.create(tmp_path), RunConfig.from_dict({"task": {"name": "digits"}})
    client = Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=centre.client()._transport)
    with pytest.warns(DeprecationWarning, match="this signature of start"):
        name = run_client.start(client, tmp_path / "run.toml", config, project="xray", priority=3, sites=[], at=None)
    row = client.run(name).row
    centre.store.close()
    assert (row.project, row.priority) == ("xray", 3)
