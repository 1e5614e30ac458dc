"""Fault tolerance on the SuperLink route, where Flower loses messages if SuperLink is killed before it responds.

The run is unaffected: every site takes part in every round, and the model equals that of an uninterrupted run.
"""

from __future__ import annotations

import tomllib

import pytest

from fl.journal import events
from fl.journal.event_log import read
from tests.e2e.test_control_plane import model_of, undisturbed
from tests.support import killed_superlink
from tests.support.real_centre import RealCentre

pytestmark = [pytest.mark.federation, pytest.mark.extended]

ROUNDS = 10
# Fewer than the crashes per minute after which the supervisor gives up.
DEATHS = ["runtime.push_object", "fleet.pull_messages", "claim_replies", "runtime.pull_messages"]
RUN_FILE = f"""
secagg = false
[run]
name = "lost"
rounds = {ROUNDS}
seed = 11
[task]
name = "digits"
network = "mlp"
[training]
epochs = 1
[round]
min_online = 2
deadline_s = 3600
[evaluation]
sites_every = 0
"""


def test_no_update_is_lost_when_superlink_is_killed_before_it_responds(tmp_path, monkeypatch):
    wish = tmp_path / "wish"
    with monkeypatch.context() as patch:  # only for the centre, because a program with this hook starts cold
        for name, value in killed_superlink.environment(wish).items():
            patch.setenv(name, value)
        config, centre = tomllib.loads(RUN_FILE), RealCentre(tmp_path, sites=0, route="superlink")
    try:
        centre.start_sites({"site-1": {}, "site-2": {}})
        with centre.client() as client:
            journal = centre.home.runs / client.start_run(config=config)

        def committed() -> int:
            return sum(isinstance(entry, events.RoundCommitted) for entry in happened(journal))

        centre.wait(committed, "the first round")
        for step in DEATHS:
            before = committed()
            killed_superlink.die_after(wish, step)
            centre.wait(lambda: not wish.exists(), f"the crash after {step}")
            centre.wait(lambda: committed() > before, "the next round")  # noqa: B023, called at once
        centre.wait(lambda: committed() == ROUNDS, "the last round")
    finally:
        centre.end()
    failed = [entry for entry in happened(journal) if isinstance(entry, events.ReplyFailed)]
    assert failed == []
    assert sum(isinstance(entry, events.UpdateLanded) for entry in happened(journal)) == 2 * ROUNDS
    assert centre.log.read_text().count("superlink was killed by SIGKILL") == len(DEATHS)
    assert model_of(journal, ROUNDS) == undisturbed(centre, config, tmp_path)


def happened(journal):
    return [record.event for record in read(journal)] if (journal / "events.jsonl").exists() else []
