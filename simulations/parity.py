"""``fl sim parity``: check that a deployed run and its simulation have bit-identical models in every round.

The simulation uses the journal's configuration, seed and sites, and trains on the sites' own data with the code that
they ran. Only the events that no seed determines are replayed from the journal: which sites were online, and which
replied (``simulations.world.replay``).
"""

from __future__ import annotations

import contextlib
import dataclasses
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

from fl.config import check_range
from fl.config.task_specs import spec_of
from fl.errors import ConfigError, FLError, RunError
from fl.flower.strategy_factory import create_aggregator
from fl.journal.event_log import Journal
from fl.journal.state import RunState
from fl.policy.owner_policy import OPEN
from fl.projects.plugins import MODULES_DIRECTORY
from fl.projects.script import POOLED
from fl.runfile import RunConfig
from fl.system.gpu import nvml_check
from fl.system.text import counted
from fl.tasks.base import Site
from fl.tasks.weights.sent_base.local import with_local_base
from fl.worker.worker import Worker
from fl.workflows.training import Engine
from simulations.engine import isolation
from simulations.engine.loaded_sites import LoadedSites
from simulations.engine.log_filter import deduplicated_logs
from simulations.engine.sequential import Sequential
from simulations.engine.site_stores import SiteStores
from simulations.engine.worker_spec import create_task
from simulations.progress_line import Progress, ProgressReporter
from simulations.run import create_keys
from simulations.world.clock import NO_DEADLINE_S
from simulations.world.port import SimulatedSites
from simulations.world.replay import Deployed, Replay


class ParityError(FLError):
    """A deployed run and its simulation have different models."""


@dataclasses.dataclass(frozen=True, slots=True)
class RoundParity:
    """One round of both runs; round 0 is the initial model.

    Attributes:
        round: Its number.
        survivors: The number of updates in the deployed model.
        deployed: SHA-256 of the deployed model's file.
        simulated: The same for the simulated model; ``None`` if the simulation did not reach this round.
    """

    round: int
    survivors: int
    deployed: str
    simulated: str | None

    @property
    def is_same(self) -> bool:
        """Whether the models are bit-identical."""
        return self.deployed == self.simulated


@dataclasses.dataclass(frozen=True, slots=True)
class Parity:
    """The result of a parity check.

    Attributes:
        rounds: The comparison of each round, from 0.
        reason: The cause of the first difference; ``None`` if there is none.
    """

    rounds: tuple[RoundParity, ...]
    reason: str | None

    @property
    def first_divergent_round(self) -> int | None:
        """The first round whose models differ."""
        return next((entry.round for entry in self.rounds if not entry.is_same), None)

    def as_dict(self) -> dict[str, Any]:
        """Return the result as JSON-compatible data."""
        rounds = [{**dataclasses.asdict(entry), "is_same": entry.is_same} for entry in self.rounds]
        return {
            "is_same": self.first_divergent_round is None,
            "parts_at": self.first_divergent_round,
            "reason": self.reason,
            "rounds": rounds,
        }

    def check(self) -> None:
        """Check that the models are identical.

        Raises:
            ParityError: If they diverge, with the round and the cause.
        """
        if self.first_divergent_round is not None:
            raise ParityError(
                f"the models diverge in round {self.first_divergent_round}: {self.reason}",
                hint="use the same hardware, package versions, data (--data) and number of sites (--num-sites); "
                "custom code has secret random numbers, except under fl up or with a site's public_seeds",
            )


class _ReplayEngine(Engine):
    """Takes the deployed run's weight cap, because the journal does not record which sites were counted for it."""

    weight_cap = 0

    def _choose_weight_cap(self) -> int:
        return self.weight_cap


@nvml_check.enabled()
def prove(
    run: Path,
    directory: Path,
    *,
    sites: int | None = None,
    data: Path | None = None,
    search_path: Path | None = None,
    progress: Callable[[Progress], None] | None = None,
) -> Parity:
    """Simulate a deployed run, and compare the models of all its committed rounds.

    Args:
        run: The deployed run's journal.
        directory: The directory for the simulation's journal, which must be new or empty.
        sites: The number of sites. Defaults to the most that were online at once.
        data: A directory with one data directory per site, named after the site. Defaults to the sites' data in the
            state directory that contains the journal, and to the task's dataset for sites that have none.
        search_path: Where to look for a task or strategy that is named by an import path. Defaults to the copies in
            the journal.
        progress: Called after each round.

    Raises:
        JournalError: If ``run`` is not the journal of a deployed run with a committed round.
        ConfigError: If the run is not reproducible, or the sites do not match it.
        TaskError: If its task cannot be found.
    """
    check_range("sites", sites, at_least=1)
    deployed = Deployed.read(run)
    names = deployed.names(sites)
    known = _data_of(run, names) if data is None else {name: data / name for name in names}
    if missing := next((path for path in known.values() if not path.is_dir()), None):
        raise ConfigError(
            f"no such directory: {missing}", hint="--data takes one directory per site, named after the site"
        )
    modules = run / MODULES_DIRECTORY
    search_path = search_path or (modules if modules.is_dir() else None)
    table = _with_recorded_split(deployed.config.task, deployed.state)
    config = dataclasses.replace(deployed.config, task=with_local_base(table, run))
    if config.code:
        config = dataclasses.replace(config, simulation={"engine": {"isolate_sites": True}})
        known = {name: path.absolute() for name, path in known.items()}
    task = create_task(config, search_path)

    def worker_of(site: Site) -> Worker:
        site = dataclasses.replace(site, num_rounds=deployed.config.run.rounds)
        return Worker(task, deployed.config.training, site, secure_sites.get(site.id), policy=OPEN)

    def amend(agreed: Mapping[str, Any]) -> None:
        nonlocal task
        task = create_task(config, search_path, agreed)
        isolation.follow(task)

    with contextlib.ExitStack() as stack:
        stack.enter_context(deduplicated_logs())
        stack.enter_context(isolation.of_run(config, search_path, task))
        journal = stack.enter_context(Journal.create(directory, deployed.config.to_dict(), durable=False))
        if reused := deployed.reused_scaling:
            journal.append(reused)
        if progress:
            journal.listener = ProgressReporter(journal, progress, None)
        credentials, secure_sites = create_keys(config, names, stack)
        sequential = Sequential(worker_of, LoadedSites.of(config))
        world = Replay(
            deployed,
            names,
            known,
            lambda: sum(len(round_state.opened) for round_state in journal.state.rounds.values()),
            lambda: deployed.state.measured is not None and journal.state.measured is None,
        )
        # The sites' state is derived from their own data, so it is not left next to a journal.
        stores = SiteStores.of(deployed.config, journal, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        port = SimulatedSites(world, sequential, lambda jobs, model: sequential, amend=amend, stores=stores)
        stack.callback(port.close)
        aggregator = create_aggregator(deployed.config.strategy, search_path)
        engine = _ReplayEngine(
            journal, _replay_config(deployed.config, deployed.state), port, aggregator, credentials=credentials
        )
        engine.calls_pooled = bool(deployed.state.measured and POOLED in deployed.state.measured.agreed)
        if deployed.state.initialised:
            engine.initial_model.sites = [site for site in deployed.state.initialised.built_by if site in names]
        engine.weight_cap = deployed.state.initialised.weight_cap if deployed.state.initialised else 0
        with contextlib.suppress(RunError):  # the rounds that did complete are still compared
            engine.run()
        return compare(deployed.state, journal.state)


def compare(deployed: RunState, simulated: RunState) -> Parity:
    """Compare the models of two runs, for the rounds that the first has committed."""
    rounds = []
    for number in range(deployed.committed_rounds + 1):
        closed = deployed.round(number).closed if number else None
        digest = _digest(deployed, number)
        assert digest
        rounds.append(RoundParity(number, len(closed.survivors) if closed else 0, digest, _digest(simulated, number)))
    parity = Parity(tuple(rounds), None)
    if parity.first_divergent_round is None:
        return parity
    return dataclasses.replace(parity, reason=_reason(deployed, simulated, parity.first_divergent_round))


def _with_recorded_split(task: dict[str, Any], state: RunState) -> dict[str, Any]:
    """Return the ``[task]`` table with the categories by which the deployed run has split its rows."""
    agreed = state.measured.agreed if state.measured else {}
    if "categories" not in agreed or not spec_of(task).has_split_categories or task.get("group"):
        return task
    key = "split_categories" if "split_categories" in agreed else "categories"
    return {**task, key: agreed[key]}


_NO_FINAL_STEPS: dict[str, Any] = {"final_test": False, "threshold_for": None, "external_sites": None}


def _replay_config(config: RunConfig, state: RunState) -> RunConfig:
    """Return the replay's configuration: the committed rounds, no waiting and no evaluation."""
    table = dataclasses.replace(
        config.round,
        deadline_s=NO_DEADLINE_S,
        linger_s=None,
        wait_s=0.0,
        owner_wait_s=0.0,
        outage_wait_s=None,
        rejoin_s=0.0,
        min_online=1,
        open_for_s=None,
        attempts=100,  # attempts outside training windows did not count in the deployed run
    )
    # The journal records whether the rounds had the frozen tensors, except for a run with site state.
    is_whole = not (state.initialised and state.initialised.base)
    send_frozen = config.run.send_frozen if config.uses_site_state else is_whole
    split: Literal["hash", "position"] = "position" if state.split == "position" else "hash"
    data = config.data and dataclasses.replace(config.data, cohort=1.0)  # all sites that replied
    if data and data.optional and state.measured is None:  # the deployed sites declined the query
        data = None
    return dataclasses.replace(
        config,
        run=dataclasses.replace(config.run, rounds=state.committed_rounds, send_frozen=send_frozen),
        task=_with_recorded_split(config.task, state),
        round=table,
        secagg=config.secagg and dataclasses.replace(config.secagg, stage_deadline_s=NO_DEADLINE_S),
        data=data,
        journal=dataclasses.replace(config.journal, keep_best=None),
        evaluation=dataclasses.replace(
            config.evaluation, sites_every=0, centre_every=0, split=split, **_NO_FINAL_STEPS
        ),
    )


def _data_of(run: Path, names: Sequence[str]) -> Mapping[str, Path]:
    """Return the sites' data directories in the state directory that contains a journal, where they exist."""
    found = {name: run.resolve().parent.parent / "sites" / name / "data" for name in names}
    return {name: path for name, path in found.items() if path.is_dir()}


def _digest(state: RunState, number: int) -> str | None:
    if number == 0:
        return state.initialised.digest if state.initialised else None
    committed = state.rounds[number].committed if number in state.rounds else None
    return committed.model_digest if committed else None


def _reason(deployed: RunState, simulated: RunState, number: int) -> str:
    """Explain the first round in which the models differ."""
    if number == 0 and deployed.measured and deployed.measured.agreed != getattr(simulated.measured, "agreed", None):
        return "the global standardisation differs, so the sites' data must differ"
    if number == 0:
        return "the initial parameters differ, so the package versions must differ"
    original, replayed = deployed.round(number), simulated.round(number)
    asked = [[opened.cohort for opened in entry.opened] for entry in (original, replayed)]
    if asked[0] != asked[1]:
        return "different sites were selected, so there were more sites than the journal shows"
    if not replayed.closed:
        reasons = "".join(f": {site}: {failed.reason}" for site, failed in sorted(replayed.failed.items())[:1])
        return f"the simulated round has no model{reasons}"
    for site in sorted(original.landed.keys() & replayed.landed.keys()):
        recorded, other = original.landed[site], replayed.landed[site]
        if recorded.num_examples != other.num_examples:
            return (
                f"{site} trained on {counted(recorded.num_examples, 'example')}, "
                f"but on {other.num_examples} in the simulation"
            )
        if recorded.digest != other.digest:
            return f"the update of {site} differs; it was computed on {recorded.report.get('device', 'a device')}"
    if (survived := original.closed and original.closed.survivors) != replayed.closed.survivors:
        lost = sorted({*(survived or ())} ^ {*replayed.closed.survivors})
        failed = replayed.failed.get(lost[0]) if lost else None
        return f"the update of {', '.join(lost)} is in only one of the runs{f': {failed.reason}' if failed else ''}"
    if original.sum:
        return "the masked sums differ, as they always do unless the sites round with public_seeds, like those of fl up"
    return "all updates are identical, so the strategy aggregates them differently"
