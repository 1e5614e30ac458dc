"""Typed requests: what the centre can ask a site to do, and how each is encoded in a ``Request``.

``Request`` is the wire format, a phase and a dictionary of options. This module is the only place that writes or
interprets those options. Whether a result is masked (``Request.stage``) or private (``privacy_terms``) is independent
of the operation.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Literal, TypeVar

from fl.config import load, to_dict
from fl.config.bounds import Positive, PositiveInt, check_bounds
from fl.errors import ConfigError
from fl.protocol import contributors, requirements, trial
from fl.protocol.port import Phase, Request
from fl.secagg.clipping_flags import MAX_CLIP

EVALUATE, CLASSES, WORK, EFFORT, PRIVACY = "evaluate", "classes", "work", "effort", "privacy"
PERSONALISE, PERSONALISED = "personalise", "personalised"
BASE, FROZEN, COUNT, QUESTION, NUMBERS, KNOWN = "base", "frozen", "count", "question", "numbers", "known"
VARIABLES, METHOD, BUFFERS, _PROTECTS = "variables", "method", "buffers", "protects"
INTEGERS = "integers"
"""In the report of an initial model: the names of its integer and Boolean buffers."""
"""The keys of ``Request.options``. Any other key of a request to train overrides a key of ``[training]``."""

OUTLINE = "outline"
"""In the report of ``DescribeModel``: the encoded ``fl.tasks.weights.outline.Outline``, or ``None``."""
BASE_ENTRY = "base entry"
"""In the report of ``SendIdentical``: the entry with the frozen base's digest, if all sites have that base."""

ANALYSIS = "analysis"
"""The kind of the query that carries a step of an analysis."""

OUTPUT_CONTROL = "output-control"
"""In the report of a data check: the smallest cell of an analysis that the site's owner accepts."""
WITHHELD_SUBGROUPS = "withheld-subgroups"
"""In the report of a data check: the columns whose subgroups the site withholds from a study."""

OPENING = "opening"
"""The option with the parts of a masked sum that the centre has counted; see ``fl.protocol.contributors``."""

NOT_TRAINING = (EVALUATE, CLASSES, WORK, EFFORT, QUESTION, KNOWN, NUMBERS, PRIVACY, VARIABLES, METHOD, OPENING)

MIN_EFFORT, MAX_EFFORT = 0.1, 4.0
"""A site clamps ``Train.effort`` to this range, so that the centre cannot make one site dominate a masked sum."""

_SCORE_EDGES = "score_edges"
_ONLY_WEIGHT = "only_weight"
_ONLY_NUMBER = "only_number"
TRAIN_BASELINE = "train_baseline"
COMPARE_BASELINE = "compare_baseline"

INTERVALS = "intervals"
DIFFERENCES = "baseline differences"
PLACEMENTS = "corrected auroc"
INTERVAL_QUERIES = (INTERVALS, DIFFERENCES, PLACEMENTS)
"""The kinds of the queries that need the owner's ``data.intervals``. The first is also the key with which a ``Ping``
asks why the site would refuse them."""

IS_IDLE = "is_idle"
"""The key in a training's report for ``TrainResult.is_idle``."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """Something that a site can be asked to do. Each subclass needs a rule in ``fl.policy.request_checks``."""

    phase: ClassVar[Phase]

    @property
    def uses_split(self) -> bool:
        """Whether the result depends on the site's train/evaluation split."""
        return False

    @property
    def is_final_test(self) -> bool:
        """Whether the result is about the site's test set, and not the one that evaluates the rounds."""
        return False

    def options(self) -> dict[str, Any]:
        """The encoded fields."""
        return {}

    def request(
        self,
        *,
        round: int,
        attempt: int,
        seed: int,
        stage: str = "",
        cohort: int = 0,
        privacy: Mapping[str, Any] | None = None,
    ) -> Request:
        """The request for this operation; with a ``stage``, for that stage of secure aggregation."""
        options = self.options() | ({PRIVACY: privacy} if privacy else {})
        phase = "secagg" if stage else self.phase
        return Request(
            phase=phase, round=round, attempt=attempt, seed=seed, options=options, stage=stage, cohort=cohort
        )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Initialise(Operation):
    """Build the initial parameters from the request's seed."""

    send_frozen: bool = False
    """Send frozen tensors too, instead of the entry that names them (``fl.tasks.weights.frozen``)."""

    list_buffers: bool = False
    """Send no tensors, but report the names of those that are buffers."""

    protects: str = ""
    """The privacy unit of a private run: refuse a model that it cannot train."""

    phase: ClassVar[Phase] = "initialise"

    def options(self) -> dict[str, Any]:
        options = {BASE: not self.send_frozen, BUFFERS: self.list_buffers, _PROTECTS: self.protects}
        return {key: value for key, value in options.items() if value}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FetchBase(Operation):
    """Send all tensors of a fresh model whose frozen part is the base that ``entry`` names."""

    entry: str

    phase: ClassVar[Phase] = "initialise"

    def options(self) -> dict[str, Any]:
        return {FROZEN: self.entry}


_Step = TypeVar("_Step", bound="InitialStep")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Preparation(Operation):
    """A step before round 1 that gets no model. Its fields are sent under its ``key``."""

    phase: ClassVar[Phase] = "initialise"
    key: ClassVar[str]

    def options(self) -> dict[str, Any]:
        return {self.key: to_dict(self)}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class InitialStep(Preparation):
    """Build the model as ``Initialise`` does, for a step of ``fl.workflows.initial_model``."""

    send_frozen: bool = False
    protects: str = ""

    base: str = ""
    """If set, build the model that ``FetchBase`` sends for this entry."""

    def as_step(self, step: type[_Step], **fields: Any) -> _Step:
        """Return another step for the same model."""
        return step(send_frozen=self.send_frozen, protects=self.protects, base=self.base, **fields)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DescribeModel(InitialStep):
    """Report the model's names and shapes. If they may depend on the data, that needs a ``proof``."""

    proof: str = ""
    """The sum of a comparison of the outlines."""

    only_local: bool = False
    """Report only the names of its local tensors, because the run has an initial model."""

    key: ClassVar[str] = "describe_model"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CompareModels(InitialStep):
    """Add the digests of the model's tensors to a masked comparison; see ``fl.secagg.comparison``."""

    outline: str
    """The digest of the names and shapes that the model must have. If it is empty, only these are compared."""

    sender: str
    """The site that can verify the sums."""

    sites: tuple[str, ...] = ()
    """The outline, or else the frozen base, is also compared without each of these sites, to find one that differs."""

    key: ClassVar[str] = "compare_models"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SendIdentical(InitialStep):
    """Send the tensors that a comparison's sums prove identical at all of its sites."""

    sums: tuple[str, ...]
    """One for each of the outline's names."""

    key: ClassVar[str] = "send_identical"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AverageModels(InitialStep):
    """Add the tensors that the request's model names to a masked sum."""

    bounded: tuple[str, ...] = ()
    """If set, add only a bound on each of these tensors, from which the centre derives their ranges."""

    shifts: dict[str, int] = dataclasses.field(default_factory=dict, hash=False)
    """Divide each of these tensors by two to this power, so that it fits the wide encoding."""

    key: ClassVar[str] = "average_models"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CompareCalls(Preparation):
    """Add the digests of a script's next call of ``pooled`` to a masked comparison; without masks, report them."""

    sender: str = ""
    """The site that can verify the sums."""

    key: ClassVar[str] = "compare_calls"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SendCall(Preparation):
    """Describe that call, as far as a comparison proves it identical at all of its sites."""

    sums: tuple[str, ...]
    """One for each of the call's digests; without masks, the digest itself."""

    key: ClassVar[str] = "send_call"


Comparison = CompareModels | CompareCalls
"""The operations whose masked sums need the keys of ``fl.secagg.comparison``."""

_PREPARATIONS = (DescribeModel, CompareModels, SendIdentical, AverageModels, CompareCalls, SendCall)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CountClasses(Operation):
    """Count the training examples of each class."""

    only_weight: bool = False
    """Report only the site's weight, rounded up to a power of two."""

    only_number: bool = False
    """Report only the model's number of classes, and no count."""

    phase: ClassVar[Phase] = "initialise"

    def options(self) -> dict[str, Any]:
        flags = {COUNT: True, _ONLY_WEIGHT: self.only_weight, _ONLY_NUMBER: self.only_number}
        return {key: 1.0 for key, is_set in flags.items() if is_set}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Train(Operation):
    """Train the global model, and return the update."""

    overrides: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Keys of ``[training]`` for this round, such as the learning rate."""

    work: Mapping[str, Sequence[int]] = dataclasses.field(default_factory=dict)
    """Epochs and batches per epoch, for the sites that deviate from the run file."""

    effort: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """The same as a multiple of ``training.epochs``, for secure aggregation, which hides a site's number of batches."""

    evaluate: bool = False
    """With secure aggregation: also evaluate the global model, and mask the metrics with the update."""

    classes: int = 0
    """The model's number of classes, which determines the layout of those masked metrics."""

    variables: Sequence[Mapping[str, Any]] = ()
    """The strategy's variables, whose values follow the model; see ``fl.updates.variables``."""

    method: str = ""
    """The built-in hook that uses those variables; empty if the task provides the hooks."""

    phase: ClassVar[Phase] = "train"

    @property
    def uses_split(self) -> bool:
        return True

    def options(self) -> dict[str, Any]:
        fields = {WORK: self.work, EFFORT: self.effort, EVALUATE: float(self.evaluate), CLASSES: self.classes}
        fields |= {VARIABLES: self.variables, METHOD: self.method}
        return {**self.overrides, **{key: value for key, value in fields.items() if value}}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Trial(Operation):
    """Begin round 1 and evaluate in a disposable process, and report only a ``fl.protocol.trial.Finding``."""

    training: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """The options of that round's ``Train``."""

    training_s: Positive = trial.TRAINING_S
    """When to stop the training. A site allows no more than the default."""

    evaluates: bool = True

    best_by: str | None = None
    """A metric that the evaluation must have; empty for its loss."""

    masked_metrics: tuple[str, ...] = ()
    """Metrics that the training or the evaluation must have."""

    phase: ClassVar[Phase] = "measure"

    def __post_init__(self) -> None:
        check_bounds(self)

    def options(self) -> dict[str, Any]:
        return {trial.NAME: to_dict(self)}

    def as_training(self) -> Train:
        """Return the operation that it begins."""
        return _train_of(self.training)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Evaluate(Operation):
    """Evaluate the global model on the site's evaluation set."""

    score_edges: Mapping[str, Sequence[float]] | None = None
    """Finer bins for a repeated evaluation; see ``fl.metrics.score_bins``."""

    phase: ClassVar[Phase] = "evaluate"

    @property
    def uses_split(self) -> bool:
        return True

    def options(self) -> dict[str, Any]:
        return _with_edges({}, self.score_edges)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Personalise(Operation):
    """Build the site's personalised model from the final global model, and store it. The reply is empty."""

    class_weights: Sequence[float] = ()
    """The numbers that replace ``training.class_weights = "balanced"``."""

    phase: ClassVar[Phase] = "measure"

    def options(self) -> dict[str, Any]:
        return {PERSONALISE: list(self.class_weights)}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The keys of ``[evaluation]`` by which a run has chosen its model."""

    metric: str
    direction: Literal["lower", "higher"]
    every: PositiveInt
    patience: PositiveInt | None = None

    def __post_init__(self) -> None:
        check_bounds(self)


def _own_fields(operation: Personalise) -> dict[str, Any]:
    return {key: value for key, value in to_dict(operation).items() if key != "class_weights"}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TrainBaseline(Personalise):
    """Train the site's own model from the initial one, and store it. The request's seed is that of the run."""

    settings: Mapping[str, Any]
    """The ``[baseline]`` table, with its number of rounds."""

    through: int
    """The round up to which to train."""

    schedule_rounds: int
    """The rounds that the learning rate schedule spans. A run that stops early trains fewer."""

    selection: Selection | None = None
    """How the site's validation chooses among the rounds; unset: the last model counts."""

    threshold_for: Mapping[str, float] | None = None
    """The target for which the site reads its model's threshold from its validation set."""

    has_test: bool | None = None
    """Whether the model is measured on the site's test set."""

    def options(self) -> dict[str, Any]:
        return {TRAIN_BASELINE: _own_fields(self)}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CompareBaseline(Personalise):
    """Compare the final global model with the site's own, and store the comparison for the owner."""

    rounds: int
    """The rounds after which the site's own model is complete."""

    main_metric: str = ""
    directions: Mapping[str, str] = dataclasses.field(default_factory=dict)

    is_selected: bool = False
    """Whether the data of the comparison has also chosen the model or its threshold."""

    threshold: float | None = None
    """The global model's."""

    is_test: bool | None = None
    group_name: str | None = None

    @property
    def is_final_test(self) -> bool:
        return bool(self.is_test)

    def options(self) -> dict[str, Any]:
        return {COMPARE_BASELINE: _own_fields(self)}


BASELINE_OPERATIONS = (TrainBaseline, CompareBaseline)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EvaluatePersonalised(Operation):
    """Evaluate the stored personalised model on the site's evaluation set."""

    score_edges: Mapping[str, Sequence[float]] | None = None
    """As for ``Evaluate``."""

    phase: ClassVar[Phase] = "measure"

    @property
    def uses_split(self) -> bool:
        return True

    def options(self) -> dict[str, Any]:
        return _with_edges({PERSONALISED: True}, self.score_edges)


def _with_edges(options: dict[str, Any], edges: Mapping[str, Sequence[float]] | None) -> dict[str, Any]:
    return options | {_SCORE_EDGES: {label: list(values) for label, values in edges.items()}} if edges else options


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Ping(Operation):
    """Reply without reading any data, so that the centre learns that the site admits the run."""

    with_max_clip: bool = False
    """Also report the policy's ``secagg.max_clip``."""
    with_requirements: bool = False
    """Have the runner reply instead, with the bundle's unmet requirements."""
    with_intervals: bool = False
    """Also report why the policy refuses the sums for intervals, if it does."""

    phase: ClassVar[Phase] = "measure"

    def options(self) -> dict[str, Any]:
        flags = {KNOWN: True, MAX_CLIP: self.with_max_clip, requirements.REPORT_KEY: self.with_requirements}
        flags[INTERVALS] = self.with_intervals
        return {key: True for key, is_set in flags.items() if is_set}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CheckData(Operation):
    """Report whether the site's data fits the run file."""

    with_counts: bool = False
    """Also report the numbers of rows, people and missing values, if the owner's policy allows it."""

    phase: ClassVar[Phase] = "measure"

    def options(self) -> dict[str, Any]:
        return {NUMBERS: True} if self.with_counts else {}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunQuery(Operation):
    """Answer a query of ``fl.queries`` with a vector of integers."""

    query: Mapping[str, Any]
    """The encoded query. In the stages of secure aggregation other than ``mask``, any mapping that identifies it."""

    phase: ClassVar[Phase] = "measure"

    @property
    def uses_split(self) -> bool:
        return "model" in self.query or self.query.get("kind") == ANALYSIS

    @property
    def is_final_test(self) -> bool:
        return bool(self.query.get("is_test"))

    def options(self) -> dict[str, Any]:
        return {QUESTION: self.query}


def operation_of(request: Request) -> Operation:
    """Decode a request.

    Raises:
        ConfigError: If this release does not know its phase.
    """
    options = request.options
    for step in _PREPARATIONS:
        if step.key in options and request.phase in ("initialise", "secagg"):
            return load(step, options[step.key], table=step.key)
    match request.phase:
        case "measure" if trial.NAME in options:
            return load(Trial, options[trial.NAME], table=trial.NAME)
        case "measure" | "secagg" if QUESTION in options:
            return RunQuery(query=options[QUESTION])
        case "measure" if PERSONALISE in options:
            return Personalise(class_weights=tuple(options[PERSONALISE]))
        case "measure" if TRAIN_BASELINE in options:
            return load(TrainBaseline, options[TRAIN_BASELINE], table=TRAIN_BASELINE)
        case "measure" if COMPARE_BASELINE in options:
            return load(CompareBaseline, options[COMPARE_BASELINE], table=COMPARE_BASELINE)
        case "measure" if PERSONALISED in options:
            return EvaluatePersonalised(score_edges=options.get(_SCORE_EDGES))
        case "measure" if options.get(KNOWN):
            return Ping(
                with_max_clip=MAX_CLIP in options,
                with_requirements=requirements.REPORT_KEY in options,
                with_intervals=INTERVALS in options,
            )
        case "measure":
            return CheckData(with_counts=bool(options.get(NUMBERS)))
        case "initialise" | "secagg" if COUNT in options:
            return CountClasses(only_weight=_ONLY_WEIGHT in options, only_number=_ONLY_NUMBER in options)
        case "initialise" if FROZEN in options:
            return FetchBase(entry=options[FROZEN])
        case "initialise":
            protects = str(options.get(_PROTECTS, ""))
            return Initialise(send_frozen=BASE not in options, list_buffers=BUFFERS in options, protects=protects)
        case "evaluate":
            return Evaluate(score_edges=options.get(_SCORE_EDGES))
        case "train" | "secagg":
            return _train_of(options)
    raise ConfigError(f"unknown request {request.phase!r:.40}", hint="upgrade fedfleet at this site", public=True)


def _train_of(options: Mapping[str, Any]) -> Train:
    return Train(
        overrides={key: value for key, value in options.items() if key not in NOT_TRAINING},
        work=options.get(WORK, {}),
        effort=options.get(EFFORT, {}),
        evaluate=bool(options.get(EVALUATE)),
        classes=int(options.get(CLASSES, 0)),
        variables=options.get(VARIABLES, ()),
        method=str(options.get(METHOD, "")),
    )


def is_interval_query(operation: Operation) -> bool:
    """Whether an operation asks for sums that need the owner's ``data.intervals``."""
    return isinstance(operation, RunQuery) and operation.query.get("kind") in INTERVAL_QUERIES


def privacy_terms(request: Request) -> Mapping[str, Any] | None:
    """The run's id and its terms of differential privacy; ``None`` if the request asks for an exact result."""
    return (request.options[PRIVACY] or {}) if PRIVACY in request.options else None


def opening_of(request: Request) -> Mapping[str, Any]:
    """The parts of a masked sum that a request opens, with the sites' tokens."""
    opening: Mapping[str, Any] = request.options.get(OPENING, {})
    return opening


def with_opening(request: Request, opening: Mapping[str, Any]) -> Request:
    """The request with this opening instead of any other. Only the stage ``mask`` has one."""
    options = {key: value for key, value in request.options.items() if key != OPENING}
    if opening and request.stage == "mask":
        options[OPENING] = opening
    return dataclasses.replace(request, options=options)


def computes(request: Request) -> bool:
    """Whether a site computes its result now, rather than in another stage of secure aggregation."""
    return request.phase != "secagg" or request.stage == "mask"


def asks_for_update(request: Request) -> bool:
    """Whether the reply to a request is a model update, masked or not."""
    return computes(request) and isinstance(operation_of(request), Train)


def as_sent(request: Request, site: str) -> Request:
    """A request as one site receives it, without the amounts of work and the tokens of the other sites."""
    if opening := opening_of(request):
        request = with_opening(request, contributors.for_site(opening, site))
    if not request.options.keys() & {WORK, EFFORT}:
        return request
    options = dict(request.options)
    for name in (WORK, EFFORT):
        by_site = options.pop(name, {})
        if site in by_site:
            options[name] = {site: by_site[site]}
    return dataclasses.replace(request, options=options)
