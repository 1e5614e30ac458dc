"""A local client keeps working after a restart of the centre, which changes the token and possibly the port."""

import json

import pytest

from fl.errors import RefusedError, UnreachableError
from server.client import Client
from tests.server.api.test_events import served
from tests.support import control_planes


def test_a_local_client_finds_the_new_token_and_port(control_plane, tmp_path):
    def announce(url, token):
        (tmp_path / "control.json").write_text(json.dumps({"url": url, "token": token}))

    with served(control_plane.app) as url:
        announce(url, "from before the restart")
        client = Client.of_home(tmp_path)
        with pytest.raises(RefusedError):
            client.me()
        announce(url, control_planes.LOCAL_TOKEN)
        with pytest.raises(UnreachableError, match="was restarted"):
            client.me()
        assert client.me().name == "local"
    (tmp_path / "control.json").unlink()
    with client:
        events = client.events()
        assert next(events).topic == "away"
        with served(control_plane.app) as url:
            announce(url, control_planes.LOCAL_TOKEN)
            assert next(events).topic != "away"
            events.close()
            assert client.url == url
