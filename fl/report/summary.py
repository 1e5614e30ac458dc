"""Summarise a run beyond its metrics: best round, sites that never trained, undefined metrics and data warnings.

One ``RunSummary`` feeds the command line, the report and the dashboard, simulated or deployed. The centre stores it
with the run, so that showing a run never reads its journal.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl import console
from fl.config.run_kinds import kind_of
from fl.errors import RunError
from fl.metrics import requested_name
from fl.metrics.diagnostic import Tables
from fl.metrics.estimates import Evidence
from fl.metrics.pooled import WITHHELD_CAUSES
from fl.privacy.guarantee import Guarantee
from fl.report import formatting, state_resets
from fl.report.best_round import BestRound
from fl.report.caveats import caveats
from fl.report.concern import Concern
from fl.report.final_steps import FinalSteps, final_steps
from fl.report.personalisation import Personalisation, personalisation
from fl.report.round_time import RoundTime, round_time

if TYPE_CHECKING:
    from fl.journal.state import RunState

MAX_MESSAGES = 10
"""Distinct data warnings, and distinct failure reasons, that are shown; JSON has all of them."""
_OPTIONAL_KEYS = (
    "result_round",
    "lacking",
    "evidence",
    "methods",
    "selection_note",
    "early_stop",
    "baseline_progress",
    "guarantee",
    "caveats",
    "final_steps",
)


@dataclasses.dataclass(frozen=True, slots=True)
class SiteMessage:
    """One message, with all sites that sent it."""

    message: str
    sites: tuple[str, ...]

    def __str__(self) -> str:
        return f"{formatting.names(self.sites)}: {self.message}"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunSummary:
    """The findings about a run, so far."""

    best: BestRound | None = None
    """``None`` if no round was evaluated."""
    never_trained: tuple[str, ...] = ()
    """The missing sites that were selected for training but never contributed an update to a model."""
    never_trained_reasons: tuple[SiteMessage, ...] = ()
    undefined: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The cause of each metric that the last evaluation set leaves undefined."""
    undefined_in_any_round: tuple[str, ...] = ()
    run_warnings: tuple[str, ...] = ()
    """Warnings about the run as a whole."""
    data_warnings: tuple[SiteMessage, ...] = ()
    scaling_warning: str | None = None
    """Set if several sites standardise their columns separately."""
    split_method: str | None = None
    """How sites divide their examples into training and evaluation sets; see ``fl.aggregation.data_checks``."""
    missing_sites: tuple[str, ...] = ()
    """Sites that the run expected but has lost or never had; see ``fl.report.facts.missing_sites``."""
    missing_reasons: tuple[SiteMessage, ...] = ()
    """Why they are missing, except for those in ``never_trained_reasons``."""
    failure_codes: tuple[str, ...] = ()
    """The failure codes of the missing sites, the most frequent first."""
    not_evaluated: tuple[SiteMessage, ...] = ()
    """The other sites that the last evaluation should cover but does not, with the reasons."""
    lacking: tuple[str, ...] = ()
    """The requested results that a completed run lacks; see ``fl.report.facts.lacking_results``."""
    not_finite: tuple[str, ...] = ()
    """The metrics of the last evaluation that are NaN or infinite."""
    tables: Mapping[str, Tables] = dataclasses.field(default_factory=dict)
    """The confusion matrix and calibration curve of the last evaluation, at the ``sites`` and at the ``centre``."""
    personalisation: Personalisation | None = None
    """Set if the sites have personalised models."""
    sums: int | None = None
    """The number of sums that an analysis has completed; ``None`` for other runs."""
    round_time: RoundTime | None = dataclasses.field(default=None, compare=False)
    """Where the time of a mean round went; ``None`` until a round has finished."""
    result_round: int | None = None
    """The round whose model is the result of a completed run, unless it is the last."""
    evidence: Evidence | None = None
    """The resulting model's intervals, and its comparison with the local baselines."""
    methods: str = ""
    """With ``evidence``: the paragraph for a paper."""
    selection_note: str = ""
    """Set if the sites' evaluation sets decided when the run stopped."""
    early_stop: str = ""
    """After which round the run has stopped early, and why."""
    baseline_progress: str = ""
    """How far the sites have trained their local baselines, until that step has finished."""
    guarantee: Guarantee | None = None
    """The last model's differential privacy, if it has ancestors, so that the run's own ε does not hold for it."""
    caveats: tuple[Concern, ...] = ()
    """What qualifies its metrics; see ``fl.report.caveats``."""
    final_steps: FinalSteps | None = None
    """Set from the last round until the run has completed, if the remaining steps wait for sites."""

    def as_dict(self) -> dict[str, Any]:
        """Return the summary as a dictionary."""
        found = dataclasses.asdict(self)
        if self.best and not self.best.caveat:
            del found["best"]["caveat"]
        for key in _OPTIONAL_KEYS:
            if not found[key]:
                del found[key]
        return found

    def other_tables(self) -> Mapping[str, Tables]:
        """Return ``tables`` without the calibration curve that ``evidence`` has too."""
        if not (self.evidence and self.evidence.calibration_curve and "sites" in self.tables):
            return self.tables
        others = {**self.tables, "sites": dataclasses.replace(self.tables["sites"], calibration_curve=())}
        return {place: tables for place, tables in others.items() if tables}

    def format_metric(self, name: str, value: float | None) -> str:
        """Format a metric like ``formatting.metric``, but show an undefined metric as ``undefined``."""
        is_undefined = value is not None and not math.isfinite(value) and name in self.undefined_in_any_round
        return formatting.UNDEFINED if is_undefined else formatting.metric(name, value)

    def rows(self, journal: Path | None) -> list[tuple[str, str]]:
        """Return rows for a table of results; ``journal`` is the run's directory, if it is on this machine."""
        rows = self.personalisation.rows() if self.personalisation else []
        if self.early_stop:
            rows.append(("stopped early", "; ".join(filter(None, [self.early_stop, self.selection_note]))))
        if self.guarantee:
            rows.append(("model's privacy", self.guarantee.in_words()))
        if best := self.best:
            location = str(journal / best.model) if journal else f"kept at the centre, as {best.model} of the journal"
            rows += [("best round", f"{best.round}: {best}")]
            rows += [("best model", location if best.kept else f"not kept; {best.how_to_keep}")]
        for place, tables in self.tables.items():
            if len(tables.confusion_matrix) == 2:
                (tn, fp), (fn, tp) = tables.confusion_matrix
                rows.append((f"confusion matrix ({place})", f"TP {tp:,}  FN {fn:,}  FP {fp:,}  TN {tn:,}"))
        if self.never_trained:
            rows.append(("never trained", formatting.names(self.never_trained, 20)))
        if others := [site for group in self.missing_reasons for site in group.sites]:
            rows.append(("missing sites", formatting.names(sorted(others), 20)))
        if sites := sorted({site for group in self.data_warnings for site in group.sites}):
            rows.append(("data warnings", f"{len(self.data_warnings)}, from {formatting.names(sites)}"))
        if self.round_time:
            rows += self.round_time.rows()
        return rows

    def failure_lines(self) -> list[str]:
        """Return one line for each reason why sites are missing from the model or from its last evaluation."""
        return _first(self._all_failures(), "reason")

    def _all_failures(self) -> list[str]:
        lines = [
            f"{formatting.names(group.sites)} never trained: {group.message}" for group in self.never_trained_reasons
        ]
        lines += [f"without {group}" for group in self.missing_reasons]
        lines += [f"not evaluated at {group}" for group in self.not_evaluated]
        return lines

    def site_warnings(self) -> list[str]:
        """Return every warning from or about sites, for the ``warnings`` of a result in Python."""
        lines = [str(group) for group in self.data_warnings]
        lines += self._all_failures()
        if self.scaling_warning:
            lines.append(self.scaling_warning)
        return lines

    def warning_lines(self) -> list[str]:
        """Return one line for each warning of the run and of its sites, then ``failure_lines``."""
        data = _first([str(group) for group in self.data_warnings], "data warning")
        return [*self.run_warnings, *data, *self.failure_lines()]

    @property
    def invalid(self) -> dict[str, str]:
        """The undefined metrics, except those that the owners' ``data.min_cell`` withholds, which are warnings.

        A validation set may lack a class that the final test has, as for an alarm.
        """
        table = self.evidence.intervals.models if self.evidence and self.evidence.is_test else ()
        tested = {requested_name(name) for model in table for name, it in model.items() if it.value is not None}
        undefined = {name: cause for name, cause in self.undefined.items() if requested_name(name) not in tested}
        return {name: cause for name, cause in undefined.items() if cause not in WITHHELD_CAUSES}

    def check_metrics(self, run: str, not_finite: Iterable[str], *, as_json: bool) -> None:
        """Exit with status 1 if a metric of a completed run's last evaluation has no value.

        Raises:
            RunError: If a metric is not finite, or is undefined.
        """
        console.check_finite(run, [name for name in not_finite if name not in self.undefined], as_json=as_json)
        if self.invalid and as_json:
            import typer

            raise typer.Exit(RunError.exit_status)
        if self.invalid:
            phrases = "; ".join(formatting.undefined_phrases(self.invalid))
            raise RunError(f"run {run} completed all rounds, but {phrases}", hint=undefined_hint(self.invalid))


class NewWarnings:
    """Selects the data warnings that progress output has not shown yet, so that each message appears once."""

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def lines(self, groups: Iterable[SiteMessage]) -> list[str]:
        """Return a line for each new message, with the sites that have sent it so far."""
        lines = []
        for group in groups:
            if group.message not in self._seen:
                self._seen.add(group.message)
                if len(self._seen) <= MAX_MESSAGES:
                    lines.append(str(group))
                elif len(self._seen) == MAX_MESSAGES + 1:
                    lines.append("more data warnings are not shown; --json lists all")
        return lines


def summarise(state: RunState, config: Mapping[str, Any], journal: Path) -> RunSummary:
    """Build the summary of a run.

    Args:
        state: The state of the run's journal.
        config: The resolved run file.
        journal: The journal's directory, used to check whether the best model still exists.
    """
    from fl.aggregation import ancestry
    from fl.journal.best_round import best_round, described_round
    from fl.journal.checkpoint import model_path
    from fl.report import comparability
    from fl.report.facts.lacking_results import lacking_results
    from fl.report.facts.missing_sites import missing_sites, not_evaluated
    from fl.report.scaling import scaling_warning

    best, evaluation = None, {} if state.is_app else config.get("evaluation", {})
    if found := best_round(state, evaluation.get("best_by"), directions=evaluation.get("directions")):
        model = model_path(journal, found.round)
        has_file = not state.is_app or found.round in state.completed_models
        best = BestRound(
            round=found.round,
            metric=found.metric,
            value=found.value,
            where=found.at,
            kept=has_file and model.is_file(),
            model=str(model.relative_to(journal)) if has_file else "",
            caveat=comparability.caveat(state, found),
        )
    evaluations = (event for entry in state.rounds.values() for event in entry.evaluated.values())
    missing = missing_sites(state, config, journal)
    never_trained = {site: [reason] for site, reason in state.never_trained.items() if site in missing}
    others = {
        site: [absence.reason + (f" (missing since round {absence.since_round})" if absence.since_round > 1 else "")]
        for site, absence in missing.items()
        if site not in never_trained
    }
    codes = Counter(missing[site].code for site in sorted(missing))
    last = next((entry.evaluated for _, entry in sorted(state.rounds.items(), reverse=True) if entry.evaluated), {})
    result_round = described_round(state, config) if state.status == "completed" else state.committed_rounds
    return RunSummary(
        best=best,
        result_round=None if result_round == state.committed_rounds else result_round,
        never_trained=tuple(sorted(never_trained)),
        never_trained_reasons=group_by_message(never_trained),
        undefined=state.undefined,
        undefined_in_any_round=tuple(sorted({name for event in evaluations for name in event.undefined})),
        run_warnings=(*state_resets.warnings(state), *state._run_warnings),
        data_warnings=group_by_message(state.data_warnings),
        scaling_warning=scaling_warning(config) if len(state.trained) > 1 and not state.is_app else None,
        split_method=state.split or None,
        missing_sites=tuple(sorted(missing)),
        missing_reasons=group_by_message(others),
        failure_codes=tuple(code for code, _ in codes.most_common(MAX_MESSAGES)),
        not_evaluated=group_by_message(
            {site: [reason] for site, reason in not_evaluated(state, config).items() if site not in missing}
        ),
        lacking=lacking_results(state, config, journal),
        not_finite=tuple(state.not_finite),
        personalisation=personalisation(state, config),
        tables={place: event.tables for place, event in last.items() if event.tables},
        sums=sums_done(state) if kind_of(config).step == "sum" and not state.is_app else None,
        round_time=round_time(state, config),
        guarantee=ancestry.inherited_guarantee(state, config),
        caveats=tuple(caveats(state, config, best, missing)),
        final_steps=final_steps(state, config),
        **_about_evidence(state, config),
    )


def _about_evidence(state: RunState, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields for early stopping, intervals and the baseline."""
    if not (state.stopped or state.evidence or state.baseline_rounds):
        return {}
    from fl.journal.best_round import chosen_round
    from fl.report.evidence import methods

    fields: dict[str, Any] = {"evidence": state.evidence, "selection_note": methods.selection_note(state, config)}
    if state.evidence:
        others = state.trained.difference(state.evidence.sites) if state.evidence.sites else ()
        without = {site: state.evidence.without.get(site, "is not in the last evaluation") for site in sorted(others)}
        fields["evidence"] = dataclasses.replace(state.evidence, without=without, external=state.external or None)
        fields["methods"] = methods.paragraph(state, config)
    elif state.baseline_rounds:
        total = config["baseline"].get("rounds") or (
            state.planned_rounds if chosen_round(state, config) else state.committed_rounds
        )
        fields["baseline_progress"] = f"local baselines: round {state.baseline_rounds:,} of {total:,}"
    if stopped := state.stopped:
        evaluations = formatting.plural(stopped.patience, "evaluation")
        fields["early_stop"] = (
            f"after round {stopped.round}, because {stopped.metric} had not improved in {evaluations}"
        )
    return fields


def is_analysis(config: Mapping[str, Any]) -> bool:
    """Return whether a resolved run file fits an analysis, as opposed to training or to a query about its data."""
    return kind_of(config).has_estimates


def sums_done(state: RunState) -> int:
    """Return the number of completed sums of an analysis, without those that evaluate its model."""
    return max((len(sums) for workflow, sums in state.sums.items() if workflow != "evaluation"), default=0)


def group_by_message(messages: Mapping[str, Iterable[str]]) -> tuple[SiteMessage, ...]:
    """Group each site's messages by their text, the most frequent first.

    Example:
        >>> [str(group) for group in group_by_message({"b": ["x", "y"], "a": ["y"]})]
        ['a, b: y', 'b: x']
    """
    sites: dict[str, list[str]] = {}
    for site in sorted(messages):
        for message in messages[site]:
            sites.setdefault(message, []).append(site)
    groups = (SiteMessage(message, tuple(names)) for message, names in sites.items())
    return tuple(sorted(groups, key=lambda group: -len(group.sites)))


def undefined_hint(metrics: Iterable[str]) -> str:
    """Return the suggested fix for undefined metrics."""
    return f"evaluate on more examples or sites, or remove {formatting.names(sorted(metrics))} from evaluation.metrics"


def split_warning(methods: Mapping[str, str | None]) -> str | None:
    """Return a warning if compared runs were evaluated on different examples.

    Args:
        methods: The split method of each run, by its name.
    """
    groups = group_by_message({run: [method] for run, method in methods.items() if method})
    if len(groups) < 2:
        return None
    listed = "; ".join(f"{group.message}: {formatting.names(group.sites, 3)}" for group in groups)
    return f"the runs use different train/evaluation split methods ({listed}), so their evaluation sets differ"


def _first(lines: Sequence[str], what: str) -> list[str]:
    more = len(lines) - MAX_MESSAGES
    return [
        *lines[:MAX_MESSAGES],
        *([f"{formatting.plural(more, f'more {what}')}; --json lists all"] if more > 0 else []),
    ]
