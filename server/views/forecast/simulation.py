"""Simulates a run by resampling each site's earlier replies, under the round engine's rules.

A trial takes at most ``MAX_STEPS`` steps of simulated rounds. In a longer run, one step stands for several rounds, and
whatever is left after three times as many steps is extrapolated.

Shape suffixes: ``_S`` has one entry per site, ``_C`` per site of a cohort.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fl.aggregation import cohort
from fl.aggregation.encoding import encoding_of
from fl.aggregation.exchange import TRAINING_WINDOW_WAIT_S
from fl.config import share_or_count
from fl.runfile import RunConfig
from fl.runfile.timeouts import Timeouts
from fl.secagg.parameters import MIN_SITES
from fl.secagg.profiles import PROFILES, THIN
from server.views.forecast.availability import Budgets, Candidate, Floats, Windows
from server.views.forecast.history import History, is_due

Indices = NDArray[np.intp]

CAUSES = SLOW, DROPOUTS, TRAINING_WINDOW, BUDGET = range(4)
CAUSE_NAMES = ("slow", "dropouts", "training_window", "budget")
MAX_STEPS, MIN_TRIALS, MAX_TRIALS = 100, 5, 100
MAX_SITE_STEPS = 4e6
"""Limits the product of trials, steps and sites. The fixed cost of a step counts as ``STEP_COST_SITES`` sites."""
STEP_COST_SITES = 1500


class NeverAvailableError(Exception):
    """Too few sites are ever available at the same time."""


@dataclasses.dataclass(slots=True)
class Trial:
    """The outcome of one simulated run."""

    delay_s: Floats
    """Time spent waiting, by cause and site."""
    missed_rounds: Floats
    """Rounds in which a site was unavailable, by cause and site."""
    trainings_S: Floats
    duration_s: float = 0.0
    up_bytes: float = 0.0
    down_bytes: float = 0.0
    has_failed: bool = False
    """Whether a round ran out of attempts or a wait timed out; the trial continues as if the run were resumed."""
    awaits_censored_site: bool = False


class _Pool:
    """Each site's samples. A site without any draws from those of all sites."""

    def __init__(self, sites: Sequence[Candidate], samples: Mapping[str, Sequence[Any]]) -> None:
        own = [samples.get(site.site, ()) for site in sites]
        self.values = np.array([sample for of_site in own for sample in of_site], dtype=np.float64)
        counts_S = np.array([len(of_site) for of_site in own])
        self._first_S = np.where(counts_S > 0, np.cumsum(counts_S) - counts_S, 0)
        self._counts_S = np.where(counts_S > 0, counts_S, len(self.values))

    def draw(self, rng: np.random.Generator, sites_C: Indices) -> Floats:
        offsets_C = (rng.random(len(sites_C)) * self._counts_S[sites_C]).astype(np.intp)
        return self.values[self._first_S[sites_C] + offsets_C]


def min_updates(config: RunConfig) -> int:
    """Return the smallest number of updates with which a round can close."""
    return MIN_SITES if config.secagg else 1


def evaluation_interval(config: RunConfig) -> int:
    """Return the interval of separate evaluation requests; secure and private rounds include their evaluation."""
    return 0 if config.secagg or config.privacy else config.evaluation.sites_every


class Simulation:
    """The trials of one run.

    Args:
        config: The run.
        sites: The sites that take part; at least one has samples.
        history: The samples.
        gpu_s_S: Each site's GPU time per training.
    """

    def __init__(self, config: RunConfig, sites: Sequence[Candidate], history: History, gpu_s_S: Floats) -> None:
        self.windows, self.budgets = Windows(sites), Budgets(sites)
        self._config, self._history, self._gpu_s_S, self._num_sites = config, history, gpu_s_S, len(sites)
        self._training, self._evaluation = _Pool(sites, history.samples), _Pool(sites, history.evaluation_s)
        self._is_censored_S = np.array([site.site in history.censored_sites for site in sites])
        self._download_bytes = history.model_bytes
        self._update_bytes = history.model_bytes / (2 if encoding_of(config) else 1)
        cohort_size = share_or_count(config.round.cohort, len(sites))
        if encoding_of(config) == THIN and cohort_size >= len(sites):  # a sampled site rarely has the previous model
            self._download_bytes /= 4
            self._update_bytes /= 2 if cohort_size <= PROFILES[THIN].max_sites else 1
        self._round_bytes = self._download_bytes + self._update_bytes
        self._recovery_s = statistics.median(history.secure_recovery_s or [0.0])
        self._steps_left = 0.0
        self._rng = np.random.default_rng(0)  # the same question gets the same answer

    def run(self, start_s: float, rounds_done: int = 0) -> list[Trial]:
        """Simulate the rounds after ``rounds_done``.

        Raises:
            NeverAvailableError: If the run would wait for ever.
        """
        trials: list[Trial] = []
        self._steps_left = MAX_SITE_STEPS / (self._num_sites + STEP_COST_SITES)
        while len(trials) < MAX_TRIALS and (self._steps_left > 0 or len(trials) < MIN_TRIALS):
            trials.append(self._trial(start_s, rounds_done))
        return trials

    def _trial(self, start_s: float, first: int) -> Trial:
        shape, rounds = (len(CAUSES), self._num_sites), self._config.run.rounds
        trial = Trial(np.zeros(shape), np.zeros(shape), np.zeros(self._num_sites))
        startup_s = 0.0 if first else self._pick(self._history.startup_s)
        self.budgets.restart()
        now_s, done, slowest_s = start_s + startup_s, first, list[float]()
        for _ in range(3 * MAX_STEPS):
            if done >= rounds:
                break
            stride = min(rounds - done, math.ceil((rounds - first) / MAX_STEPS)) if slowest_s else 1
            now_s, num_rounds = self._step(trial, now_s, done, stride, slowest_s)
            done, self._steps_left = done + num_rounds, self._steps_left - 1
        scale = (rounds - first) / (done - first) if first < done < rounds else 1.0
        trial.duration_s = startup_s + (now_s - start_s - startup_s) * scale + self._pick(self._history.shutdown_s)
        trial.up_bytes, trial.down_bytes = trial.up_bytes * scale, trial.down_bytes * scale
        for totals in (trial.delay_s, trial.missed_rounds, trial.trainings_S):
            totals *= scale
        return trial

    def _step(self, trial: Trial, now_s: float, done: int, stride: int, slowest_s: list[float]) -> tuple[float, int]:
        """Simulate one round, let it stand for up to ``stride`` rounds, and return the new time and their number."""
        config, model_bytes = self._config, self._download_bytes
        deadline_s = cohort.deadline_after_s(config.round, reversed(slowest_s))
        now_s, opens_S, cause_S, stable_until_s = self._await_sites(trial, now_s, deadline_s)
        is_available_S = opens_S <= now_s + (config.round.open_for_s or 0.0)
        available, unavailable = np.flatnonzero(is_available_S), np.flatnonzero(~is_available_S)
        round_ = self._collect(trial, available, opens_S - now_s, cause_S, deadline_s)
        slowest_s.append(round_.slowest_s)

        evaluators = np.flatnonzero(opens_S <= now_s + round_.seconds)
        evaluation_s, interval = 0.0, evaluation_interval(config)
        if interval and len(self._evaluation.values) and len(evaluators):
            evaluators = self._draw(evaluators, share_or_count(config.evaluation.cohort, len(evaluators)))
            evaluation_s = min(self._work_limit_s, float(self._evaluation.draw(self._rng, evaluators).max()))

        count, gpu_s_C = float(stride), self._gpu_s_S[round_.asked]
        if stride > 1:
            period_s = round_.seconds + evaluation_s / (interval or 1) + self._gaps_s(done, 1)
            count = min(count, (stable_until_s - now_s) / max(period_s, 1e-9))
            if self.budgets.has_any:
                count = min(count, self.budgets.rounds_left(round_.asked, self._round_bytes, gpu_s_C))
        num_rounds = max(1, int(count))
        num_evaluations = self._num_due(interval, done, num_rounds)
        # A site that evaluates a model and then trains it downloads it once.
        only_evaluating = self._without(evaluators, round_.asked) if num_evaluations else evaluators
        if self.budgets.has_any:
            self.budgets.charge(round_.asked, self._round_bytes * num_rounds, gpu_s_C * num_rounds)
            self.budgets.charge(only_evaluating, model_bytes * num_evaluations, 0.0)
        trial.down_bytes += model_bytes * (len(round_.asked) * num_rounds + len(only_evaluating) * num_evaluations)
        trial.up_bytes += self._update_bytes * len(round_.trained) * num_rounds
        trial.trainings_S[round_.trained] += num_rounds
        trial.missed_rounds[cause_S[unavailable], unavailable] += num_rounds
        for cause, sites, seconds in round_.delays:
            trial.delay_s[cause, sites] += seconds * num_rounds
        elapsed_s = round_.seconds * num_rounds + evaluation_s * num_evaluations + self._gaps_s(done, num_rounds)
        return now_s + elapsed_s, num_rounds

    def _await_sites(self, trial: Trial, now_s: float, deadline_s: float) -> tuple[float, Floats, Indices, float]:
        """Wait until a round can open.

        Returns:
            The time; when each site is next available; the cause of each site's wait; and when a window next changes.
        """
        settings, since_s = self._config.round, now_s
        least_s, ahead_s = deadline_s if self._config.secagg else 0.0, settings.open_for_s or 0.0
        needed = cohort.min_sites_online(settings, 0, minimum=min_updates(self._config))
        while True:
            opens_S, stable_until_s = self.windows.opens(now_s, least_s)
            cause_S = np.full(self._num_sites, TRAINING_WINDOW)
            if self.budgets.has_any:
                budget_S = self.budgets.opens(now_s, self._round_bytes)
                cause_S[budget_S > opens_S] = BUDGET
                opens_S = np.maximum(opens_S, budget_S)
            if np.count_nonzero(opens_S <= now_s + ahead_s) >= needed:
                limit_s = Timeouts.of(settings).owner_s
                trial.has_failed |= now_s - since_s > limit_s
                return now_s, opens_S, cause_S, stable_until_s
            enough_s = float(np.partition(opens_S, needed - 1)[needed - 1])
            if enough_s - ahead_s - since_s > TRAINING_WINDOW_WAIT_S:
                raise NeverAvailableError
            awaited = np.flatnonzero((opens_S > now_s + ahead_s) & (opens_S <= enough_s))
            trial.delay_s[cause_S[awaited], awaited] += (enough_s - ahead_s - now_s) / len(awaited)
            now_s = enough_s - ahead_s + 1e-3

    def _collect(self, trial: Trial, available: Indices, wait_S: Floats, cause_S: Indices, deadline_s: float) -> _Round:
        """Simulate the attempts of one round."""
        settings, history = self._config.round, self._history
        size, wanted, quorum = cohort.sizes(settings, len(available), min_updates(self._config))
        round_, landed = _Round(), available[:0]
        for _ in range(settings.attempts):
            sites_C = self._draw(self._without(available, landed) if len(landed) else available, size - len(landed))
            samples = self._training.draw(self._rng, sites_C)
            reply_s_C, has_update_C = samples[:, 0], samples[:, 1] > 0
            if history.secure_round_s or history.secure_recovery_s:
                reply_s_C = reply_s_C + self._pick(history.secure_round_s)
            wait_C = np.maximum(0.0, wait_S[sites_C] - round_.seconds)
            arrival_C = wait_C + reply_s_C
            updates_s = np.sort(arrival_C[has_update_C])
            end_s = min(float(arrival_C.max()), float(wait_C.max()) + deadline_s)
            working_s = float(arrival_C[np.isfinite(arrival_C)].max(initial=0.0))
            end_s = max(end_s, min(working_s, float(wait_C.max()) + self._work_limit_s))
            if not self._config.secagg and len(updates_s) >= wanted - len(landed):
                end_s = min(end_s, updates_s[wanted - len(landed) - 1])
            if settings.linger_s is not None and len(updates_s) >= quorum - len(landed):
                end_s = min(end_s, updates_s[quorum - len(landed) - 1] + settings.linger_s)
            in_time_C = has_update_C & (arrival_C <= end_s)
            round_.add_attempt(sites_C, arrival_C, wait_C, cause_S, end_s, can_time_sites=not history.secure_round_s)
            round_.trained = _union(round_.trained, sites_C[has_update_C])
            round_.slowest_s = max(round_.slowest_s, float(reply_s_C[in_time_C].max(initial=0.0)))
            round_.seconds += self._recovery_s if arrival_C.max() > end_s else 0.0
            trial.awaits_censored_site |= bool(self._is_censored_S[sites_C[in_time_C]].any())
            if len(landed) + np.count_nonzero(in_time_C) >= quorum:
                return round_
            if not self._config.secagg:  # a secure attempt starts from nothing
                landed = np.concatenate([landed, sites_C[in_time_C]])
        trial.has_failed = True
        return round_

    @property
    def _work_limit_s(self) -> float:
        """The time after which a site is cut off although it is working."""
        settings = self._config.round
        return settings.deadline_max_s if settings.deadline_s == "auto" else settings.deadline_s

    def _gaps_s(self, done: int, num_rounds: int) -> float:
        """Return the centre's own time in some rounds. That of the last round is part of the shutdown."""
        num_rounds -= done + num_rounds == self._config.run.rounds
        evaluated = self._num_due(self._config.evaluation.centre_every, done, num_rounds)
        plain_s, evaluated_s = self._history.gaps_s[False], self._history.gaps_s[True]
        pools = ((plain_s or evaluated_s, num_rounds - evaluated), (evaluated_s or plain_s, evaluated))
        return sum(count * self._mean_of(pool, min(count, 10)) for pool, count in pools if count)

    def _num_due(self, every: int, done: int, num_rounds: int) -> int:
        """Return the number of evaluations in the ``num_rounds`` rounds after ``done``."""
        if not every or not num_rounds:
            return 0
        last = done + num_rounds
        return (last - 1) // every - done // every + is_due(every, last, self._config.run.rounds)

    def _without(self, sites: Indices, excluded: Indices) -> Indices:
        is_kept_S = np.ones(self._num_sites, bool)
        is_kept_S[excluded] = False
        return sites[is_kept_S[sites]]

    def _draw(self, sites: Indices, count: int) -> Indices:
        return sites if count >= len(sites) else self._rng.choice(sites, count, replace=False, shuffle=False)

    def _mean_of(self, values: Sequence[float], count: int) -> float:
        shares = self._rng.random(count).tolist()
        return sum(values[int(share * len(values))] for share in shares) / count if values else 0.0

    def _pick(self, values: Sequence[float]) -> float:
        return values[int(self._rng.random() * len(values))] if values else 0.0


def _union(first: Indices, second: Indices) -> Indices:
    return np.union1d(first, second) if len(first) else second


class _Round:
    """One simulated round."""

    def __init__(self) -> None:
        self.seconds = self.slowest_s = 0.0
        self.asked: Indices = np.zeros(0, np.intp)
        self.trained: Indices = self.asked
        self.delays: list[tuple[Indices | int, Indices, Floats]] = []
        """Causes, sites, and the time by which each site extended the round."""

    def add_attempt(
        self,
        sites_C: Indices,
        arrival_C: Floats,
        wait_C: Floats,
        cause_S: Indices,
        end_s: float,
        *,
        can_time_sites: bool,
    ) -> None:
        """Add an attempt, and attribute its time beyond the median reply to the sites that it was waiting for."""
        self.seconds += end_s
        self.asked = _union(self.asked, sites_C)
        is_last_C = arrival_C == end_s
        is_awaited_C = is_last_C if is_last_C.any() else arrival_C > end_s
        sites, wait = sites_C[is_awaited_C], np.minimum(wait_C[is_awaited_C], end_s)
        replies_s = (arrival_C - wait_C)[arrival_C <= end_s]
        usual_s = float(np.sort(replies_s)[(len(replies_s) - 1) // 2]) if len(replies_s) else 0.0
        is_silent = np.isinf(arrival_C[is_awaited_C])
        excess = np.maximum(0.0, end_s - wait - usual_s) * (is_silent | can_time_sites)
        self.delays.append((np.where(is_silent, DROPOUTS, SLOW), sites, excess / len(sites)))
        if wait.any():
            self.delays.append((cause_S[sites], sites, wait / len(sites)))
