"""Cohort selection, quorums, deadlines and work per site: pure functions that the round engine calls."""

from __future__ import annotations

import dataclasses
import itertools
import math
import statistics
from collections.abc import Iterable, Sequence

import numpy as np

from fl import seeding
from fl.aggregation.waiting import site_times, time_limits
from fl.config import share_or_count
from fl.journal.state import RoundState
from fl.protocol.operations import MAX_EFFORT, MIN_EFFORT
from fl.runfile import RoundConfig
from fl.tasks.interface.training import TrainingConfig

HISTORY_ROUNDS = 5
"""How many earlier rounds are used to estimate deadlines and site speeds."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """One attempt at a round.

    Attributes:
        cohort: The selected sites, sorted.
        wanted: The round closes as soon as this many sites have replied.
        quorum: The attempt is abandoned if fewer have replied by the deadline.
    """

    cohort: tuple[str, ...]
    wanted: int
    quorum: int


def min_sites_online(config: RoundConfig, online: int, *, minimum: int = 1) -> int:
    """Return how many sites must be online to open a round: ``min_online``, and enough for the quorum."""
    return max(minimum, config.min_sites(online))


def plan(config: RoundConfig, online: Sequence[str], landed: Iterable[str], *, seed: int, minimum: int = 1) -> Plan:
    """Choose the cohort of an attempt.

    Args:
        config: The ``[round]`` table.
        online: The available sites, sorted. The sequence may be huge; only the selected items are read.
        landed: Sites whose update was received in an earlier attempt; they count, and stay in the cohort.
        seed: The attempt's seed; the same seed and sites give the same cohort.
        minimum: The minimum number of updates that the strategy needs.
    """
    landed = set(landed)
    candidates = sorted(landed | set(online)) if landed else online
    cohort_size, target_size, quorum = sizes(config, len(candidates), minimum)
    others = [site for site in candidates if site not in landed] if landed else candidates
    cohort = tuple(sorted(landed.union(draw(others, max(0, cohort_size - len(landed)), seed=seed))))
    return Plan(cohort=cohort, wanted=target_size, quorum=quorum)


def sizes(config: RoundConfig, num_candidates: int, minimum: int = 1) -> tuple[int, int, int]:
    """Return the number of sites to select, the target number of updates, and the quorum."""
    target_size = min(num_candidates, max(minimum, share_or_count(config.cohort, num_candidates)))
    cohort_size = min(num_candidates, math.ceil(target_size * (1 + config.over_selection) - 1e-9))
    return cohort_size, target_size, max(minimum, share_or_count(config.quorum, target_size))


def draw(sites: Sequence[str], number: int, *, seed: int) -> tuple[str, ...]:
    """Sample ``number`` sites without replacement, keeping their order; all of them if there are not more.

    Time and memory depend on ``number``, not on the total number of sites.
    """
    if number >= len(sites):
        return tuple(sites)
    chosen = seeding.generator(seed).choice(len(sites), number, replace=False, shuffle=False)
    return tuple(sites[int(i)] for i in np.sort(chosen))


def deadline_s(config: RoundConfig, earlier: Iterable[RoundState]) -> float:
    """Return the deadline of an attempt, given the earlier rounds, newest first.

    It is either configured, or a multiple of the median over recent rounds of the slowest survivor's time. The result
    is recorded when the round opens, so a resumed round keeps it. ``reply_window`` extends it for working sites.
    """
    slowest_per_round = (_slowest_s(entry, entry.closed.survivors) for entry in earlier if entry.closed)
    return deadline_after_s(config, (waited_s for waited_s in slowest_per_round if waited_s is not None))


def deadline_after_s(config: RoundConfig, slowest_s: Iterable[float]) -> float:
    """Return the deadline of an attempt, given the slowest survivor's time in each earlier round, newest first."""
    if config.deadline_s != "auto":
        return float(config.deadline_s)
    slowest = list(itertools.islice(slowest_s, HISTORY_ROUNDS))
    longest_s = time_limits.longest_automatic_s(config)
    if not slowest:
        return longest_s
    expected = config.deadline_factor * statistics.median(slowest)
    return min(longest_s, max(config.deadline_min_s, math.ceil(expected)))


def equal_work(
    training: TrainingConfig, earlier: Iterable[RoundState], sites: Iterable[str]
) -> dict[str, tuple[int, int]]:
    """Return each site's epochs and batches per epoch, such that all sites take the same time.

    That time is what the median site needs for ``training.epochs``. A site's speed, including transfer time, is
    estimated from its latest update in the recent rounds; a site without one is omitted.

    Args:
        training: The default hyperparameters.
        earlier: Earlier rounds, the newest first.
        sites: The cohort.
    """
    speeds: dict[str, tuple[int, float]] = {}
    for entry in itertools.islice(earlier, HISTORY_ROUNDS):
        for site, landed in entry.landed.items():
            own_s = site_times.own_time_s(landed) or 0.0
            if site in speeds or own_s <= 0:
                continue
            epoch_batches = math.ceil(landed.num_examples / training.batch_size)
            epoch_batches = min(epoch_batches, training.max_batches or epoch_batches)
            epochs, batches = entry.opened[landed.attempt - 1].work.get(site, (training.epochs, epoch_batches))
            speeds[site] = epoch_batches, own_s / (epochs * batches)
    known = {site: speeds[site] for site in sites if site in speeds}
    if not known:
        return {}
    time_s = statistics.median(training.epochs * epoch_batches * batch_s for epoch_batches, batch_s in known.values())
    work = {}
    for site, (epoch_batches, batch_s) in known.items():
        batches = max(1, round(time_s / batch_s))
        epochs = min(int(MAX_EFFORT) * training.epochs, max(1, round(batches / epoch_batches)))
        work[site] = epochs, min(batches, epoch_batches)
    return work


def equal_effort(earlier: Iterable[RoundState], sites: Iterable[str]) -> dict[str, float]:
    """Return each site's multiple of ``training.epochs``, such that all sites take the same time in a secure round.

    The server only knows how long each site's last masked update took to arrive, including any other delays.

    Args:
        earlier: Earlier rounds, the newest first.
        sites: The cohort.
    """
    speeds: dict[str, float] = {}
    for entry in itertools.islice(earlier, HISTORY_ROUNDS):
        for stage_event in entry.stages:
            for site, waited_s in stage_event.each_s.items():
                if waited_s > 0:
                    speeds.setdefault(site, waited_s / entry.opened[-1].effort.get(site, 1.0))
    known = {site: speeds[site] for site in sites if site in speeds}
    if not known:
        return {}
    time_s = statistics.median(known.values())
    return {
        site: round(min(MAX_EFFORT, max(MIN_EFFORT, time_s / full_effort_s)), 3)
        for site, full_effort_s in known.items()
    }


def _slowest_s(entry: RoundState, survivors: Sequence[str]) -> float | None:
    """Return how long the slowest survivor took; with secure aggregation, until the last masked update arrived.

    Times beyond the deadline are ignored, so that one slow site does not delay the detection of silent ones.
    """
    if entry.sum:
        masked = next((stage_event for stage_event in entry.stages if stage_event.stage == "mask"), None)
        if masked is None:
            return None
        has_stored_updates = masked.attempt > 1 and len(masked.each_s) < len(masked.sites)
        return None if has_stored_updates else max(masked.each_s.values(), default=masked.waited_s)
    if not survivors or not set(survivors) <= entry.landed.keys():
        return None
    waited_s = [own_s for site in survivors if (own_s := site_times.own_time_s(entry.landed[site])) is not None]
    return max((latency_s for latency_s in waited_s if latency_s <= entry.opened[-1].deadline_s), default=None)
