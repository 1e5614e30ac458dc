"""A long list of deletions waits for the centre's rate limit."""

import httpx

from server.client.errors import error_from_response
from server.commands import retention


def test_the_delay_comes_from_the_header_and_not_from_the_hint(monkeypatch):
    delays_s = []
    monkeypatch.setattr(retention.time, "sleep", delays_s.append)

    def delete(name):
        if not delays_s:
            response = httpx.Response(429, headers={"Retry-After": "7"}, json={"detail": "slow down", "hint": "later"})
            raise error_from_response("https://centre.invalid", response)
        return name

    assert retention.within_rate_limit(delete, "trial") == "trial"
    assert delays_s == [7]
