"""A ``World`` that replays a deployed run's journal, for ``fl sim parity``.

No seed determines which real sites are offline, late or failing. The journal records these outcomes, so the simulated
sites can behave exactly as the real ones did, and only the model has to be recomputed.
"""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np

from fl import seeding
from fl.causes import DECLINED
from fl.errors import ConfigError, JournalError
from fl.journal import events
from fl.journal.app_run import AppRun
from fl.journal.event_log import load_config, read
from fl.journal.state import Record, RunState
from fl.protocol.hours import Spans
from fl.protocol.port import Failure, Reply, Request
from fl.protocol.site_names import NumberedSiteNames
from fl.report.state_resets import reset_sites
from fl.runfile import RunConfig
from fl.tasks.base import Site
from fl.workflows import earlier_scaling
from fl.workflows.analytics import RESULT
from simulations.scenario import SIMULATION
from simulations.world.port import RequestOutcome

SILENT = Failure(code="silent", reason="did not answer in the deployed run")

FAILURE_DELAY_S = 1e-9
"""Arrival time of failures: after all updates, so that the engine ignores them once it has enough updates."""


@dataclasses.dataclass(frozen=True, slots=True)
class Attempt:
    """One attempt at a round.

    Attributes:
        opened: The event that lists the cohort.
        answered: The sites whose update was received. In a masked attempt that sites declined, those that took part.
        failed: The failures of the other sites.
        had: The sites whose update was received in an earlier attempt.
    """

    opened: events.RoundOpened
    answered: frozenset[str]
    failed: Mapping[str, Failure]
    had: frozenset[str]


@dataclasses.dataclass(frozen=True, slots=True)
class Deployed:
    """A deployed run, as read from its journal.

    Attributes:
        directory: Its journal.
        config: Its run file.
        state: Its current state.
        attempts: The attempts at its committed rounds, in order.
    """

    directory: Path
    config: RunConfig
    state: RunState
    attempts: tuple[Attempt, ...]

    @classmethod
    def read(cls, directory: Path) -> Deployed:
        """Read a journal.

        Raises:
            JournalError: If it is not a deployed run's journal, or has no committed round.
            ConfigError: If the run uses a feature that is not reproducible, such as secure aggregation or privacy.
        """
        records = read(directory)
        tables = load_config(directory)
        if AppRun.of(tables):
            raise JournalError(
                f"{directory} is the journal of a Flower app, and only a run file's run can be verified",
                hint="fl sim run simulates the app, given its directory",
            )
        if tables.get(SIMULATION):  # an empty table marks a simulated run file, which has a deployment's sites
            raise JournalError(
                f"{directory} is the journal of a simulation",
                hint=f"fl sim run {shlex.quote(str(directory))} repeats and compares it",
            )
        config = RunConfig.from_dict(tables)
        if not config.kind.has_rounds:
            raise ConfigError(
                f"the run is {config.kind.noun}, which has no rounds to compare",
                hint="fl sim run with population.data runs the same file on copies of the sites' tables",
            )
        if config.privacy:
            raise ConfigError(
                "the run uses [privacy], whose noise cannot be reproduced",
                hint="run the same file without [privacy] on public data, and verify that run",
            )
        if config.round.count_late:
            raise ConfigError(
                "the run counted late updates (round.count_late), which were computed from the models of other rounds",
                hint="run the same file without it, and verify that run",
            )
        if config.round.work == "equal_time":
            raise ConfigError(
                "each site's amount of training depended on its speed (round.work), which cannot be reproduced",
                hint="run the same file without it, and verify that run",
            )
        state = RunState.of(records)
        if not state.committed_rounds:
            raise JournalError(f"no round of {directory} was committed", hint="resume it with fl run resume")
        if config.secagg and (state.spent or state.round_offset):
            raise ConfigError(
                "a masked round was repeated with another seed, after a failure while unmasking or a restore",
                hint="run the same file again, and verify that run",
            )
        if sites := reset_sites(state):
            raise ConfigError(
                f"{sites[0]} continued without its site state, which cannot be reproduced",
                hint="run the same file again, and verify that run",
            )
        rounds = range(1, state.committed_rounds + 1)
        return cls(
            directory, config, state, tuple(attempt for attempt in _attempts(records) if attempt.opened.round in rounds)
        )

    @property
    def reused_scaling(self) -> events.Measured | None:
        """The run's statistics, if they are an earlier run's, whose sites and data may be gone."""
        return self.state.measured if earlier_scaling.is_reused(self.directory / RESULT) else None

    def names(self, sites: int | None = None) -> Sequence[str]:
        """The names of all sites, sorted.

        Args:
            sites: The number of sites. Defaults to the most that were online at once.

        Raises:
            ConfigError: If a site that the run selected is not among them.
        """
        measured = self.state.measured.survivors if self.state.measured and not self.reused_scaling else ()
        builders = self.state.initialised.sites if self.state.initialised else ()
        seen = sorted({name for attempt in self.attempts for name in attempt.opened.cohort}.union(measured, builders))
        count = sites or max(len(seen), *(attempt.opened.online for attempt in self.attempts))
        names: Sequence[str] = seen if len(seen) == count else NumberedSiteNames(count)
        if unknown_site := next((name for name in seen if name not in names), None):
            raise ConfigError(
                f"the run selected {unknown_site}, which is not one of the {count} sites",
                hint="pass the number of sites to --num-sites",
            )
        return names


class Replay:
    """A ``World`` in which sites behave as the journal records.

    Args:
        deployed: The run to replay.
        names: All sites, sorted.
        data: Data directories by site. Other sites get a partition of the task's dataset.
        opened: How many attempts the simulation has opened so far.
        is_measuring: Whether the simulation is still computing federated statistics before the first round.
    """

    def __init__(
        self,
        deployed: Deployed,
        names: Sequence[str],
        data: Mapping[str, Path],
        opened: Callable[[], int],
        is_measuring: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_measuring, self._measured = is_measuring, deployed.state.measured
        self._names, self._data, self._opened = names, data, opened
        self._attempts = deployed.attempts
        self._by_number = {(attempt.opened.round, attempt.opened.attempt): attempt for attempt in deployed.attempts}
        self._seed = deployed.config.run.seed
        self.split = "hash"

    def online(self, now_s: float) -> Sequence[str]:
        """Return the sites that were online when the next attempt was opened."""
        if self._measured and self._is_measuring():
            return self._measured.survivors
        attempt = self._attempts[min(self._opened(), len(self._attempts) - 1)]
        return online(attempt, self._names, self._seed)

    def hours(self, now_s: float) -> Mapping[str, Spans | None]:
        """Return no training windows, because the journal already reflects them."""
        return {}

    def site(self, name: str) -> Site:
        """Return a site with the partition that its deployed node had."""
        place, count = self._names.index(name), len(self._names)
        return Site(name, self._data.get(name), partition_id=place, num_partitions=count, split=self.split)

    def trip(self, name: str, request: Request, *, down_bytes: int, up_bytes: int, now_s: float) -> RequestOutcome:
        """Replay whether the site replied. The order of updates does not matter, and failures come last."""
        attempt = self._by_number.get((request.round, request.attempt))
        is_training = request.phase == "train" or (request.phase == "secagg" and attempt is not None)
        if not is_training or (attempt and name in attempt.answered):
            return RequestOutcome()
        return RequestOutcome(seconds=FAILURE_DELAY_S, failure=attempt.failed.get(name, SILENT) if attempt else SILENT)

    def disguise(self, reply: Reply) -> Reply:
        """Return the reply unchanged."""
        return reply


def online(attempt: Attempt, names: Sequence[str], seed: int) -> Sequence[str]:
    """Return a set of online sites from which the engine samples the attempt's recorded cohort.

    The journal records the number of online sites but only the names of the sampled ones. Any set that leads to the
    same sample is equivalent, because the engine contacts no other site.

    Args:
        attempt: The recorded attempt.
        names: All sites, sorted.
        seed: The run's seed.
    """
    opened = attempt.opened
    if opened.online >= len(names):
        return names
    if attempt.had or len(opened.cohort) >= opened.online:
        return opened.cohort
    draw = seeding.generator(seeding.derive(seed, "cohort", opened.round, opened.attempt))
    chosen = draw.choice(opened.online, len(opened.cohort), replace=False, shuffle=False)
    found: list[str] = []
    others = iter(name for name in names if name not in opened.cohort)
    waiting = next(others, None)
    for place, name in zip(np.sort(chosen), opened.cohort, strict=True):
        while waiting is not None and waiting < name:
            if len(found) < place:
                found.append(waiting)
            waiting = next(others, None)
        found.append(name)
    rest = [waiting, *others] if waiting is not None else []
    return found + rest[: opened.online - len(found)]


def _attempts(records: Sequence[Record]) -> list[Attempt]:
    """Return all round attempts in a journal."""
    found: list[Attempt] = []
    received: dict[int, set[str]] = {}
    answered: dict[tuple[int, int], set[str]] = {}
    failed: dict[tuple[int, int], dict[str, Failure]] = {}
    for record in records:
        event = record.event
        if isinstance(event, events.RoundOpened):
            key = (event.round, event.attempt)
            already_received = frozenset(received.setdefault(event.round, set()))
            answered[key], failed[key] = set(), {}
            found.append(Attempt(event, frozenset(), failed[key], already_received))
        elif isinstance(event, events.UpdateLanded):
            received[event.round].add(event.site)
            answered[event.round, event.attempt].add(event.site)
        elif isinstance(event, events.SumLanded):
            answered[event.round, event.attempt].update(event.survivors)
        elif isinstance(event, events.ReplyFailed) and event.phase in ("train", "secagg"):
            failures = failed.get((event.round, event.attempt), {})  # a masked query has no round
            failures[event.site] = Failure(code=event.code, reason=event.reason, cause=event.cause)
        elif isinstance(event, events.RoundAbandoned) and event.cause in DECLINED:
            # The simulated sites must decline too, because that widens the ranges of the next attempt.
            failures = failed[event.round, event.attempt]
            absent = {site for site, failure in failures.items() if failure.cause not in DECLINED}
            answered[event.round, event.attempt].update(set(found[-1].opened.cohort) - absent)
    return [
        dataclasses.replace(entry, answered=frozenset(answered[entry.opened.round, entry.opened.attempt]))
        for entry in found
    ]
