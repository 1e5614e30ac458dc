"""Federated analytics: queries of the sites' data, as runs of their own or as steps of other runs.

The engines of all kinds call it. Each site first checks whether its data matches the run file. A workflow then runs
on the sites that are ready. A site that fails or does not reply is listed in the result. The run continues without it,
unless too few sites remain.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import logging
import math
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from fl import seeding
from fl.aggregation import cohort, content_split, data_checks, private
from fl.aggregation.aggregator import LINGER_S, Aggregator
from fl.aggregation.data_checks import failure_of_problems
from fl.aggregation.exchange import Exchange, Window
from fl.aggregation.transport import list_reasons
from fl.arrays import ArrayFile, vector_of
from fl.causes import Cause
from fl.config import load, share_or_count, to_dict
from fl.config.fields import field_values
from fl.config.task_specs import spec_of
from fl.data.holdout import holdout_of
from fl.errors import FLError, RunError, TooFewSitesError
from fl.journal import events
from fl.metrics import decisions, operating_point, pooled, risk_scores
from fl.metrics.estimates import Intervals
from fl.projects.script import is_script
from fl.protocol.operations import CheckData, Ping
from fl.protocol.tags import Tag, with_tag
from fl.queries import Evaluation, Query, Readiness, RowCount, Statistics, Vote, suppression
from fl.queries.noised import NoisedEvaluation, NoisedStatistics
from fl.runfile import RunConfig
from fl.secagg.parameters import MIN_SITES
from fl.secagg.vectors import vector_digest
from fl.system.files import write_atomic
from fl.system.text import counted
from fl.tasks.builtin import row_filter
from fl.tasks.data.survey import Column
from fl.tasks.registry import comparison
from fl.tasks.weights import adapters
from fl.tasks.weights.frozen import IncompleteModelError, local_names
from fl.workflows import class_counts, complete_model, corrected_auroc, interval_step, standardisation
from fl.workflows.all_sites import AllSitesRunner
from fl.workflows.queries import Describe, EvaluateModels, SingleQuery
from fl.workflows.retry import CohortPolicy
from fl.workflows.workflow import Result, Runner, Step, Workflow

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

log = logging.getLogger(__name__)

BlockingProblem = Literal["refused", "unreadable"] | None
"""The key of a site's readiness report whose problems exclude the site; see ``Analytics.find_ready``."""

RESULT, RECEIPT = "measured.json", "vote-receipt.json"

OWN_UNITS = with_tag("each model's loss is in units of its own target_std; compare mae or rmse instead", Tag.OWN_UNITS)
_CLASSES_HINT = 'promote the model through a gate without [against], and train with data.classes = "listed"'


@dataclasses.dataclass(slots=True)
class Participation:
    """Tracks which sites take part in a query run, and why the others do not.

    Attributes:
        ready: The reports of the sites that are ready.
        without: The excluded sites, each with the reason.
        sites: The sites that the result describes.
    """

    ready: dict[str, Mapping[str, Any]] = dataclasses.field(default_factory=dict)
    without: dict[str, str] = dataclasses.field(default_factory=dict)
    sites: tuple[str, ...] = ()

    def min_cells(self) -> dict[str, int]:
        """Return the threshold of each site in the result that suppresses small counts."""
        reported = {site: self.ready[site].get("min_cell") for site in self.sites}
        return {site: min_cell for site, min_cell in reported.items() if isinstance(min_cell, int) and min_cell > 1}


def choose_split(exchange: Exchange, config: RunConfig) -> None:
    """Set the split of a run file's ``[measure]``. Already the data check must find the right files and rows."""
    assert config.measure
    model = next(map(Path, config.measure.models), None)
    if model or config.holdout:
        split = _query_split(config, _split_of(model) if model else data_checks.HASH)
        if not holdout_of(split).is_default:
            exchange.use_split(split, data_checks.Lineage.of(model) if model else None)


def measure(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> events.Measured:
    """Run the query of a run file's ``[measure]``, and journal the result.

    If too few sites are within their training windows, it waits for them. With ``wait_for_sites``, it is also repeated
    like a round if failed or offline sites have cost it the quorum.

    Raises:
        TooFewSitesError: If no site can answer, or too few for secure aggregation.
    """
    section = config.measure
    assert section
    linger_s = LINGER_S if config.round.linger_s is None else config.round.linger_s
    analytics = Analytics(exchange, config, credentials, linger_s=linger_s)

    def choose() -> Sequence[str]:
        await_any_site(exchange)
        if section.wait_for_sites:
            needs_each = section.question == "vote" or config.round.linger_s is not None  # as gates with worst_site do
            selected = section.selected_sites if needs_each else ()
            exchange.await_sites("the query", returning=config.round.sites or section.count_sites or selected or ())
        return analytics.sample_cohort(exchange.online(), section.cohort or 1.0)

    def on_failure(sites: Sequence[str], err: TooFewSitesError, failures: int) -> None:
        has_failed = any(not exchange.has_refused(site) for site in exchange.failures.keys() & sites)
        if failures >= config.round.attempts or not (has_failed or set(sites).difference(exchange.online())):
            raise err

    attempt = partial(_answer, analytics, exchange, config, credentials)
    if not section.wait_for_sites or config.privacy:  # a user is waiting, or each attempt would spend budget
        return attempt(choose())
    return CohortPolicy(choose, lambda sites, _: exchange.is_outage(sites), on_failure).retry(exchange, attempt)


def await_any_site(exchange: Exchange) -> None:
    """Wait until a site is online. A query reports the other obstacles itself, with each site's reason."""
    if not exchange.online():
        exchange.await_sites("the query", needed=1)


def _answer(
    analytics: Analytics, exchange: Exchange, config: RunConfig, credentials: Credentials | None, asked: Sequence[str]
) -> events.Measured:
    """Make one attempt at the query of ``[measure]``. The sums of an earlier one are replayed."""
    section = config.measure
    assert section
    answers = _await_quorum(analytics, exchange, config, asked)
    result: dict[str, Any]
    if section.question == "readiness":
        answers.sites = tuple(sorted(answers.ready))
        result = {"ready": {site: Readiness.read(report) for site, report in sorted(answers.ready.items())}}
        if section.wait_for_sites:
            result["unavailable"] = sorted(
                site for site in answers.without if site not in asked or site in exchange.closed()
            )
        if section.counts == "rounded":
            result["row_count"] = analytics.count_rows(answers, section.count_sites or ())
    elif section.question == "evaluation":
        files = [Path(file) for file in section.models]
        if is_script(config.task["name"]):  # it cannot count its classes without the model's pooled values
            analytics.prepare_model(files[0])
        classes = 0 if config.privacy else analytics.count_classes(credentials)
        analytics.compare(files, section.metrics, answers, classes=classes)
        models = analytics.correct_aurocs(answers.sites)
        obstacles = analytics.comparability(files, models)
        result = {"rows": models[0]["rows"], "models": models, **obstacles}
        if config.evaluation.intervals:
            is_paired = len(files) == 2 and not obstacles
            intervals = analytics._estimate_intervals(answers.sites, is_paired=is_paired)
            result["intervals"] = to_dict(intervals)
    elif section.question == "vote":
        result = analytics.vote(Path(section.models[0]), answers)
    else:
        result = analytics.describe(answers)
    if section.on:
        result["on"] = section.on
    if section.selected_sites:
        result["selected"] = list(section.selected_sites)
    return analytics.write(section.question, result, answers)


def _await_quorum(analytics: Analytics, exchange: Exchange, config: RunConfig, asked: Sequence[str]) -> Participation:
    """Find the sites that are ready for ``[measure]``, and wait for training windows if that completes the quorum."""
    section = config.measure
    assert section
    blocking_problem: dict[str, BlockingProblem] = {"readiness": "refused", "statistics": "unreadable"}
    min_sites = max(
        MIN_SITES if analytics.aggregator.masking else 1, config.round.min_online if section.wait_for_sites else 1
    )
    answers, closed, shortfall = Participation(), list[str](), 0

    def attempt(sites: Sequence[str]) -> None:
        nonlocal answers, closed, shortfall
        analytics.find_ready(answers := Participation(), blocking_problem.get(section.question), sites)
        closed = [site for site, opens_s in exchange.closed().items() if site in answers.without and opens_s < math.inf]
        # As in a round, sites outside their training window do not raise the quorum: the windows may never overlap.
        num_available = len(sites) - len(closed) if section.wait_for_sites else len(sites)
        analytics.aggregator.quorum = share_or_count(section.quorum or 1, num_available)
        shortfall = max(analytics.aggregator.quorum, min_sites) - len(answers.ready)
        # An interactive readiness check reports a closed training window like any other obstacle.
        if (section.question != "readiness" or section.wait_for_sites) and 0 < shortfall <= len(closed):
            raise TooFewSitesError("too few sites are within their training windows", cause=Cause.UNAVAILABLE)

    def is_excused(_sites: Sequence[str], max_wait: Window) -> bool:
        return exchange.await_hours("the query", closed, max_wait, needed=shortfall)

    def on_failure(_sites: Sequence[str], err: TooFewSitesError, failures: int) -> None:
        if failures:
            raise err

    with contextlib.suppress(TooFewSitesError):  # the query reports the shortfall, with each site's reason
        CohortPolicy(lambda: asked, is_excused, on_failure).retry(exchange, attempt)
    return answers


def _is_hashed(split: str) -> bool:
    """Whether a row's identity decides whether it is evaluated on."""
    holdout = holdout_of(split)
    return split != data_checks.POSITION and bool(
        holdout.folds or holdout.validation or holdout.hashed_fraction not in (None, 1)
    )


class Analytics:
    """Finds the sites that are ready, and runs the built-in workflows on them.

    The arguments are ``Aggregator``'s. With ``personalised``, evaluations are of the sites' personalised models.

    Attributes:
        is_test: Whether evaluations use the sites' test sets.
        threshold: That of a model whose file does not have it yet.
    """

    def __init__(
        self,
        exchange: Exchange,
        config: RunConfig,
        credentials: Credentials | None,
        *,
        linger_s: float | None = LINGER_S,
        personalised: bool = False,
    ) -> None:
        self._exchange, self._config, self._journal = exchange, config, exchange.journal
        self.aggregator = Aggregator(exchange, config, credentials, linger_s)
        self._personalised = personalised
        self.is_test = bool(config.measure and config.measure.on)
        self.threshold: float | None = None
        self._common_rows: dict[Path, dict[str, Any]] = {}
        """For each compared model, the override that restricts it to the rows that the other model also held out."""
        self.evaluated: list[interval_step.Evaluated] = []
        """The models of the last comparison."""
        if personalised:
            self.aggregator.label = "personalised"
        # A training run sends queries before its first round and after its last.
        is_global_evaluation = self._journal.state.initialised and not personalised
        self.runner = Runner(self.aggregator, "evaluation" if is_global_evaluation else self.aggregator.label)

    def at_all(self, sites: Collection[str], purpose: str, *, may_omit: bool = True) -> Participation:
        """Make the following sums wait for these sites, and return them as the participants; see ``all_sites``."""
        self.runner = AllSitesRunner(self.aggregator, self.runner.name, purpose, may_omit=may_omit, pings=True)
        return Participation(ready={site: {} for site in sites})

    def run(self, workflow: Workflow[Any], answers: Participation) -> Result:
        """Run a workflow on the sites that are ready, and note in ``answers`` which sites its result describes."""
        result = self.runner.run(workflow, sorted(answers.ready), answers.without)
        answers.sites, answers.without = result.basis.survivors, result.basis.excluded
        return result

    def sample_cohort(self, online: Sequence[str], how_many: int | float) -> Sequence[str]:
        """Sample a fraction or a number of these sites, using the run's seed."""
        seed = seeding.derive(self._config.run.seed, "measure cohort")
        return cohort.draw(online, share_or_count(how_many, len(online)), seed=seed)

    def write(self, kind: str, found: Mapping[str, Any], answers: Participation) -> events.Measured:
        """Journal a result: first its file, then its event."""
        result = {"question": kind, "secure": bool(self._config.secagg), **found}
        if (terms := self.aggregator.terms) and kind != "readiness":
            result |= {"privacy": terms.in_words(), "protects": terms.protects}
        result |= {"sites": list(answers.sites), "without": dict(sorted(answers.without.items()))}
        if warnings := data_checks.format_warnings(self._journal.state.warnings, self._journal.state.data_warnings):
            result |= {"warnings": warnings, "site_warnings": self._journal.state.data_warnings}
        data = json.dumps(result, indent=1).encode()
        write_atomic(self._journal.directory / RESULT, data)
        measured = events.Measured(
            question=kind,
            survivors=answers.sites,
            num_examples=int(found.get("rows", 0)),
            digest=hashlib.sha256(data).hexdigest(),
            agreed=found.get("agreed", {}),
        )
        self._journal.append(measured)
        return measured

    def find_ready(self, answers: Participation, needs: BlockingProblem, asked: Sequence[str] | None = None) -> None:
        """Ask sites whether their data is ready.

        Args:
            answers: Receives the sites that are ready, and the reasons of the others.
            needs: The kind of problem that excludes a site: ``unreadable`` columns, or anything for which training
                would be ``refused``. ``None`` only checks that the site supports queries.
            asked: The sites to check; by default all that are online.
        """
        online = self._exchange.online()
        asked = sorted(online) if asked is None else asked
        answers.without |= dict.fromkeys(
            sorted(set(self._config.round.sites).difference(online, self._exchange.external)), "is not online"
        )
        section = self._config.measure
        with_counts = bool(section and section.counts in (None, "exact") and not (self._config.secagg or section.on))
        operation = CheckData(with_counts=with_counts) if needs else Ping()
        for reply in self.aggregator.ask(operation, asked, answers.without):
            if needs and reply.report.get(needs):
                failure = failure_of_problems(reply.report, needs)
                self.aggregator.exclude(reply, failure, answers.without)
            else:
                answers.ready[reply.site] = reply.report

    def agree_on_columns(self, answers: Participation) -> tuple[Column, ...]:
        """Return the columns that most sites report, and exclude the other sites.

        Raises:
            TooFewSitesError: If no site is ready.
        """
        sites_by_columns: dict[str, list[str]] = {}
        for site, report in sorted(answers.ready.items()):
            sites_by_columns.setdefault(json.dumps(report.get("columns", [])), []).append(site)
        if not sites_by_columns:
            self.aggregator.check_quorum((), answers.without)
        majority = max(sites_by_columns, key=lambda columns: len(sites_by_columns[columns]))
        for site in [site for columns, sites in sites_by_columns.items() if columns != majority for site in sites]:
            answers.without[site] = "interprets the run file's columns differently from most sites"
            del answers.ready[site]
        try:
            return tuple(load(Column, column, table="column") for column in json.loads(majority))
        except (FLError, AssertionError, AttributeError, TypeError) as err:
            raise TooFewSitesError("the sites' column descriptions cannot be parsed") from err

    def describe(self, answers: Participation) -> dict[str, Any]:
        """Compute the statistics of all columns."""
        if self._config.privacy:
            task = self._config.task
            scale = dict(task.get("scale", {})) if spec_of(task).standardises else {}
            noised = NoisedStatistics(columns=self.agree_on_columns(answers), scale=scale)
            return self.run(SingleQuery(Step(noised)), answers).value
        query = Statistics(columns=self.agree_on_columns(answers))
        if any(report.get("criteria") for report in answers.ready.values()):  # not a custom option of the same name
            criteria = tuple(map(str, row_filter.criteria(self._config.task.get("filter"))))
            query = dataclasses.replace(query, criteria=criteria or None)
        description = self.run(Describe(query, self._config.round.attempts), answers).value
        return suppression.mark(description, answers.min_cells(), len(answers.sites))

    def count_rows(self, answers: Participation, preferred: Sequence[str]) -> dict[str, Any]:
        """Sum the rounded row counts of the ready sites, or only of ``preferred`` if all of these are ready.

        A failure is part of the result, because the sites' readiness is still valid.
        """
        without: dict[str, str] = {}
        sites = sorted(set(preferred) if preferred and set(preferred) <= answers.ready.keys() else answers.ready)
        query, self.aggregator.quorum = RowCount(), 1
        try:
            total = self.runner.run(SingleQuery(Step(query)), sites, without).basis
        except TooFewSitesError as err:
            return {"rows": None, "sites": [], "per_site": {}, "without": without, "error": err.message}
        per_site = {site: query.read(numbers_P)["rows"] for site, numbers_P in total.per_site.items()}
        return query.read(total.vector_P) | {
            "sites": list(total.survivors),
            "per_site": per_site,
            "without": total.excluded,
        }

    def evaluate(
        self, file: Path, metrics: Sequence[str], answers: Participation, *, classes: int = 0
    ) -> dict[str, Any]:
        """Evaluate one model; see ``compare``."""
        return self.compare([file], metrics, answers, classes=classes)[0]

    def evaluate_fit(self, file: Path, fitted: Participation, classes: int) -> dict[str, Any]:
        """Evaluate the model of an analysis at the sites of its fit, and return the key ``evaluation`` of its result.

        Without a test set the result is empty. A failure gives ``not_evaluated``, since the estimates stay valid.
        """
        if holdout_of(self._exchange.split).is_empty:
            return {}
        prepare = partial(self._evaluation_query, pooled.MEAN_METRICS, classes)
        self.aggregator.quorum = 1
        try:
            runner = AllSitesRunner(self.aggregator, "evaluation", "the evaluation", may_omit=True)
            result = runner.run(EvaluateModels([file], prepare), fitted.sites, {})
        except RunError as err:
            self._exchange.warn(f"the model has no test metrics: {err.message}; fl model evaluate tries again")
            return {"not_evaluated": err.message}
        if without := result.basis.excluded:
            self._exchange.warn(f"the test metrics omit {counted(len(without), 'site')}{list_reasons(without)}")
        if not result.value["rows"]:
            cause = "no site has a row in its test set"
            self._exchange.warn(f"the model has no test metrics, because {cause}")
            return {"not_evaluated": cause}
        self.evaluated = _first_passes([file], result.value)
        (model,) = self.correct_aurocs(result.basis.survivors)
        return {"evaluation": model | {"without": dict(sorted(without.items()))}}

    def compare(
        self, files: Sequence[Path], metrics: Sequence[str], answers: Participation, *, classes: int = 0
    ) -> list[dict[str, Any]]:
        """Evaluate models at the same sites.

        Args:
            files: The models.
            metrics: The names of the means that sites report; a private run uses ``privacy.metric_limits`` instead.
            answers: The sites.
            classes: The models' number of classes, if it is known.
        """
        splits = [self._split_for(_split_of(file)) for file in files] if len(files) > 1 else []
        if any(not data_checks.is_same(splits[0], other) for other in splits):
            self._exchange.warn(
                f"the models were trained with different split methods ({', '.join(sorted(set(splits)))}), "
                "so their results are not comparable: they do not share an evaluation set"
            )
        prepare = partial(self._evaluation_query, metrics, classes)
        tasks = [self._task_of(file) for file in files]
        if len(files) > 1 and self._splits_by_categories(files[0]) and not self._category_obstacle(tasks):
            self._restrict_to_common_rows(files, tasks)
        try:
            found = self.run(EvaluateModels(files, prepare), answers).value
        except TooFewSitesError as err:
            if problem := _class_problem(tasks):
                raise TooFewSitesError(f"{problem}; {_CLASSES_HINT}; {err.message}", cause=err.cause) from err
            raise
        models = list(found["models"])
        self.evaluated = _first_passes(files, found)
        for model, file, task in zip(models, files, tasks, strict=True):
            if (threshold := self._threshold_of(file)) is not None:
                model["threshold"] = threshold
            # A private accuracy knows no threshold.
            if self._config.privacy and (threshold is not None or private.lacks_accuracy(self._journal.state)):
                model["metrics"].pop("accuracy", None)
                model["noise"].pop("accuracy", None)
            if directions := self._config.evaluation.directions:
                model["directions"] = dict(directions)
            if task.get("target_std", 1) != 1 and not task.get("classes"):
                with ArrayFile(file) as opened:
                    is_computed = "target_std" in standardisation.of_model(opened)
                # A custom loss need not be a squared error, and a private one is clipped in its own unit.
                is_mse = spec_of(task).standardises and not self._config.privacy
                model["loss_unit"] = {"target_std": task["target_std"], "is_computed": is_computed, "is_mse": is_mse}
        return models

    def correct_aurocs(self, sites: Sequence[str]) -> list[dict[str, Any]]:
        """Return the results of the last comparison at these sites, each approximate AUROC corrected if possible."""
        self.evaluated = [
            corrected_auroc.correct(self.aggregator, model, sites, self.prepare_model) for model in self.evaluated
        ]
        return [dict(model.result) for model in self.evaluated]

    def count_classes(self, credentials: Credentials | None) -> int:
        """Return the number of classes that the metrics need, if ``[task]`` does not list them; otherwise 0."""
        state = self._journal.state
        is_unknown = not pooled.class_count(self._config.task) and state.classes is None
        if is_unknown and pooled.of_classes(self._config.evaluation.metrics or ()):
            try:
                class_counts.count(self._exchange, self._config, credentials)
            except TooFewSitesError as err:
                self._exchange.warn(f"the metrics of classes are left out: {err.message}")
        return len(state.classes.counts) if state.classes else 0

    def _estimate_intervals(self, sites: Sequence[str], *, is_paired: bool) -> Intervals:
        """Return the intervals of the last comparison, which these sites have answered."""
        if refusal := interval_step.check_sites(self.aggregator, sites):
            return Intervals(cause=refusal)
        return interval_step.estimate(self.aggregator, self.evaluated, sites, self.prepare_model, is_paired=is_paired)

    def _task_of(self, file: Path) -> dict[str, Any]:
        return comparison.with_overrides(self._config.task, self._overrides(file))

    def _splits_by_categories(self, file: Path) -> bool:
        return not self._config.task.get("group") and _is_hashed(self._split_for(_split_of(file)))

    def _category_obstacle(self, tasks: Sequence[Mapping[str, Any]]) -> str:
        """Return the remedy if the sites cannot evaluate models with these categories on the same rows."""
        splits = {json.dumps(comparison.split_categories(task), sort_keys=True) for task in tasks}
        if len(splits) == 1 and all(task.get("categories") == tasks[0].get("categories") for task in tasks):
            return ""
        if not spec_of(self._config.task).has_split_categories or self._config.privacy or len(splits) > 2:
            return 'train both with task.group, or with data.categories = "listed"'
        return ""

    def _restrict_to_common_rows(self, files: Sequence[Path], tasks: Sequence[Mapping[str, Any]]) -> None:
        splits = [comparison.split_categories(task) for task in tasks]
        for file, own in zip(files, splits, strict=True):
            if other := next((split for split in splits if split != own), None):
                self._common_rows[file] = {"split_categories": [own, other]}
                self._exchange.warn(
                    "the models were split by different categories, so they are compared only on the rows that both "
                    "held out, which may be few"
                )

    def comparability(self, files: Sequence[Path], models: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Return the keys of an evaluation's result that say why its models were not evaluated on the same examples."""
        if len(files) < 2:
            return {}
        used, *others = (_split_of(file) for file in files)
        used, is_private = self._split_for(used), bool(self._config.privacy)
        if problem := next(filter(None, (data_checks.comparison_problem(other, used) for other in others)), ""):
            return {"incomparable": problem}
        tasks = [self._task_of(file) for file in files]
        if any(task.get("target_std", 1) != tasks[0].get("target_std", 1) for task in tasks):
            self._exchange.warn(OWN_UNITS)
        if problem := _class_problem(tasks):
            self._exchange.warn(problem)
            return {"incomparable": problem, "hint": _CLASSES_HINT}
        if self._splits_by_categories(files[0]) and (hint := self._category_obstacle(tasks)):
            problem = "the models have different categories, which decide whether a row is held out"
            self._exchange.warn(f"{problem}, so they do not share an evaluation set; {hint}")
            return {"incomparable": problem, "hint": hint}
        has_one_split = all(self._split_for(other) == used for other in others)
        if has_one_split and not is_private and any(model["rows"] != models[0]["rows"] for model in models):
            self._exchange.warn("the models were evaluated on different numbers of examples; the data may have changed")
            return {"has_data_changed": True}
        return {}

    def _evaluation_query(self, metrics: Sequence[str], classes: int, file: Path) -> Query:
        digest = self.prepare_model(file)
        if self._config.privacy:
            limits = self._config.privacy.metric_limits
            bins = risk_scores.NOISED_BINS if self._config.evaluation.metrics else None
            return NoisedEvaluation(model=digest, metrics=tuple(limits), limits=tuple(limits.values()), score_bins=bins)
        classes = classes or pooled.class_count({**self._config.task, **self._exchange.agreed})
        requested = self._config.evaluation.metrics or ()
        if (threshold := self._threshold_of(file)) is not None:
            classes, requested = 2, decisions.with_metrics(requested)
        pooled_metrics = [name for name in requested if classes or name not in pooled.of_classes(requested)]
        return Evaluation(
            model=digest,
            metrics=tuple(metrics),
            asked=tuple(pooled_metrics),
            classes=classes,
            personalised=self._personalised or None,
            threshold=threshold,
            is_test=self.is_test or None,
        )

    def _threshold_of(self, file: Path) -> float | None:
        with ArrayFile(file) as model:
            point = operating_point.of_header(model.metadata)
        return point.threshold if point else self.threshold

    def vote(self, file: Path, answers: Participation) -> dict[str, Any]:
        """Count the sites that accept a model. The receipt of a masked vote is stored in the journal."""
        query = Vote(model=self.prepare_model(file), threshold=self._threshold_of(file))
        result = self.run(SingleQuery(Step(query, file)), answers)
        votes = {site: bool(query.read(vote_P)["yes"]) for site, vote_P in result.basis.per_site.items()}
        found = {"model": query.model, **result.value, "votes": votes}
        if receipt := result.basis.receipt:
            write_atomic(self._journal.directory / RECEIPT, receipt)
            found["receipt"] = hashlib.sha256(receipt).hexdigest()
        return found

    def prepare_model(self, file: Path) -> str:
        """Apply a model's options and split method at the sites, and return the digest of its parameters."""
        self._exchange.amend(self._overrides(file) | self._common_rows.get(file, {}))
        with ArrayFile(file) as model:
            if self._config.measure:  # a run that evaluates its own model has chosen the split already
                if local := local_names(dict(model.layout.entries)):
                    error = IncompleteModelError(local, "evaluated")
                    raise RunError(error.message, hint=error.hint)
                adapters.check_table(self._task_of(file), model)
                trained = data_checks.method_of(model)
                method = self._split_for(trained)
                is_external = self._config.measure.on == "external"
                if data_checks.may_overlap(trained, method) and not is_external:
                    self._exchange.warn(data_checks.mismatch(trained, method))
                is_by_content = content_split.applies(self._config.task, file)
                self._exchange.use_split(method, data_checks.Lineage.of(file), is_by_content=is_by_content)
            arrays = complete_model.trained_arrays(model)
            return vector_digest(model.vector_P if arrays is None else vector_of(arrays)).hex()

    def _overrides(self, file: Path) -> dict[str, Any]:
        """Return a model's own values of keys of ``[task]``: its architecture and its standardisation."""
        section, own = self._config.measure, {}
        if section and section.model_options:
            table = section.model_options[[Path(path) for path in section.models].index(file)]
            own = {key: table.get(key) for other in section.model_options for key in other}
        with ArrayFile(file) as model:
            return own | standardisation.of_model(model)

    def _split_for(self, trained: str) -> str:
        """Return the split on which to evaluate a model: the first model's, unless it has trained on that one."""
        own, section = _query_split(self._config, trained), self._config.measure
        common = _query_split(self._config, _split_of(Path(section.models[0]))) if section and section.models else own
        return own if data_checks.may_overlap(trained, common) else common


def _first_passes(files: Sequence[Path], found: Mapping[str, Any]) -> list[interval_step.Evaluated]:
    """Return each model's part of the result of ``EvaluateModels``."""
    return [
        interval_step.Evaluated(file=file, result=model, **field_values(sums))
        for file, model, sums in zip(files, found["models"], found["pooled"], strict=True)
    ]


def _class_problem(tasks: Sequence[Mapping[str, Any]]) -> str:
    """Name a class of the first model that another lacks. A site with that class cannot evaluate the other model."""
    first, *others = (classes if isinstance(classes := task.get("classes"), list | tuple) else () for task in tasks)
    new = [name for name in first if any(name not in classes for classes in others)]
    return f"the baseline has no output for the class {new[0]}" if new else ""


def _query_split(config: RunConfig, trained: str) -> str:
    """Return the split of a query: that of its ``[holdout]``, or else the one that the model was trained with."""
    wanted = config.holdout.as_split() if config.holdout else trained
    if config.measure and config.measure.on == "external":
        return holdout_of(wanted).all_examples().as_split()
    return data_checks.effective(wanted, is_private=bool(config.privacy))


def _split_of(file: Path) -> str:
    with ArrayFile(file) as model:
        return data_checks.method_of(model)
