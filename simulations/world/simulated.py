"""Build a scenario's ``World`` from its population, devices, links, faults and attacks. Called by ``simulate``."""

from __future__ import annotations

import dataclasses
import datetime
import math
from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np

from fl.arrays import Layout, VectorArrays, vector_of
from fl.causes import Cause
from fl.config import SITE_NAME, unknown
from fl.data.site_naming import site_names
from fl.errors import ConfigError, FLError
from fl.protocol.hours import Spans
from fl.protocol.operations import ANALYSIS, Preparation, RunQuery, Train, operation_of
from fl.protocol.port import Failure, Reply, Request
from fl.queries.evaluation import SelfEvaluating
from fl.runfile.ineffective_keys import check_methods
from fl.runfile.population import Population
from fl.runfile.rules import analysis_rules
from fl.tasks.base import Site, Task
from fl.tasks.interface import opt_in
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.user_code.outline import Outline
from simulations.scenario import Scenario
from simulations.world.attacks import Attackers, PoisonedTask
from simulations.world.clock import START_TIME_S
from simulations.world.devices import HOUR_S, Equipment
from simulations.world.faults import FaultConfig, sample_faults
from simulations.world.pooled import PooledPopulation, PooledTask
from simulations.world.port import RequestOutcome

MASK_STAGE = "mask"
"""The stage of secure aggregation in which a site trains."""

IMMEDIATE = RequestOutcome()
"""The outcome of every request to an honest site in a world without simulated time."""

SITE_CACHE_SIZE = 4_096
"""Maximum number of cached sites, whose examples would otherwise be sampled again in every round."""


def build(scenario: Scenario, task: Task) -> tuple[SimulatedWorld, Task]:
    """Return a scenario's world, and its task, wrapped if sites poison their data.

    Raises:
        ConfigError: If the tables conflict with each other or with the task's data.
        TaskError: If the task's data cannot be partitioned.
    """
    config = scenario.config
    seed = config.run.seed
    if not config.kind.is_query and (config.analysis or isinstance(task, SelfEvaluating)):
        _check_analysis(scenario, task)
    population = scenario.create_population(task)
    if scenario.population.pooled:
        if config.secagg or config.privacy or config.round.sites or scenario.hostile:
            raise ConfigError(
                "population.pooled cannot be combined with [secagg], [privacy], [[hostile]] or round.sites",
                hint="leave them out; population.include chooses the sites",
            )
        population = PooledPopulation(population)
        task = PooledTask(task, population.members)
    equipment = Equipment(scenario.devices, scenario.links, population.seed, population.entries)
    attackers = Attackers(scenario.hostile, population.seed)
    scenario.check_counts(len(population))
    if config.analysis:  # it would wait for the missing sites, in real time
        analysis_rules.check_site_count(len(population), config.analysis, config.round, is_masked=bool(config.secagg))
        if absent := next((name for name in config.round.sites if name not in population.names), None):
            raise unknown("site in round.sites", absent, list(population.names[:1000]))
    if config.secagg and (invalid := next((name for name in population.names if not SITE_NAME.fullmatch(name)), None)):
        raise ConfigError(
            f"{invalid!r} is not a valid site ID, which [secagg] needs",
            hint=f"rename the site, or its folder in population.data, to {site_names(population.names)[invalid]}",
        )
    if config.secagg and (hostile := next((attack for attack in scenario.hostile if attack.changes_update), None)):
        raise ConfigError(
            f"hostile.kind {hostile.kind} changes updates, which secure aggregation hides from the simulation",
            hint='kind = "label_flip", or "backdoor" with factor = 1.0',
        )
    check_methods(config, Outline(opted_in=opt_in.methods_of(task)))
    world = SimulatedWorld(
        population, equipment, scenario.faults, attackers, config.training, seed, num_rounds=config.run.rounds
    )
    return world, PoisonedTask(task, attackers) if attackers.poisons_data else task


def _check_analysis(scenario: Scenario, task: Task) -> None:
    """Refuse the settings that the simulation of an analysis would ignore."""
    from fl.analyses.base import check_run_file

    check_run_file(task, scenario.config.task["name"], has_table=bool(scenario.config.analysis))
    mode = scenario.engine.mode
    for is_set, setting, hint in (
        (mode not in ("auto", "sequential"), f"engine.mode {mode}", "leave it out: its sites answer sequentially"),
        (scenario.hostile, "[[hostile]]", "leave it out: the attacks change training data and updates"),
        (scenario.population.pooled, "population.pooled", "leave it out: the result is already that of pooled data"),
    ):
        if is_set:
            raise ConfigError(f"{setting} does not apply to an analysis", hint=hint)


class SimulatedWorld:
    """The ``World`` that a scenario describes.

    Args:
        population: The sites and their data.
        equipment: Their devices and links.
        faults: The ``[faults]`` table.
        conspiracy: The assignment of attacks to sites.
        training: Local training hyperparameters, which determine the compute time.
        seed: The run's seed.
        num_rounds: The run's number of rounds, for ``Site.num_rounds``.

    Attributes:
        is_timed: Whether anything takes simulated time, so that the run needs a virtual clock.
        split: How sites divide their examples into training and evaluation sets: by hash or by position.
    """

    def __init__(
        self,
        population: Population,
        equipment: Equipment,
        faults: FaultConfig,
        conspiracy: Attackers,
        training: TrainingConfig,
        seed: int,
        *,
        num_rounds: int = 0,
    ) -> None:
        self.population, self.equipment, self.faults, self.attackers = population, equipment, faults, conspiracy
        self._training, self._seed = training, seed
        self._num_rounds = num_rounds
        self.is_timed = bool(equipment.devices or equipment.links) or faults != FaultConfig()
        self.split = "hash"
        self._sites: dict[str, Site] = {}
        self._sums = Counter[str]()
        self._hour: int | None = None
        self._online: Sequence[str] = population.names

    def online(self, now_s: float) -> Sequence[str]:
        """Return the sites that are online in this hour, without building a list if all always are."""
        if self.equipment.is_always_online:
            return self.population.names
        hour = int(now_s / HOUR_S)
        if hour != self._hour:
            self._hour = hour
            indices = (i for i, name in enumerate(self.population.names) if self.equipment.is_online(name, now_s))
            self._online = _NameSubset(self.population.names, np.fromiter(indices, np.int64))
        return self._online

    def hours(self, now_s: float) -> Mapping[str, Spans | None]:
        """Return the sites' training windows, if any has one."""
        return self.equipment.hours(self.population.names, now_s)

    def site(self, name: str) -> Site:
        """A site and its examples."""
        site = self._sites.get(name)
        if site is None or site.split != self.split:
            if len(self._sites) >= SITE_CACHE_SIZE:
                self._sites.clear()
            site = self.population.site(name)
            site = self._sites[name] = dataclasses.replace(site, split=self.split, num_rounds=self._num_rounds)
        return site

    def trip(self, name: str, request: Request, *, down_bytes: int, up_bytes: int, now_s: float) -> RequestOutcome:
        """Return a request's cost and outcome. Dropouts and crashes affect only training and analyses."""
        if not self.is_timed:
            attack = self._attack_facts(name)
            return RequestOutcome(facts=attack) if attack else IMMEDIATE
        opens_s = self.equipment.opens_s(name, now_s)
        if opens_s is not None:
            reason = f"outside the site's training window: {_next_window_text(opens_s)}"
            cost = self.equipment.cost(name, samples=0, down_bytes=0, up_bytes=0)
            failure = Failure(
                code="refused", reason=reason, until_s=START_TIME_S + opens_s, cause=Cause.TRAINING_WINDOW
            )
            return RequestOutcome(seconds=cost.seconds, failure=failure)
        is_training = request.phase == "train" or request.stage == MASK_STAGE
        number, code, operation = request.round, "task_failed", operation_of(request)
        is_training &= not isinstance(operation, Preparation)
        if isinstance(operation, RunQuery) and operation.query.get("kind") == ANALYSIS:
            self._sums[name] += 1  # all sums have round 0, and each needs faults of its own
            is_training, number, code = True, self._sums[name], "task_crashed"
        try:
            samples = self.population.examples_of(name) if is_training or request.phase == "evaluate" else 0
        except FLError:
            raise
        except Exception:  # raised by the task; the site reports it when it reads the same data
            samples = 0
        if is_training:
            epoch_factors, work_by_site = (
                (operation.effort, operation.work) if isinstance(operation, Train) else ({}, {})
            )
            # The server may assign a site a multiple of the epochs, or explicit epochs and batches per epoch.
            samples = round(samples * self._training.epochs * epoch_factors.get(name, 1.0))
            if work := work_by_site.get(name):
                epochs, batches = work
                samples = epochs * min(samples // self._training.epochs, batches * self._training.batch_size)
        cost = self.equipment.cost(name, samples=samples, down_bytes=down_bytes, up_bytes=up_bytes)
        sampled_faults = sample_faults(self.faults, self._seed, name, number, request.attempt)
        if is_training and sampled_faults.silent:
            return RequestOutcome(seconds=math.inf)
        compute_s, energy_j = cost.compute_s * sampled_faults.slowdown, cost.energy_j * sampled_faults.slowdown
        seconds = cost.down_s + compute_s + cost.up_s
        if is_training and sampled_faults.crashes:
            return RequestOutcome(seconds=seconds, failure=Failure(code=code, reason="a simulated crash"))
        facts = {
            **self._attack_facts(name),
            "device": cost.device,
            "link": cost.link,
            "simulated_s": round(seconds, 6),
            "down_s": round(cost.down_s, 6),
            "compute_s": round(compute_s, 6),
            "up_s": round(cost.up_s, 6),
            "down_bytes": cost.down_bytes,
            "up_bytes": cost.up_bytes,
            "energy_j": round(energy_j, 6),
        }
        return RequestOutcome(seconds=seconds, facts={key: value for key, value in facts.items() if value != ""})

    def disguise(self, reply: Reply) -> Reply:
        """Replace a hostile site's honest update with its attack."""
        request = reply.request
        if reply.arrays is None or request.phase != "train" or self.attackers.of(reply.site, request.round) is None:
            return reply
        update_P = vector_of(reply.arrays)
        sent_P = self.attackers.corrupt(reply.site, request.round, update_P)
        return dataclasses.replace(reply, arrays=VectorArrays(Layout.of(reply.arrays), sent_P))

    def _attack_facts(self, name: str) -> dict[str, str]:
        hostile = self.attackers.of(name)
        return {"hostile": hostile.kind} if hostile else {}


def _next_window_text(opens_s: float) -> str:
    return f"the next one opens {datetime.datetime.fromtimestamp(START_TIME_S + opens_s, datetime.UTC):%a %H:%M} UTC"


class _NameSubset(Sequence[str]):
    """A sorted subset of names, stored as indices at 8 bytes each."""

    def __init__(self, names: Sequence[str], indices: np.ndarray) -> None:
        self._names, self._indices = names, indices

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, index: int | slice) -> str | Sequence[str]:  # type: ignore[override]
        if isinstance(index, slice):
            return [self._names[int(i)] for i in self._indices[index]]
        return self._names[int(self._indices[index])]

    def __contains__(self, name: object) -> bool:
        try:
            index = self._names.index(str(name))
        except ValueError:
            return False
        found = int(np.searchsorted(self._indices, index))
        return found < len(self._indices) and int(self._indices[found]) == index
