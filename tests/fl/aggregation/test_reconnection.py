"""A resumed run waits for sites that reconnect late, so that their speed does not change its result."""

import itertools
import logging
import math

import pytest

from fl.journal import events, expected_sites
from fl.journal.event_log import Journal, load_state, read
from fl.protocol.port import Failure, Reply
from tests.support.rounds.killed import Killed, model_after
from tests.support.rounds.secure_simulator import (
    SecureSimulator,
    run_securely,
    secure_config,
    secure_simulator,
    secure_sites,
)
from tests.support.rounds.simulator import SiteSimulator, federation, run_config

LATE = {"site-2": 20.0, "site-4": 45.0}


class Network:
    """Makes a simulator behave like ``GridSites``: a request to a site that has not connected yet fails at once."""

    def __init__(self, *arguments, connects_after_s=None, crash_at=math.inf):
        """The server is killed after ``crash_at`` requests and replies."""
        super().__init__(*arguments)
        self.connects_after_s, self.crash_at, self._lost = connects_after_s or {}, crash_at, []

    def _step(self):
        self.crash_at -= 1
        if self.crash_at < 0:
            raise Killed

    @property
    def passed_s(self):
        return self.time.now_s - 100.0

    def online(self):
        return [site for site in super().online() if self.connects_after_s.get(site, 0) <= self.passed_s]

    def _connected(self):
        return self.online()

    def ask(self, sites, request, model, payloads=None):
        self._step()
        failure, online = Failure(code="site_lost", reason="it is not online"), self.online()
        self._lost = [Reply(site=site, request=request, failure=failure) for site in sites if site not in online]
        super().ask([site for site in sites if site in online], request, model, payloads)

    def replies(self, timeout_s):
        while self._lost:
            yield self._lost.pop()
        for reply in super().replies(timeout_s):
            self._step()
            yield reply


class Plain(Network, SiteSimulator):
    pass


class Secure(Network, SecureSimulator):
    pass


def plain(count=4, **options):
    return Plain(federation(count), **options)


def interrupt(directory, sites, config, credentials=None):
    """Return whether the run was killed before its end."""
    try:
        run_securely(directory, sites, config, credentials)
    except Killed:
        return True
    return False


def result(directory):
    state = load_state(directory)
    rounds = [state.round(number) for number in range(1, state.committed_rounds + 1)]
    evaluations = [(entry.evaluated["sites"].sites, entry.evaluated["sites"].metrics) for entry in rounds]
    return [entry.closed.survivors for entry in rounds], evaluations, model_after(directory, len(rounds)).tobytes()


@pytest.mark.parametrize(("count", "cohort"), [(4, 1.0), (8, 0.25)], ids=["all sites", "sampled"])
def test_late_sites_change_neither_the_model_nor_its_evaluations(tmp_path, count, cohort):
    config = run_config(3, round={"cohort": cohort}, evaluation={"sites_every": 1, "cohort": cohort})
    run_securely(tmp_path / "whole", plain(count), config)
    for step in itertools.count():
        directory = tmp_path / str(step)
        if not interrupt(directory, plain(count, crash_at=step), config):
            break
        expected_sites.save(directory, federation(count))  # as the scheduler does
        run_securely(directory, plain(count, connects_after_s=LATE), config)
        assert result(directory) == result(tmp_path / "whole"), f"killed at step {step}"
    assert step > 15


def test_late_sites_are_in_every_secure_sum(tmp_path):
    config = secure_config(2)
    for step in itertools.count(2, 3):
        directory = tmp_path / str(step)
        credentials, keys = secure_simulator(directory / "keys", secure_sites(5))
        before = Secure(secure_sites(5), keys.secure, crash_at=step)
        after = Secure(secure_sites(5), keys.secure, connects_after_s=LATE)
        if not interrupt(directory / "run", before, config, credentials):
            break
        state = run_securely(directory / "run", after, config, credentials)
        assert [len(state.round(number).sum.survivors) for number in (1, 2)] == [5, 5], f"killed at step {step}"
    assert step > 40


@pytest.mark.parametrize("is_between_rounds", [False, True])
@pytest.mark.parametrize("rejoin_s", [0.0, 90.0])
def test_a_site_that_stays_away_is_awaited_once(tmp_path, caplog, rejoin_s, is_between_rounds):
    config = run_config(3, round={"rejoin_s": rejoin_s})
    before = plain(crash_at=math.inf if is_between_rounds else 8)
    if is_between_rounds:

        def online():
            if load_state(tmp_path / "run").committed_rounds:
                raise Killed
            return sorted(before.sites)

        before.online = online
    assert interrupt(tmp_path / "run", before, config)
    after = plain(connects_after_s={"site-4": math.inf})
    with caplog.at_level(logging.INFO):
        state = run_securely(tmp_path / "run", after, config)
    assert [len(state.round(number).closed.survivors) for number in (1, 2, 3)] == [4, 3, 3]
    assert rejoin_s <= after.passed_s < rejoin_s + 5
    assert "continuing without site-4" in caplog.messages
    assert caplog.messages.count("waiting up to 90 s for site-4 to reconnect") == bool(rejoin_s)


def test_a_site_that_was_lost_before_the_interruption_is_not_awaited(tmp_path):
    config, before = run_config(4, round={"rejoin_s": 30.0}), plain(crash_at=12)

    def leave(request):
        before.sites["site-4"].online = request.phase != "train"

    before.sites["site-4"].fail = leave
    assert interrupt(tmp_path / "run", before, config)
    assert load_state(tmp_path / "run").committed_rounds == 2
    expected_sites.save(tmp_path / "run", before.sites)
    with Journal(tmp_path / "run") as journal:  # it also took part in the statistics of [data]
        sites = tuple(before.sites)
        journal.append(events.SumRecorded(workflow="measure", step=1, query_digest="", survivors=sites, digest=""))
    after = plain(connects_after_s={"site-4": math.inf})
    assert run_securely(tmp_path / "run", after, config).status == "completed"
    assert after.passed_s < 5


SUSPENDED = events.RunSuspended(cause="approval", reasons={}, opens_s={}, needed=1)


@pytest.mark.parametrize("ending", [events.RunEnded(status="stopped", reason=""), SUSPENDED, None])
def test_only_a_crash_before_the_first_round_waits_for_all_expected_sites(tmp_path, ending):
    assert interrupt(tmp_path / "run", plain(crash_at=0), run_config(1))
    expected_sites.save(tmp_path / "run", federation(4))
    if ending:
        with Journal(tmp_path / "run") as journal:
            journal.append(ending)
    state = run_securely(tmp_path / "run", plain(connects_after_s=LATE), run_config(1))
    assert len(state.round(1).closed.survivors) == (2 if ending else 4)


def test_a_new_run_and_a_simulation_do_not_wait(tmp_path):
    new = plain(connects_after_s={"site-4": math.inf}, crash_at=7)
    assert interrupt(tmp_path / "run", new, run_config())
    assert new.passed_s < 5

    simulated = SiteSimulator(federation(2))  # a wait would move the virtual clock, and so the scenario's faults

    def crash(*_):
        raise Killed

    simulated.ask = crash
    assert interrupt(tmp_path / "run", simulated, run_config())
    assert simulated.time.now_s == 100.0
    assert sum(isinstance(line.event, events.RunStarted) for line in read(tmp_path / "run")) == 2
