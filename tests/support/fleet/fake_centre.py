"""A centre for rollouts to fake sites. It reports sites with a running release as online, and counts requests."""

import json

from edge.fleet.centre import CentreSiteStatus
from edge.fleet.rollout import Rollout
from edge.fleet.rollout.state import begin


class FakeCentre:
    """See ``edge.fleet.centre.Centre``. ``rounds`` are returned in order, and the last one repeats."""

    def __init__(self, session, *, rounds=({},), smoke="", version="0.7.1"):
        self.session, self.rounds, self.smoke_result, self._version = session, list(rounds), smoke, version
        self.tokens, self.smokes, self.asked_rounds = [], [], 0
        self.offline = set()

    def version(self):
        return self._version

    def open_rounds(self):
        self.asked_rounds += 1
        return self.rounds.pop(0) if len(self.rounds) > 1 else self.rounds[0]

    def sites(self):
        seen = {}
        for path in (self.session.store.directory / "sites").glob("*.json"):
            state = json.loads(path.read_text())
            if "secret/fl-site-identity" in state["objects"] and state["revisions"]:
                seen[path.stem] = CentreSiteStatus(path.stem not in self.offline, self.session.fleet.release.version)
        return seen

    def join_token(self, site):
        self.tokens.append(site)
        return f"fl1.token-of-{site}"

    def smoke(self, run_file, sites, timeout_s):
        self.smokes.append(run_file)
        return self.smoke_result


def roll(session, centre=None, state=None):
    """Run a rollout, by default a new one with a fake centre, and return its state."""
    state = state or begin(session.fleet, session.wanted, force=False)
    with session.store.lock, session.connect(executes=True) as connections:
        said = []
        centre = centre or FakeCentre(session, version=session.fleet.release.version)
        Rollout(session.fleet, session.wanted, state, session.store, connections, centre, say=said.append).run()
    return state
