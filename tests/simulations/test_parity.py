"""A deployed run and its simulation are bit-identical despite site failures; differences are located and explained."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fl import cli
from fl.errors import ConfigError, JournalError
from fl.flower.strategy_factory import create_aggregator
from fl.journal import events
from fl.journal.event_log import Journal, load_state, read
from fl.policy.owner_policy import OPEN
from fl.runfile import RunConfig, options
from fl.runfile.masking import with_default_masking
from fl.tasks import registry
from fl.worker.worker import Worker
from fl.workflows.training import Engine
from simulations import Scenario, simulate
from simulations.engine.secure import secure_federation
from simulations.engine.sequential import Sequential
from simulations.parity import ParityError, prove
from simulations.world.clock import VirtualTime
from simulations.world.port import SimulatedSites
from simulations.world.simulated import build

ROUNDS = 4
RUN: dict[str, Any] = {
    "task": {"name": "digits", "network": "mlp"},
    "run": {"rounds": ROUNDS, "seed": 5},
    "training": {"batch_size": 128},
    "evaluation": {"sites_every": 0},
}


def deploy(directory: Path, run: dict[str, Any], sites: int = 8, **world: Any) -> Path:
    """Create a run with late, failing and intermittent sites, whose journal looks like a deployed run's."""
    config = RunConfig.from_dict(run)
    scenario = Scenario.from_dict({**run, "population": {"sites": sites}, **world})
    built, task = build(scenario, registry.create(config.task["name"], options(config.task)))
    virtual = VirtualTime()
    alone = Sequential(lambda site: Worker(task, config.training, site, policy=OPEN))
    port = SimulatedSites(built, alone, lambda jobs, model: alone, virtual)
    with Journal.create(directory, config.to_dict(), clock=virtual.clock(), durable=False) as journal:
        Engine(journal, config, port, create_aggregator(config.strategy)).run()
    return directory


def of_kind(directory: Path, *kinds: type[events.Event]) -> list[Any]:
    return [record.event for record in read(directory) if isinstance(record.event, kinds)]


def test_a_run_without_failures_is_verified(tmp_path):
    simulate(RunConfig.from_dict(RUN), tmp_path / "run")
    found = prove(tmp_path / "run", tmp_path / "again")
    found.check()
    assert [it.round for it in found.rounds] == [0, 1, 2, 3, 4]
    assert [it.survivors for it in found.rounds] == [0, 3, 3, 3, 3]
    assert load_state(tmp_path / "again").model_digest == found.rounds[-1].deployed


def deploy_masked(directory, run, *, has_public_rounding=True, sites=5, **world):
    """``deploy`` for a run that a centre has masked by default."""
    config = with_default_masking(RunConfig.from_dict(run))
    scenario = Scenario.from_dict({**run, "population": {"sites": sites}, **world})
    built, task = build(scenario, registry.create(config.task["name"], options(config.task)))
    (keys := directory.with_name("keys")).mkdir()
    names, virtual = list(built.population.names), VirtualTime()
    credentials, secure = secure_federation(keys, names, has_public_rounding=has_public_rounding)
    alone = Sequential(lambda site: Worker(task, config.training, site, secure[site.id]))
    port = SimulatedSites(built, alone, lambda jobs, model: alone, virtual)
    with Journal.create(directory, config.to_dict(), clock=virtual.clock(), durable=False) as journal:
        Engine(journal, config, port, create_aggregator(config.strategy), credentials=credentials).run()


@pytest.mark.extended
def test_a_masked_run_with_dropouts_is_verified(tmp_path):
    run = {**RUN, "evaluation": {"sites_every": 1}, "round": {"attempts": 10}}
    deploy_masked(tmp_path / "run", run, sites=7, faults={"dropout": 0.08})
    assert {len(event.survivors) for event in of_kind(tmp_path / "run", events.SumLanded)} != {7}
    prove(tmp_path / "run", tmp_path / "again").check()


def test_a_masked_run_whose_ranges_were_widened_is_verified(tmp_path):
    run = {**RUN, "run": {"rounds": 2}, "task": {"name": "digits", "network": "linear"}}
    deploy_masked(tmp_path / "run", {**run, "training": {"learning_rate": 30.0}}, sites=3)
    assert load_state(tmp_path / "run").round(1).declines
    prove(tmp_path / "run", tmp_path / "again").check()


def test_secret_rounding_is_named_as_the_cause_of_a_difference(tmp_path):
    deploy_masked(tmp_path / "run", {**RUN, "run": {"rounds": 1}}, has_public_rounding=False, sites=3)
    with pytest.raises(ParityError, match=r"round 1: the masked sums differ.*public_seeds"):
        prove(tmp_path / "run", tmp_path / "again").check()


def test_a_run_of_version_2_is_verified(tmp_path):
    config = RunConfig.from_dict({**RUN, "version": 2, "evaluation": {"sites_every": 1}})
    assert config.journal.keep_best
    simulate(config, tmp_path / "run")
    assert prove(tmp_path / "run", tmp_path / "again").first_divergent_round is None


def test_late_failing_and_offline_sites_are_replayed(tmp_path):
    run = {**RUN, "round": {"cohort": 4, "over_selection": 0.5, "quorum": 3, "attempts": 10, "deadline_s": 900.0}}
    run["strategy"] = {"name": "median"}
    world = {
        "devices": [{"name": "slow", "samples_per_s": 1.0}, {"name": "fast", "samples_per_s": 9.0}],
        "faults": {"dropout": 0.3, "crash": 0.2},
    }
    deploy(tmp_path / "run", run, sites=12, **world)
    opened = of_kind(tmp_path / "run", events.RoundOpened)
    assert of_kind(tmp_path / "run", events.RoundAbandoned), "else this tests too little"
    assert of_kind(tmp_path / "run", events.ReplyFailed)
    closed = of_kind(tmp_path / "run", events.RoundClosed)
    assert {len(event.survivors) for event in closed} != {4} or any(event.missing for event in closed)
    found = prove(tmp_path / "run", tmp_path / "again")
    found.check()
    assert [event.cohort for event in of_kind(tmp_path / "again", events.RoundOpened)] == [it.cohort for it in opened]


def test_a_cohort_that_was_drawn_while_unnamed_sites_were_offline_is_drawn_again(tmp_path):
    run = {**RUN, "round": {"cohort": 3}}
    deploy(tmp_path / "run", run, sites=20, devices=[{"name": "laptop", "availability": [0.6] * 24}])
    assert {event.online for event in of_kind(tmp_path / "run", events.RoundOpened)} != {20}
    prove(tmp_path / "run", tmp_path / "again", sites=20).check()


@pytest.mark.parametrize("round_", [{"open_for_s": 86_400.0}, {"attempts": 1, "min_online": 1, "quorum": 1.0}])
def test_a_run_that_waited_for_training_windows_is_verified(tmp_path, round_):
    hours = {
        "night": {"hours": ["daily 22:00-06:00"]},
        "day": {"hours": ["daily 08:00-16:00"], "samples_per_s": 0.1},  # still at work when the night begins
        "evening": {"hours": ["daily 17:00-20:00"]},
    }
    devices = [{"name": name, **keys} for name, keys in hours.items()]
    deploy(tmp_path / "run", {**RUN, "round": {"deadline_s": 40_000.0, **round_}}, sites=8, devices=devices)
    assert of_kind(tmp_path / "run", events.SiteWaits)
    stays_open = "open_for_s" in round_
    assert bool(of_kind(tmp_path / "run", events.RoundAbandoned)) != stays_open
    closed = of_kind(tmp_path / "run", events.RoundClosed)
    assert all((len(event.survivors) == 8) == stays_open for event in closed)
    prove(tmp_path / "run", tmp_path / "again", sites=8).check()


def test_late_updates_count_in_a_simulation_too_and_cannot_be_repeated_from_a_journal(tmp_path):
    run = {**RUN, "round": {"deadline_s": 80.0, "quorum": 1, "count_late": True}}
    devices = [{"name": "slow", "samples_per_s": 2.0}, {"name": "fast", "samples_per_s": 9.0}]
    simulate(Scenario.from_dict({**run, "population": {"sites": 8}, "devices": devices}), tmp_path / "run")
    late = [event for event in of_kind(tmp_path / "run", events.UpdateLanded) if event.late_from]
    assert late
    assert all(event.late_from < event.round and event.report["device"] for event in late)
    simulate(RunConfig.from_dict({**RUN, "round": {"count_late": True}}), tmp_path / "deployed")
    with pytest.raises(ConfigError, match=r"counted late updates \(round\.count_late\)"):
        prove(tmp_path / "deployed", tmp_path / "again")


def test_an_unfinished_run_is_verified_up_to_its_last_round(tmp_path):
    config = RunConfig.from_dict(RUN)
    simulate(config, tmp_path / "run")
    lines = (tmp_path / "run" / "events.jsonl").read_bytes().splitlines(keepends=True)
    commits = [place for place, record in enumerate(read(tmp_path / "run")) if record.event.kind == "round_committed"]
    (tmp_path / "run" / "events.jsonl").write_bytes(b"".join(lines[: commits[1] + 2]))
    found = prove(tmp_path / "run", tmp_path / "again")
    found.check()
    assert len(found.rounds) == 3


def test_different_data_is_detected_in_the_first_round(tmp_path):
    simulate(RunConfig.from_dict(RUN), tmp_path / "run", sites=3)
    found = prove(tmp_path / "run", tmp_path / "again", sites=5)
    assert found.first_divergent_round == 1
    with pytest.raises(
        ParityError, match=r"diverge in round 1: site-1 trained on \d+ examples, but on \d+ in the simulation"
    ):
        found.check()
    run = {**RUN, "round": {"cohort": 3}}
    deploy(tmp_path / "split", run, sites=3, split={"kind": "quantity", "alpha": 0.5})
    found = prove(tmp_path / "split", tmp_path / "once more")
    assert found.first_divergent_round == 1
    assert found.reason
    assert "site-1 trained on" in found.reason


def test_an_update_modified_in_transit_is_named(tmp_path):
    run = {**RUN, "round": {"cohort": 3}}
    deploy(tmp_path / "run", run, sites=3, hostile=[{"kind": "sign_flip", "share": 0.4}])
    with pytest.raises(ParityError, match=r"diverge in round 1: the update of site-. differs; it was computed on cpu"):
        prove(tmp_path / "run", tmp_path / "again").check()


def test_sites_have_their_own_data_again(tmp_path):
    from server.local import shards

    directories = [tmp_path / "home" / "sites" / f"site-{number}" / "data" for number in (1, 2)]
    for directory in directories:
        directory.mkdir(parents=True)
    shards.write(shards.ShardsConfig(task="digits", seed=3), directories)
    data = tmp_path / "data"
    data.mkdir()
    for directory in directories:
        (data / directory.parent.name).symlink_to(directory)
    run = tmp_path / "home" / "runs" / "one"
    simulate(RunConfig.from_dict(RUN), run, data=data)
    prove(run, tmp_path / "from its home").check()
    run.rename(tmp_path / "elsewhere")
    assert prove(tmp_path / "elsewhere", tmp_path / "without").first_divergent_round == 1
    prove(tmp_path / "elsewhere", tmp_path / "with", data=data).check()
    with pytest.raises(ConfigError, match=r"no such directory: .*/site-1"):
        prove(tmp_path / "elsewhere", tmp_path / "wrong", data=tmp_path / "home")


def test_runs_that_cannot_be_verified_are_rejected(tmp_path):
    simulate(Scenario.from_dict({**RUN, "population": {"sites": 3}}), tmp_path / "simulated")
    with pytest.raises(JournalError, match="is the journal of a simulation"):
        prove(tmp_path / "simulated", tmp_path / "again")
    Journal.create(tmp_path / "new", RunConfig.from_dict(RUN).to_dict()).close()
    with pytest.raises(JournalError, match=r"no round of .* was committed"):
        prove(tmp_path / "new", tmp_path / "again")
    with pytest.raises(JournalError, match="is not a journal"):
        prove(tmp_path / "nothing", tmp_path / "again")
    simulate(RunConfig.from_dict(RUN), tmp_path / "run", sites=4)
    with pytest.raises(ConfigError, match=r"the run selected site-3, which is not one of the 2 sites"):
        prove(tmp_path / "run", tmp_path / "again", sites=2)


def test_the_command_shows_each_round_and_sets_the_exit_status(tmp_path, capsys):
    simulate(RunConfig.from_dict(RUN), tmp_path / "run")
    assert cli.run(["sim", "parity", str(tmp_path / "run")]) == 0
    reported = capsys.readouterr()
    assert reported.out.count("yes") == 5
    assert "the global model is bit-identical after each of 4 rounds" in reported.err
    assert cli.run(["sim", "parity", str(tmp_path / "run"), "--json", "--out", str(tmp_path / "kept")]) == 0
    facts = json.loads(capsys.readouterr().out)
    assert facts["is_same"] is True
    assert len(facts["rounds"]) == 5
    assert (tmp_path / "kept" / "events.jsonl").exists()
    assert cli.run(["sim", "parity", str(tmp_path / "run"), "--num-sites", "5"]) == 1
    assert "the models diverge in round 1" in capsys.readouterr().err
    assert cli.run(["sim", "parity", str(tmp_path / "run"), "--num-sites", "5", "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["parts_at"] == 1
