"""Turn a report's ``Facts`` into the tiles, charts and tables that the report page and the dashboard show.

Anything that grows with rounds × sites is truncated here, and ``page.truncation_notes`` says so on the page. The CSV
and JSON exports are complete.
"""

from __future__ import annotations

import dataclasses
import json
import re
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from typing import Any, Literal, get_args, get_type_hints

from fl.aggregation.private import describe_guarantee
from fl.config import field_docs
from fl.console import Table
from fl.journal.event_log import APP_TABLE
from fl.metrics import loss_name, main_metric
from fl.protocol import time_parts
from fl.report import formatting
from fl.report.breakdown import LETTERS as LETTERS
from fl.report.breakdown import NOT_SELECTED, SiteRow
from fl.report.facts import SEVERITY, Facts, Outcome, Place, Round, SiteSummary
from fl.report.prices import Prices
from fl.report.render import charts
from fl.report.render.charts import Band, Chart, Series
from fl.runfile import RunConfig

MAX_METRICS = 9
"""Maximum number of metric charts."""

MAX_COLUMNS = 500
"""Maximum number of cells in a site's strip. With more rounds, a cell shows the worst outcome of several."""

MAX_ROUNDS = 1000
"""Maximum number of rows in the table of rounds."""

MAX_SITES = 500
"""Maximum number of rows in the table of sites."""

OUTCOMES: dict[Outcome, str] = {
    "answered": "answered: included in the model",
    "spare": "not waited for: enough other sites had replied, or the site was outside its training window",
    "late": "replied after the round was closed",
    "silent": "no reply by the deadline",
    "failed": "failed",
    "dropped": "corrupted on disk and requested again",
    "waiting": "in progress",
}
"""The legend text of each outcome."""

TOOLTIPS = {letter: (outcome, OUTCOMES[outcome]) for outcome, letter in LETTERS.items()}
"""The outcome and legend text of each letter, for ``page.js``."""

STRIP_BOX: dict[Outcome, tuple[int, int]] = {
    "answered": (0, 10),
    "failed": (0, 10),
    "dropped": (2, 8),
    "late": (4, 6),
    "silent": (7, 3),
}
"""Top and height of a cell, out of ten, so that outcomes can be distinguished without colour."""


@dataclasses.dataclass(frozen=True, slots=True)
class Tile:
    """A headline figure, with a label above and an optional caption below."""

    label: str
    value: str
    caption: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Strip:
    """A site's rounds as a row of cells: an SVG path per outcome, and one letter per cell for ``page.js``."""

    paths: tuple[tuple[str, str], ...]
    letters: str


@dataclasses.dataclass(frozen=True, slots=True)
class ConfigRow:
    """A key of the run file; ``is_default`` is ``None`` where defaults belong to the task or strategy."""

    key: str
    value: str
    doc: str
    is_default: bool | None


def tiles(facts: Facts) -> list[Tile]:
    """Return the headline figures at the top of the page."""
    run = facts.run
    durations_s = [entry.ended_s - entry.opened_s for entry in facts.rounds if entry.folded_s is not None]
    planned = f" of {formatting.count(run.rounds_planned)}" if run.rounds_planned or not run.app else ""
    found = [
        Tile(
            "rounds",
            formatting.count(run.rounds_committed) + planned,
            f"median {formatting.seconds(statistics.median(durations_s))} per round" if durations_s else "",
        ),
        *headlines(facts),
        *_best(facts),
        *_privacy(facts),
    ]
    asked = sum(entry.cohort for entry in facts.rounds)
    survivors = sum(entry.survivors for entry in facts.rounds)
    share = f"{100 * survivors / asked:.0f} % of requests answered" if asked else ""
    found.append(Tile("sites", formatting.count(len(facts.sites)), share))
    if never := facts.summary.never_trained:
        found.append(Tile("never trained", formatting.plural(len(never), "site"), formatting.names(never)))
    examples = [entry.num_examples for entry in facts.rounds if entry.num_examples is not None]
    if examples:
        found.append(Tile("examples", formatting.count(examples[-1]), "in the latest round"))
    pauses = len(run.sessions) - 1
    found.append(
        Tile(
            "time",
            formatting.seconds(run.active_s),
            f"excluding {formatting.plural(pauses, 'pause')}" if pauses > 0 else "",
        )
    )
    sent = sum(entry.sent_bytes for entry in facts.rounds)
    received = sum(entry.received_bytes for entry in facts.rounds)
    found.append(
        Tile(
            "model data sent",
            formatting.size(sent),
            f"without the app and protocol overhead; received {formatting.size(received)}"
            + ("" if run.app else f", model size {formatting.size(run.model_bytes)}"),
        )
    )
    cores = [site.cpu_s for site in facts.sites if site.cpu_s is not None]
    if cores:
        found.append(
            Tile("training CPU time", formatting.seconds(sum(cores)), f"at {formatting.plural(len(cores), 'site')}")
        )
    energy = [site.energy_j for site in facts.sites if site.energy_j is not None]
    if energy:
        found.append(Tile("GPU energy", formatting.energy(sum(energy)), f"at {formatting.plural(len(energy), 'site')}"))
    if facts.cost is not None:
        caption = "; ".join(filter(None, [_prices(facts.prices), facts.cost_note]))
        found.append(Tile("cost", f"{facts.cost:.2f} {facts.prices.currency}", caption))
    elif facts.cost_note:
        found.append(Tile("cost", "unknown", facts.cost_note))
    return found


def _best(facts: Facts) -> list[Tile]:
    best = facts.summary.best
    if best is None:
        return []
    return [Tile("best round", str(best.round), f"{best}; {'model kept' if best.kept else 'model not kept'}")]


def _privacy(facts: Facts) -> list[Tile]:
    if facts.run.app:  # a metric named epsilon may come from a site
        return [] if facts.run.epsilon is None else [Tile("privacy", f"ε = {facts.run.epsilon:.2f}", "so far")]
    epsilon = max((entry.metric("training", "epsilon") or 0.0 for entry in facts.rounds), default=0.0)
    epsilon = max(epsilon, facts.run.epsilon or 0.0)  # includes the attempts after the last committed round
    if not (budget := describe_guarantee(facts.config)):
        return []
    if not (model := facts.summary.guarantee):
        return [Tile("privacy", f"ε = {epsilon:.2f}", f"of {budget}")]
    value = "no ε" if model.epsilon is None else f"ε = {model.epsilon:.2f}"
    return [
        Tile("model's privacy", value, model.obstacle or f"for each {model.protects}, including its ancestors"),
        Tile("spent by this run", f"ε = {epsilon:.2f}", f"of {budget}"),
    ]


def _prices(prices: Prices) -> str:
    named = {"kWh": prices.kwh, "GPU-hour": prices.gpu_hour, "core-hour": prices.cpu_hour, "GiB": prices.gib}
    return ", ".join(f"{value:g} per {name}" for name, value in named.items() if value)


def headlines(facts: Facts) -> list[Tile]:
    """Return the latest accuracy and loss, preferring the centre's evaluation, then the sites', then training."""
    found = []
    kinds: tuple[Literal["loss", "accuracy"], ...] = ("accuracy", "loss")
    for kind in kinds:
        for place in reversed(formatting.PLACES):
            name = headline_metric(facts, kind, place)
            values = [(entry.number, v) for entry in facts.rounds if (v := entry.metric(place, name)) is not None]
            if values:
                number, value = values[-1]
                at = {"centre": "at the centre", "sites": "at the sites", "training": "while training"}[place]
                label = formatting.labelled(name, is_training=place == "training")
                found.append(Tile(label, formatting.metric(name, value), f"{at}, after round {number}"))
                break
    return found


def headline_metric(facts: Facts, kind: Literal["loss", "accuracy"], place: Place) -> str:
    """Return the name of the loss or accuracy from one source; a Flower app chooses its own names."""
    measured = (entry.measured[place] for entry in facts.rounds if place in entry.measured)
    names = {name for values in measured for name in values.metrics}
    if facts.run.app:
        return main_metric(kind, names) or kind
    return loss_name(names) if kind == "loss" else kind


def metric_names(rounds: Sequence[Round]) -> list[str]:
    """Return the names of all reported metrics: loss, accuracy, then the rest alphabetically."""
    return sorted_metrics(name for entry in rounds for measured in entry.measured.values() for name in measured.metrics)


def sorted_metrics(names: Iterable[str]) -> list[str]:
    """Return distinct metric names in display order."""
    return sorted(set(names), key=lambda name: (name != "loss", name != "accuracy", name))


def curves(facts: Facts) -> list[Chart]:
    """Return one chart per metric, with one line per source."""
    return [
        metric_chart(
            name,
            [entry.number for entry in facts.rounds],
            {place: [entry.metric(place, name) for entry in facts.rounds] for place in formatting.PLACES},
            {place: [_ends(entry, place, name) for entry in facts.rounds] for place in formatting.PLACES},
            facts.summary.format_metric,
            is_private=bool(facts.config.get("privacy")),
            is_app=bool(facts.run.app),
        )
        for name in metric_names(facts.rounds)[:MAX_METRICS]
    ]


def metric_chart(
    name: str,
    numbers: Sequence[int],
    values: Mapping[Place, Sequence[float | None]],
    ranges: Mapping[Place, Sequence[tuple[float | None, float | None]]],
    format_metric: Callable[[str, float | None], str],
    *,
    is_private: bool,
    is_app: bool,
) -> Chart:
    """Lay out the chart of one metric, for the report and the dashboard.

    Args:
        name: The metric.
        numbers: The rounds.
        values: By source, the metric in each round.
        ranges: By source, the lowest and the highest value of a site in each round; drawn as a band.
        format_metric: Formats a value of a metric.
        is_private: Whether the values are noisy, so that a moving average is added.
        is_app: Whether a Flower app reported them, whose units are unknown.
    """
    series = []
    for place, title in formatting.PLACES.items():
        if any(value is not None for value in values.get(place, ())):
            ends = ranges.get(place, ())
            band = Band([low for low, _ in ends], [high for _, high in ends])
            series.append(Series(place, title, values[place], [band] if band.lowest != band.highest else []))
    series += moving_average(series) if is_private else []
    unit = " (per cent of examples)" if formatting.is_share(name) and not is_app else ""
    return charts.lines(name + unit, numbers, series, partial(format_metric, name))


def moving_average(series: Sequence[Series]) -> list[Series]:
    """Return the five-round trailing moving average of the ``sites`` series, if there is one.

    The per-round values of a differentially private run are too noisy to read.
    """
    return [Series("folding", "mean of five rounds", _means(curve.values)) for curve in series if curve.key == "sites"]


def _means(values: Sequence[float | None]) -> list[float | None]:
    windows = (
        [value for value in values[max(0, end - 4) : end + 1] if value is not None] for end in range(len(values))
    )
    return [statistics.fmean(window) if len(window) == 5 else None for window in windows]


def round_charts(facts: Facts) -> list[Chart]:
    """Return the charts of participation, time and traffic per round."""
    rounds = facts.rounds
    if not rounds:
        return []
    numbers = [entry.number for entry in rounds]
    participation = [
        Series("answered", "answered", [entry.survivors for entry in rounds]),
        *(Series(key, key, [getattr(entry, key) for entry in rounds]) for key in ("spare", "late", "silent", "failed")),
        Series("waiting", "in progress", [entry.waiting for entry in rounds]),
    ]
    durations = [
        Series(part, label, [entry.parts_s.get(part) for entry in rounds])
        for part, label in time_parts.LABELS.items()
        if part == "aggregation" or any(part in entry.parts_s for entry in rounds)  # a chart needs one series
    ]
    traffic = [
        Series("sent", "sent to sites", [entry.sent_bytes for entry in rounds]),
        Series("received", "received from sites", [entry.received_bytes for entry in rounds]),
    ]
    sizes = [1024.0**power for power in range(5)]
    return [
        charts.bars("sites selected", numbers, participation, formatting.count, whole=True),
        charts.bars("time", numbers, durations, formatting.seconds, units=(0.001, 1.0, 60.0, 3600.0)),
        charts.bars("traffic", numbers, traffic, formatting.size, units=sizes),
    ]


def outcomes_seen(facts: Facts) -> dict[Outcome, str]:
    """Return the legend of the strips: the outcomes that occurred, with their descriptions."""
    seen = {outcome for site in facts.sites for outcome in site.outcomes.values()}
    return {outcome: text for outcome, text in OUTCOMES.items() if outcome in seen}


def strip(site: SiteSummary, rounds: Sequence[Round]) -> Strip:
    """Build the strip that shows a site's outcome in each round."""
    outcomes = (site.outcomes.get(entry.number) for entry in rounds)
    return strip_of("".join(LETTERS[outcome] if outcome else NOT_SELECTED for outcome in outcomes))


def strip_of(letters: str) -> Strip:
    """Build a strip from one of ``LETTERS`` for each round."""
    if (width := rounds_per_cell(len(letters))) > 1:
        letters = "".join(_most_severe(letters[start : start + width]) for start in range(0, len(letters), width))
    gap = 0.08 if len(letters) <= 60 else 0.0
    paths = []
    for outcome, letter in LETTERS.items():
        top, height = STRIP_BOX.get(outcome, (3, 4))
        spans = (match.span() for match in re.finditer(letter if gap else f"{letter}+", letters))
        if path := "".join(f"M{start + gap:g} {top}H{stop - gap:g}v{height}H{start + gap:g}z" for start, stop in spans):
            paths.append((outcome, path))
    return Strip(tuple(paths), letters)


def rounds_per_cell(num_rounds: int) -> int:
    """Return how many rounds share a cell of a strip."""
    return -(-num_rounds // MAX_COLUMNS)


def round_table(facts: Facts) -> Table:
    """Build the table of the latest rounds."""
    measured: list[tuple[Place, str]] = [
        (place, name)
        for name in metric_names(facts.rounds)[:MAX_METRICS]
        for place in formatting.PLACES
        if any(entry.metric(place, name) is not None for entry in facts.rounds)
    ]
    shorter = {"training": "training", "sites": "at sites", "centre": "at centre"}
    columns = (
        *("round", "state", "answered", "missing", "quorum"),
        *(f"{name}, {shorter[place]}" for place, name in measured),
        *(
            "examples",
            "waiting for updates",
            "aggregation",
            "evaluation",
            "sent",
            "received",
            "attempts",
            "close reason",
        ),
    )
    rows = tuple(
        (
            str(entry.number),
            entry.state,
            f"{formatting.count(entry.survivors)} of {formatting.count(entry.cohort)}",
            _missing(entry),
            formatting.NOTHING if facts.run.app else str(entry.attempts[-1].quorum),
            *(facts.summary.format_metric(name, entry.metric(place, name)) for place, name in measured),
            formatting.count(entry.num_examples),
            formatting.seconds(entry.training_s),
            formatting.seconds(entry.folding_s),
            formatting.seconds(entry.evaluation_s),
            formatting.size(entry.sent_bytes),
            formatting.size(entry.received_bytes),
            str(len(entry.attempts)),
            entry.attempts[-1].because or formatting.NOTHING,
        )
        for entry in reversed(facts.rounds[-MAX_ROUNDS:])
    )
    return Table(columns, rows)


def sites_shown(facts: Facts) -> tuple[SiteSummary, ...]:
    """Return the sites for the table: all of them, or those with the most problems if there are too many."""
    if len(facts.sites) <= MAX_SITES:
        return facts.sites
    worst = sorted(facts.sites, key=lambda site: (site.answered - site.asked, -site.failed_evaluations, site.name))
    return tuple(sorted(worst[:MAX_SITES], key=lambda site: site.name))


def site_metrics(sites: Sequence[SiteSummary | SiteRow]) -> list[tuple[Place, str]]:
    """Choose two metric columns per source for the table of sites, preferring accuracy and loss."""
    found: list[tuple[Place, str]] = []
    places: tuple[Place, ...] = ("sites", "training")
    for place in places:
        names = {name for site in sites for name in site.metrics.get(place, {})}
        found += [(place, name) for name in sorted(names, key=lambda n: (n != "accuracy", n != "loss", n))[:2]]
    return found


def config_tables(facts: Facts, schema: type = RunConfig) -> list[tuple[str, str, list[ConfigRow]]]:
    """Return the name, description and rows of each table of the run file, or of another schema."""
    known, about = get_type_hints(schema), field_docs(schema)
    found = []
    for name in sorted(facts.config, key=lambda name: [*known].index(name) if name in known else len(known)):
        table = facts.config[name]
        cls = next(filter(dataclasses.is_dataclass, (known.get(name), *get_args(known.get(name)))), None)
        docs: dict[str, str] = {}
        defaults: dict[str, Any] = {}
        if isinstance(cls, type):
            docs = field_docs(cls)
            defaults = {field.name: field.default for field in dataclasses.fields(cls)}
        rows = [
            ConfigRow(key, _toml(value), docs.get(key, ""), value == defaults[key] if key in defaults else None)
            for key, value in (table if isinstance(table, dict) else {name: table}).items()
        ]
        found.append((name, about.get(name, ""), rows))
    return found


def app_config_tables(facts: Facts) -> list[tuple[str, str, list[ConfigRow]]]:
    """Return the run config and the settings of a Flower app's run, in the form of ``config_tables``."""
    settings = dict(facts.config[APP_TABLE])
    tables = {"run config": settings.pop("run_config"), "app": settings}
    tables |= {name: table for name, table in facts.config.items() if name not in ("run", APP_TABLE)}
    return config_tables(dataclasses.replace(facts, config=tables))


@lru_cache(maxsize=4096)
def _most_severe(letters: str) -> str:
    outcomes = [outcome for outcome, letter in LETTERS.items() if letter in letters]
    return LETTERS[max(outcomes, key=SEVERITY.__getitem__)] if outcomes else NOT_SELECTED


def _toml(value: Any) -> str:
    return "not set" if value is None else json.dumps(value, ensure_ascii=False)


def _ends(entry: Round, place: Place, name: str) -> tuple[float | None, float | None]:
    measured = entry.measured.get(place)
    return (measured.lowest.get(name), measured.highest.get(name)) if measured else (None, None)


def _missing(entry: Round) -> str:
    counts = [f"{getattr(entry, key)} {key}" for key in ("failed", "silent", "late", "spare") if getattr(entry, key)]
    return ", ".join(counts) or formatting.NOTHING
