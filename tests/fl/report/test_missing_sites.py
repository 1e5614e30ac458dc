"""Which sites a run's condition names as missing, with the real engine and with Flower apps."""

import pytest

from fl.journal import expected_sites
from fl.journal.event_log import Journal
from fl.protocol.port import Failure
from fl.report.advice import concerns
from fl.report.facts.gather import gather
from tests.support.rounds.secure_simulator import (
    SecureSimulatedSite,
    run_securely,
    secure_config,
    secure_simulator,
    secure_sites,
)
from tests.support.rounds.simulator import SimulatedSite, SiteSimulator, federation, run_config

BROKEN = Failure(code="task_failed", reason="no column age")


def failing(phase, *rounds):
    return SimulatedSite(fail=lambda request: BROKEN if request.phase == phase and request.round in rounds else None)


def online_in(*rounds):
    """Return a site-4 that is online only in some rounds, and a site-1 that switches it after each round."""
    site = SimulatedSite(online=1 in rounds, delay_s=0.1)

    def switch(request):
        site.online = request.round + 1 in rounds

    return {"site_4": site, "site_1": SimulatedSite(fail=switch)}


def outside_hours(sites, *rounds):
    def refuse(request):
        closed = Failure(code="refused", reason="outside hours", until_s=sites.time.clock.unix_time() + 86_400)
        return closed if request.round in rounds else None

    sites.sites["site-4"].fail = refuse


ALL = ["site-1", "site-2", "site-3", "site-4"]
WITHOUT = "completed without site-4"
SLOW = {"site_4": SimulatedSite(delay_s=500.0)}
CASES = {
    "healthy": (dict, {}, "completed", None),
    "always fails": (lambda: {"site_4": failing("train", 1, 2, 3)}, {}, WITHOUT, "site-4 never trained: no column age"),
    "fails and recovers": (lambda: {"site_4": failing("train", 1, 2)}, {}, "completed", None),
    "fails from round 2": (
        lambda: {"site_4": failing("train", 2, 3)},
        {},
        WITHOUT,
        "without site-4: no column age (missing since round 2)",
    ),
    "goes offline": (lambda: online_in(1), {}, WITHOUT, "without site-4: was offline (missing since round 2)"),
    "comes back": (lambda: online_in(1, 3), {}, "completed", None),
    "joins late": (lambda: online_in(3), {"round": {"sites": ALL}}, "completed", None),
    "named but offline": (online_in, {"round": {"sites": ALL}}, WITHOUT, "without site-4: was offline"),
    "not expected": (online_in, {}, "completed", None),
    "misses the deadline": (
        lambda: SLOW,
        {"round": {"deadline_s": 30.0}},
        WITHOUT,
        "site-4 never trained: did not reply before the round closed",
    ),
    "not sampled": (dict, {"round": {"cohort": 1, "sites": ALL}}, "completed", None),
    "over-selected": (lambda: SLOW, {"round": {"cohort": 3, "over_selection": 1.0}}, "completed", None),
    "not waited for": (lambda: SLOW, {"round": {"linger_s": 5.0}}, "completed", None),
    "fails the last evaluation of a sample": (
        lambda: {"site_4": failing("evaluate", 3)},
        {"evaluation": {"sites_every": 1, "cohort": 4}},
        "completed but not evaluated at site-4",
        "not evaluated at site-4: no column age",
    ),
    "fails an earlier evaluation": (
        lambda: {"site_4": failing("evaluate", 2)},
        {"evaluation": {"sites_every": 1}},
        "completed",
        None,
    ),
}


def outcome(directory):
    """Return a run's label and failure lines, after checking that its report warns exactly if its condition does."""
    facts = gather(directory)
    assert any(concern.level != "note" for concern in concerns(facts)) or facts.condition.level == "good"
    return facts.condition.label, facts.summary.failure_lines()


@pytest.mark.parametrize(("behaviour", "tables", "label", "line"), CASES.values(), ids=CASES)
def test_a_site_is_missing_only_if_the_run_needed_it_and_did_not_get_it_back(tmp_path, behaviour, tables, label, line):
    run_securely(tmp_path / "run", SiteSimulator(federation(**behaviour())), run_config(**tables))
    assert outcome(tmp_path / "run") == (label, [line] if line else [])


def test_a_site_that_the_centre_expected_is_missing_if_it_stays_offline(tmp_path):
    sites, config = SiteSimulator(federation(**online_in())), run_config(1)
    Journal.create(tmp_path / "run", config.to_dict(), clock=sites.time.clock).close()
    expected_sites.save(tmp_path / "run", ALL)
    run_securely(tmp_path / "run", sites, config)
    assert outcome(tmp_path / "run") == (WITHOUT, ["without site-4: was offline"])


@pytest.mark.parametrize(("rounds", "label"), [((1,), WITHOUT), ((2,), "completed")])
def test_a_site_outside_its_training_window_is_missing_only_if_it_never_trained(tmp_path, rounds, label):
    outside_hours(sites := SiteSimulator(federation()), *rounds)
    run_securely(tmp_path / "run", sites, run_config())
    assert outcome(tmp_path / "run")[0] == label


@pytest.mark.parametrize(("number", "label"), [(1, "completed"), (2, "completed without site-5")])
def test_a_site_that_drops_out_of_the_last_secure_round_is_missing(tmp_path, number, label):
    dropping = SecureSimulatedSite(silent_at={(number, 1, "mask")})
    credentials, sites = secure_simulator(tmp_path / "keys", secure_sites(5, site_5=dropping))
    run_securely(tmp_path / "run", sites, secure_config(), credentials)
    assert outcome(tmp_path / "run")[0] == label


@pytest.mark.parametrize("kind", ["train", "query"])
@pytest.mark.parametrize(("nodes", "label"), [((), "completed"), ((13,), "completed without porto")])
def test_a_flower_app_names_the_site_that_fails(tmp_path, kind, nodes, label):
    from flwr.app import Message, RecordDict

    from tests.support import recorded_apps

    def main(grid, context):
        for _ in range(2):
            content = RecordDict({"arrays": recorded_apps.model()})
            grid.send_and_receive([Message(content, node, kind) for node in recorded_apps.SITES])

    recorded_apps.run(tmp_path, main, recorded_apps.FunctionGrid(recorded_apps.failing(*nodes)))
    assert outcome(tmp_path)[0] == label
