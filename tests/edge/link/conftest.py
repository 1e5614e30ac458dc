import pytest

from edge.connection import limits
from edge.link import outbox, renewal, status, trust


@pytest.fixture(autouse=True)
def soon(monkeypatch):
    """Poll ten times as often as a real site, to keep the tests fast."""
    monkeypatch.setattr(status, "TICK_S", 0.1)
    monkeypatch.setattr(limits, "POLL_S", 0.1)
    monkeypatch.setattr(renewal, "POLL_S", 0.1)
    monkeypatch.setattr(trust, "POLL_S", 0.1)
    monkeypatch.setattr(outbox, "LONGEST_PAUSE_S", 1.0)
