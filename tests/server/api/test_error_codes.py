"""An error's code and key on their way through the API to the client."""

from fl.errors import ConfigError, RefusedError
from server.client import Client
from tests.support.control_planes import LOCAL_TOKEN
from tests.support.errors import raises_error

URL = "https://fl.example.org"


def test_the_client_raises_the_code_and_key_of_the_centres_error(shared_control_plane):
    transport = shared_control_plane.client()._transport
    with Client(URL, LOCAL_TOKEN, transport=transport) as client:
        with raises_error(ConfigError, "unknown_key", key="round.min_onlin"):
            client.start_run(config={"task": {"name": "digits"}, "round": {"min_onlin": 2}})
        with raises_error(ConfigError, "not_found"):
            client.run("missing")
    with Client(URL, "fl_wrong", transport=transport) as client, raises_error(RefusedError, "invalid_token"):
        client.runs()
