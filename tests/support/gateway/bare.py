"""The link's calls sent directly to SuperLink, so that one attack can be tried against it and the gateway."""

import contextlib
import ssl

import httpx

from fl.flower.wire import access
from fl.link import link_pb2 as link
from server.gateway.superlink import fleet_client
from tests.support.gateway.player import Player, beating


class BareStub:
    """A ``LinkStub`` that calls SuperLink over HTTPS with the centre's secret, as a gateway without checks would."""

    def __init__(self, address, ca):
        verify = ssl.create_default_context(cafile=str(ca))
        self._client = httpx.Client(
            base_url=f"https://{address}/v1/", headers=access.headers(ca), verify=verify, timeout=60, trust_env=False
        )

    def post(self, path, body, signature=None):
        headers = fleet_client._headers(signature or link.Signature(), {})
        answer = self._client.post(path, content=body, headers=headers)
        return link.FleetAnswer(status=answer.status_code, body=answer.content, refusal=answer.text[:200])

    def Call(self, call, timeout=None):
        return self.post(f"fleet/{call.method}", call.body, call.signature)

    def close(self):
        self._client.close()


@contextlib.contextmanager
def bare_player(centre, name):
    """A site's node that connects directly to SuperLink."""
    site = centre.sites[name]
    stub = BareStub(centre.superlink, centre.superlink_ca)
    with beating(Player(site, None, stub)) as made:
        yield made
    stub.close()
