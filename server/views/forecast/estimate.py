"""Forecasts a run file: selects the history and the sites, simulates the run, and summarises the trials.

Shape suffix: ``_S`` has one entry per site.
"""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
from sqlalchemy.orm import Session

from fl.aggregation import cohort
from fl.errors import ConfigError
from fl.report import costing
from fl.report.formatting import names
from fl.report.prices import NO_PRICES, Prices
from fl.runfile import RunConfig
from fl.runfile.timeouts import Timeouts
from fl.system.text import counted
from server.views.forecast import availability, comparable, history, simulation
from server.views.forecast.availability import Candidate, Floats
from server.views.forecast.backtest import backtest
from server.views.forecast.history import History
from server.views.forecast.result import COVERAGE, Estimate, Forecast, LimitingSite
from server.views.forecast.simulation import Simulation, Trial
from server.views.page import Visible

DEFAULT_MODEL_ERROR = 0.15
"""The error that resampling does not capture, as a logarithm, until ``MIN_OUTCOMES`` forecasts have been tested."""
MIN_OUTCOMES, MAX_OUTCOMES = 8, 40
CHANGED_SETTING_ERROR = math.log(2)
MAX_LIMITING_SITES, MIN_DELAY_SHARE, MIN_MISSED_SHARE = 5, 0.02, 0.1


def forecast(
    session: Session,
    now_s: float,
    config: RunConfig,
    *,
    project: str = "default",
    labels: Mapping[str, str] | None = None,
    start_s: float | None = None,
    rounds_done: int = 0,
    visible: Visible = None,
    prices: Prices = NO_PRICES,
) -> Forecast:
    """Forecast a training run from the rounds that had been committed at ``now_s``.

    Args:
        session: A read transaction.
        now_s: The Unix time of the forecast.
        config: The run file.
        project: The run's project.
        labels: Labels that a site must have to take part.
        start_s: When the run starts; by default ``now_s``.
        rounds_done: Forecast only the rounds after this one.
        visible: Projects whose runs may be used.
        prices: Prices for the cost.

    Raises:
        ConfigError: If its kind of run cannot be forecast.
    """
    if not (kind := config.kind).can_forecast:
        hint = f"fl sim run shows how many {kind.step}s it needs" if kind.step else f"remove [{kind.table}]"
        raise ConfigError(f"the run file describes {kind.noun}, but only training can be forecast", hint=hint)
    blank = Forecast(start_s=now_s if start_s is None else start_s, rounds=config.run.rounds)
    runs = comparable.find(session, config, project, visible, now_s)
    if not runs:
        return dataclasses.replace(blank, reason=_no_history(config))
    enrolled = availability.candidates(session, now_s, config, project, labels or {})
    needed = cohort.min_sites_online(config.round, 0, minimum=simulation.min_updates(config))
    if len(enrolled) < needed:
        reason = f"{counted(len(enrolled), 'site')} can take part, but a round needs {needed}"
        return dataclasses.replace(blank, reason=reason)
    online = [site for site in enrolled if site.is_online]
    sites = online if len(online) >= needed else enrolled
    has_calendar = any(site.has_calendar for site in sites)
    past = history.read(session, config, runs, now_s, has_calendar=has_calendar)
    blank = dataclasses.replace(blank, num_sites=len(sites), based_on=tuple(past.runs))
    if not any(sample.has_update for site in sites for sample in past.samples.get(site.site, ())):
        reason = "none of the available sites has completed this task before" if past.runs else _no_history(config)
        return dataclasses.replace(blank, reason=reason)

    resources_S3 = _mean_resources(sites, past)
    simulated = Simulation(config, sites, past, np.nan_to_num(resources_S3[:, 1]))
    try:
        trials = simulated.run(blank.start_s, rounds_done)
    except simulation.NeverAvailableError:
        reason = f"the owners' training windows and daily budgets never let {counted(needed, 'site')} work on a round"
        return dataclasses.replace(blank, reason=reason)

    changed = comparable.changed_settings(config, runs[0].config)
    extra_error = math.hypot(past.work_uncertainty, CHANGED_SETTING_ERROR * bool(changed))
    low_s, duration_s, high_s = _interval(trials, _tested_error(session, visible, now_s), extra_error)
    untimed = list(_untimed_parts(config, runs, past, sites, trials))
    if len(online) < needed:
        untimed.append(f"{len(online)} of {counted(needed, 'needed site')} online; the wait for more is not included")
    notes = [*untimed, *_assumptions(config, past, sites, simulated, trials)]
    if changed:
        notes.append(f"earlier runs differ in {', '.join(changed)}, whose effect is unknown, so the interval is wider")
    if offline := [site.site for site in enrolled if not site.is_online and sites is online]:
        notes.append(f"assumed to stay offline: {names(offline)}")

    trainings_S = np.mean([trial.trainings_S for trial in trials], axis=0)
    energy_j, gpu_s, cpu_s = (
        None if np.isnan(column_S).all() else float(np.nansum(column_S * trainings_S)) for column_S in resources_S3.T
    )
    up_bytes = round(statistics.fmean(trial.up_bytes for trial in trials))
    down_bytes = round(statistics.fmean(trial.down_bytes for trial in trials))
    energy_S, gpu_S, _ = resources_S3.T
    cost, cost_note = costing.Usage(
        energy_j=energy_j,
        gpu_s=gpu_s,
        cpu_s=cpu_s,
        up_bytes=up_bytes,
        down_bytes=down_bytes,
        lacks_reports=bool(np.isnan(gpu_S).any()),
        lacks_energy=bool(np.isnan(energy_S[gpu_S > 0]).any()),
    ).priced(prices)
    estimate = Estimate(
        duration_s=duration_s,
        low_s=low_s,
        high_s=high_s,
        is_lower_bound=bool(untimed),
        depends_on_calendar=has_calendar,
        up_bytes=up_bytes,
        down_bytes=down_bytes,
        energy_j=energy_j,
        energy_sites=int(np.count_nonzero(~np.isnan(resources_S3[:, 0]))),
        gpu_s=gpu_s,
        cpu_s=cpu_s,
        cost=cost,
        cost_note=cost_note,
        currency=prices.currency,
        limiting_sites=_limiting_sites(sites, past, trials, config.run.rounds - rounds_done),
    )
    return dataclasses.replace(blank, estimate=estimate, notes=tuple(notes))


def _no_history(config: RunConfig) -> str:
    same = "[task], dataset and privacy mode" if config.privacy else "[task] and dataset"
    mode = "" if config.secagg else " without secure aggregation"
    return f"no earlier run with the same {same} has completed a round{mode}; run a few rounds first"


def _mean_resources(sites: Sequence[Candidate], past: History) -> Floats:
    """Return each site's energy, GPU time and CPU time per training; NaN where it was never measured."""
    means = np.full((len(sites), 3), np.nan)
    for index, site in enumerate(sites):
        for column, values in enumerate(zip(*past.resources.get(site.site, ()), strict=True)):
            if known := [value for value in values if value is not None]:
                means[index, column] = sum(known) / len(known)
    return means


def _tested_error(session: Session, visible: Visible, now_s: float) -> float | None:
    """Return the log error that ``COVERAGE`` of recent forecasts stayed within; ``None`` if there are too few."""
    outcomes = backtest(session, visible=visible, limit=MAX_OUTCOMES, before_s=now_s).outcomes
    errors = sorted(abs(math.log1p(it.error)) for it in outcomes if not it.is_lower_bound and it.error > -1)
    return errors[math.ceil(COVERAGE * (len(errors) + 1)) - 1] if len(errors) >= MIN_OUTCOMES else None


def _interval(trials: Sequence[Trial], tested_error: float | None, extra_error: float) -> tuple[float, float, float]:
    """Return the lower end, the median and the upper end of the duration."""
    tail = (1 - COVERAGE) / 2
    low_s, median_s, high_s = np.quantile([max(it.duration_s, 1e-3) for it in trials], [tail, 0.5, 1 - tail]).tolist()

    def widened(spread: float) -> float:
        # The errors of earlier forecasts already include the variation between trials.
        total = math.hypot(spread, DEFAULT_MODEL_ERROR) if tested_error is None else max(spread, tested_error)
        return math.exp(math.hypot(total, extra_error))

    return median_s / widened(math.log(median_s / low_s)), median_s, median_s * widened(math.log(high_s / median_s))


def _untimed_parts(
    config: RunConfig,
    runs: Sequence[comparable.PastRun],
    past: History,
    sites: Sequence[Candidate],
    trials: Sequence[Trial],
) -> Iterator[str]:
    """Yield the reasons why the forecast is only a lower bound."""
    if any(trial.awaits_censored_site for trial in trials):
        censored = [site.site for site in sites if site.site in past.censored_sites]
        yield f"earlier rounds always closed before these sites replied: {names(censored)}"
    if config.secagg and not runs[0].config.secagg:
        yield "no earlier run used secure aggregation, so the time of its protocol is not included"
    used = [run.config for run in runs if run.row.name in past.runs]
    if simulation.evaluation_interval(config) and not any(map(simulation.evaluation_interval, used)):
        yield "no recent run was evaluated at the sites, so evaluation is not included"
    if config.evaluation.centre_every and not any(earlier.evaluation.centre_every for earlier in used):
        yield "no recent run was evaluated at the centre, so that evaluation is not included"


def _assumptions(
    config: RunConfig, past: History, sites: Sequence[Candidate], simulated: Simulation, trials: Sequence[Trial]
) -> Iterator[str]:
    if num_failed := sum(trial.has_failed for trial in trials):
        key = Timeouts.of(config.round).owner_key
        yield f"the run fails in {num_failed} of {len(trials)} trials: it exceeds round.attempts or {key}"
    if new := [site.site for site in sites if site.site not in past.samples]:
        yield f"without history, and assumed to be as fast as the others: {names(new)}"
    if not past.resources:
        unknown = (
            "energy, compute cost and the use of GPU budgets"
            if simulated.budgets.limits_gpu
            else "energy and compute cost"
        )
        cause = "secure aggregation hides each site's time and usage" if config.secagg else "sites reported no usage"
        yield f"{cause}, so {unknown} are unknown"
    if past.work_uncertainty:
        yield "earlier secure runs had another training.epochs, and training's share of a round is unknown"
    if num_borrowed := simulated.windows.num_borrowed:
        yield f"{counted(num_borrowed, 'site')} simulated with the training windows of other sites"


def _limiting_sites(
    sites: Sequence[Candidate], past: History, trials: Sequence[Trial], rounds: int
) -> tuple[LimitingSite, ...]:
    """Return the sites that the run waits for longest, and then those that miss the most rounds."""
    delay_s = np.mean([trial.delay_s for trial in trials], axis=0)
    missed = np.mean([trial.missed_rounds for trial in trials], axis=0)
    is_new_S = np.array([site.site not in past.samples for site in sites])
    for cause in (simulation.SLOW, simulation.DROPOUTS):
        delay_s[cause, is_new_S] = 0.0  # their samples are those of other sites
    delay_S, missed_S = delay_s.sum(axis=0), missed.sum(axis=0)
    is_delaying_S = delay_S >= MIN_DELAY_SHARE * statistics.fmean(trial.duration_s for trial in trials)
    limiting = np.flatnonzero(is_delaying_S | (missed_S >= max(1.0, MIN_MISSED_SHARE * rounds)))
    ranked = sorted(limiting.tolist(), key=lambda index: (-delay_S[index] * is_delaying_S[index], -missed_S[index]))
    return tuple(
        LimitingSite(
            site=sites[index].site,
            cause=simulation.CAUSE_NAMES[int((delay_s if is_delaying_S[index] else missed)[:, index].argmax())],
            delay_s=float(delay_S[index]),
            missed_rounds=float(missed_S[index]),
        )
        for index in ranked[:MAX_LIMITING_SITES]
    )
