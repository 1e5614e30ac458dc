"""The tables of a run file, one dataclass each."""

from __future__ import annotations

import dataclasses
from typing import Annotated, Any, Literal, TypeAlias

from fl.config import check_range, check_site_name, names, share_or_count, unknown
from fl.config.bounds import (
    NonNegative,
    NonNegativeInt,
    Positive,
    PositiveInt,
    Range,
    Share,
    ShareOrCount,
    check_bounds,
)
from fl.errors import ConfigError
from fl.protocol.study import check_study
from fl.runfile.marked_defaults import UNWRITTEN_DEADLINE, Default, DefaultInt
from fl.secagg.profiles import AES_SUITE, SUITES, THIN, Profile, profile_named

ModelPath: TypeAlias = Annotated[str, "path of a model file"]
"""Type of a setting that names a model file. The centre authorises these settings, and those of type ``Path``."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunSection:
    """The ``[run]`` table."""

    name: str = "run"
    """Display name of the run: up to 128 letters, digits, ``-``, ``_`` and ``.``."""

    rounds: Annotated[int, Range(at_least=1, at_most=100_000)] = 10
    """Number of training rounds. With ``[privacy]`` the default is 100."""

    seed: NonNegativeInt = DefaultInt(1)
    """The seed from which every random choice of the run is derived, except the test sets. Unless it is written, the
    centre draws and records a new one for each training, so that runs start from different models."""

    initial_model: ModelPath | None = None
    """Path of a safetensors file or a PyTorch state dictionary to start from; a local file is uploaded.
    Unset: the sites build the model from the seed, and tensors that differ between them start as their mean."""

    send_frozen: bool | None = None
    """Whether frozen parameters are sent. Unset: one site sends them once, so that the final model file is complete.
    ``true``: every round sends them, and every checkpoint is complete. ``false``: they are never sent.
    Tensors that a task's own ``role`` or ``is_shared`` excludes are never sent."""

    send_base: bool | None = None
    """Whether ``task.base`` is on the submitter's computer, and is sent to each site once. A site needs an approval or
    ``apps.sent_bases`` for it. Unset: ``task.base`` is a path at the sites."""

    dataset: str | None = None
    """The dataset to use, by the name under which sites offer it. Unset: each site's default dataset."""

    purpose: str | None = None
    """Why the data is needed, in up to 2,000 characters. Site owners see it in approvals and in their egress log."""

    site_state: bool | None = None
    """Whether the task keeps state at each site, through ``current_site().state`` or local parameters. Unset: only for
    a script, or if the strategy or the personalisation method needs it. It cannot be combined with ``[privacy]``."""

    keep_loaded: bool | None = None
    """Whether each site keeps one process for the run, with its imports, data and frozen base. Unset: it does, and
    a built-in task's within a memory bound. With ``[privacy]``, custom code gets a new process for each request."""

    trial: bool | None = None
    """Whether deployed sites try custom code before round 1, with seconds of training and one evaluation. Unset: they
    do, except with ``[privacy]``. Set ``false`` for code that takes long to start."""

    def __post_init__(self) -> None:
        check_bounds(self, "run.")
        names.RUN.check(self.name, key="run.name")
        check_study(self.dataset, self.purpose)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundConfig:
    """The ``[round]`` table: cohort selection, quorum and deadlines."""

    cohort: ShareOrCount = 1.0
    """Target number of updates per round: a fraction of the online sites (``0.5``) or a count (``20``)."""

    min_online: PositiveInt = 2
    """Minimum number of online sites before a round opens."""

    over_selection: Annotated[float, Range(at_least=0, at_most=10)] = 0.0
    """Extra sites to select, as a fraction of the cohort. The round closes when the target number of updates has
    arrived, so it does not wait for stragglers."""

    quorum: ShareOrCount = 0.5
    """Minimum number of updates per round: a fraction of the target number, or a count. An attempt that has fewer at
    its deadline is abandoned."""

    linger_s: NonNegative | None = None
    """Seconds to wait for stragglers once the quorum is reached. Unset: until the deadline."""

    deadline_s: float | Literal["auto"] = "auto"
    """Timeout of one attempt, in seconds, whatever the sites are doing. ``"auto"`` waits for sites that are working or
    busy with another run, and derives the deadline of the others from earlier rounds."""

    deadline_min_s: Positive = 120.0
    """Lower bound of the ``"auto"`` deadline, in seconds. It allows for a site's restart, which takes a minute."""

    deadline_max_s: float = Default(43_200.0)
    """Seconds after which the ``"auto"`` deadline cuts off a site that is still working; unset: 12 hours. If the key
    is written, time behind other runs counts too, and it replaces the hour that a silent site gets until a round has
    been timed."""

    deadline_factor: Annotated[float, Range(at_least=1)] = 3.0
    """A working site is a straggler after this factor times the longest of its own last five times. The ``"auto"``
    deadline of a silent site is this factor times the slowest survivor's time (median of the last five rounds)."""

    attempts: Annotated[int, Range(at_least=1, at_most=100)] = 3
    """Maximum attempts per round before the run fails. Received updates are kept from one attempt to the next."""

    wait_s: NonNegative = 300.0
    """Seconds to wait for enough online sites before the first round. A non-default value is also the default of
    ``outage_wait_s``."""

    rejoin_s: NonNegative = 60.0
    """Seconds to wait, when a round opens, for sites that replied in the previous round and are now offline. After a
    restart of the centre or of the run, its start waits as long for the sites that were online before."""

    open_for_s: Annotated[float | None, Range(above=0, at_most=8 * 86_400)] = None
    """Seconds for which a round stays open for sites whose training window starts later; each is asked when its window
    opens. ``86400`` includes every nightly window. Unset: rounds continue without these sites. Incompatible with
    ``[secagg]``, which needs all sites at the same time."""

    # The following keys are omitted when unset, because the output of ``to_dict`` must stay stable.

    deadline_grows: bool | None = None
    """Set by fedfleet in a stored configuration, to record that the run file did not write ``deadline_max_s``. That key
    is then stored as 3600, which limits only silent sites."""

    owner_wait_s: NonNegative | None = None
    """Seconds to wait for the owners' approvals and the sites' training windows. Unset: 8 days."""

    outage_wait_s: NonNegative | None = None
    """Seconds for which a run that has started waits for the sites that it needs, while they are offline or wait for a
    GPU, a quota or a queue. Unset: 8 days, or ``wait_s`` if that is not the default."""

    work: Literal["epochs", "equal_time"] | None = None
    """Amount of local training. ``epochs`` (the default) trains ``training.epochs`` everywhere. ``equal_time`` gives
    each site as many batches as it can process, judging by its last rounds, in the time that the median site needs for
    these epochs. To limit client drift, ``proximal_mu`` is then 0.01 unless the strategy sets it."""

    count_late: bool | None = None
    """Whether an update that arrives after its round has closed counts in the next round, unless its site has already
    replied there. Its weight is divided by √(1 + rounds late). Incompatible with ``[secagg]``."""

    encoding: Literal["float32", "bfloat16", "float16"] | None = None
    """Data type of uploaded updates; unset: ``float32``. 16-bit compression halves the upload, and error feedback adds
    the rounding error to the next update. Models stay float32. With ``[secagg]``, use ``profile = "packed16"``."""

    sites: tuple[str, ...] = ()
    """Ids of the sites that may take part. Empty: all online sites."""

    def __post_init__(self) -> None:
        if self.deadline_grows and self.deadline_max_s == UNWRITTEN_DEADLINE["deadline_max_s"]:
            object.__setattr__(self, "deadline_max_s", RoundConfig().deadline_max_s)
        object.__setattr__(self, "deadline_grows", None)
        check_bounds(self, "round.")
        if self.deadline_s != "auto":
            check_range("round.deadline_s", self.deadline_s, above=0)
        check_range("round.deadline_max_s", self.deadline_max_s, at_least=self.deadline_min_s)
        for site in self.sites:
            check_site_name(site)

    def min_sites(self, online: int) -> int:
        """Return how many sites a round needs while this many are online: ``min_online``, and enough for the quorum."""
        target_size = share_or_count(self.cohort, max(online, self.min_online))
        return max(self.min_online, share_or_count(self.quorum, target_size))


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationConfig:
    """The ``[evaluation]`` table: where and how often the model is evaluated, including after the last round."""

    sites_every: NonNegativeInt = 1
    """Interval of federated evaluation at the sites, in rounds; 0 disables it."""

    cohort: ShareOrCount = 1.0
    """Sites sampled for each evaluation: a fraction of the online sites (``0.5``) or a count (``20``)."""

    centre_every: NonNegativeInt = 0
    """Interval of centralised evaluation on held-out data, in rounds; 0 disables it. Needs torch at the centre."""

    metrics: tuple[str, ...] | None = None
    """Metrics to compute over the pooled examples of all sites, in addition to the loss and the task's own metrics.

    For classification: ``balanced_accuracy``, ``f1`` (macro), ``auroc`` and ``auprc``; ``sensitivity`` and
    ``specificity``, with the ``confusion_matrix``; ``calibration_error`` and ``brier``, with the
    ``calibration_curve``. For regression: ``rmse``, in the target's unit, and ``r2``. A custom task can define more
    with its ``ratio_metrics`` method. With ``[privacy]``, only ``auroc`` for two classes is available.
    """

    best_by: str | None = None
    """The evaluation metric that selects the best round; unset: ``loss``, or a private run's ``clipped_loss``."""

    directions: dict[str, str] | None = None
    """Whether ``"lower"`` or ``"higher"`` values of a custom metric are better, such as ``{ mape = "lower" }``. It
    overrides the task's ``metric_directions``. ``best_by`` and rankings need it for any metric that is not built in."""

    split: Literal["hash", "position"] | None = None
    """How sites choose their evaluation examples: by a hash of each example's identity, or by position.
    Unset: the method of ``run.initial_model`` if there is one, otherwise ``hash``."""

    assume_pretrained: bool | None = None
    """Whether a ``run.initial_model`` that records no split, and is not known to come from a run, was trained on other
    data, so that the split is by hash. Unset: true. With false, such a file selects ``position``."""

    intervals: bool | None = None
    """Whether the chosen model's metrics at the sites get 95 % confidence intervals that count patients. The sites send
    further sums for them, which an owner with limits must allow. ``[baseline]``, a final test, ``threshold_for`` and
    ``external_sites`` imply this."""

    patience: PositiveInt | None = None
    """Stop early after this many evaluations in which ``best_by`` has not improved, and keep the best model. With
    ``[privacy]`` an evaluation arrives a round later, so the run trains one round more."""

    final_test: bool | None = None
    """Whether the best round's model is tested once on the sites' test sets, which then give the run's table. Unset:
    if the run has ``holdout.validation``, a script passes ``test=``, or a task reads ``site.is_final_test``."""

    threshold_for: dict[str, float] | None = None
    """For two classes: the ``sensitivity`` or ``specificity`` for which the threshold is read from the evaluation of
    the chosen model, such as ``{ sensitivity = 0.85 }``. It is stored with that model. Unset: a probability of 0.5."""

    external_sites: tuple[str, ...] | None = None
    """Ids of the sites that do not train, and only test the chosen model on all their examples, without masks."""

    group_name: str | None = None
    """The word for one group of rows in the tables, such as ``"machine"``. Unset: ``group`` for code that returns
    ``"groups"``, and otherwise ``patient``."""

    def __post_init__(self) -> None:
        check_bounds(self, "evaluation.")
        if self.threshold_for is not None:
            if list(self.threshold_for) not in (["sensitivity"], ["specificity"]):
                problem = "evaluation.threshold_for must have either sensitivity or specificity"
                raise ConfigError(problem, hint="threshold_for = { sensitivity = 0.85 }")
            for name, target in self.threshold_for.items():
                check_range(f"evaluation.threshold_for.{name}", target, above=0, below=1)
        object.__setattr__(self, "external_sites", tuple(dict.fromkeys(self.external_sites or ())) or None)
        for site in self.external_sites or ():
            check_site_name(site)
        if self.group_name is not None and not (0 < len(self.group_name) <= 40 and self.group_name.isprintable()):
            raise ConfigError("evaluation.group_name must be 1 to 40 printable characters", hint='"machine"')
        for name, direction in (self.directions or {}).items():
            if direction not in ("lower", "higher"):
                raise ConfigError(f'evaluation.directions.{name} is {direction!r}, must be "lower" or "higher"')


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SecAggSection:
    """The ``[secagg]`` table: the settings of secure aggregation."""

    profile: str = "standard"
    """Encoding of the masked vectors: ``standard`` (4 bytes per parameter) or ``packed16`` (2 bytes). ``thin``
    sends about 1 byte per parameter in each direction from round 2 on, and is lossy."""

    suite: str = AES_SUITE
    """Cipher suite; the one with ChaCha20 is for processors without AES instructions."""

    clip: Annotated[float, Range(above=0, at_most=1e30)] = Default(1.0)
    """Maximum absolute change of a parameter at one site in one round. Larger values are clipped, with a warning.

    Unset: nothing is clipped. Each tensor's range starts at 1, and then follows its updates.
    """

    clip_grows: bool | None = None
    """Set by fedfleet in a stored configuration, to record that the run file did not write ``clip``."""

    l2_clip: NonNegative = 0.0
    """Bound on the L2 norm of one site's update, applied before ``clip``; 0 disables it."""

    weight_cap: Annotated[int, Range(at_least=0, at_most=2**31)] = DefaultInt(10_000)
    """Number of examples at which a site's weight is capped; below it, weights are proportional. 0: equal weights.

    Unset: the sites' total, so that no weight is capped; see ``count_rows``.
    """

    count_rows: bool | None = None
    """Count the sites' rows with a masked query before round 1, and use their total as ``weight_cap``. Unset:
    true, unless ``weight_cap`` is set."""

    metrics: tuple[str, ...] = ("loss", "accuracy")
    """Metrics whose mean over all sites is revealed, besides ``evaluation.best_by``. A list that you write
    is complete. Unset: also ``mae`` and the names that are written in the task's code."""

    only_listed: bool | None = None
    """Set by fedfleet in a stored configuration, to record that the run file wrote the default list of ``metrics``."""

    max_dropout_fraction: Share = 1.0
    """Maximum fraction of sites that may drop out between the key exchange and the sum."""

    stage_deadline_s: Positive = 120.0
    """Timeout, in seconds, of each protocol stage that does not include training. Time behind another run does not
    count. Unless the value is below the default, a site that is starting or working gets as long as for training."""

    def __post_init__(self) -> None:
        grows = isinstance(self.clip, Default) if self.clip_grows is None else self.clip_grows
        object.__setattr__(self, "clip_grows", (grows and self.clip == 1) or None)
        object.__setattr__(self, "clip", float(self.clip))
        profile_named(self.profile)
        if self.suite not in SUITES:
            raise unknown("secagg.suite", self.suite, SUITES)
        check_bounds(self, "secagg.")

    @property
    def is_thin(self) -> bool:
        """Whether the run has thin transfers."""
        return self.profile == THIN

    @property
    def ring(self) -> Profile:
        """The profile of the run's sums. A thin run chooses another only for its updates from round 2 on."""
        return profile_named("standard" if self.is_thin else self.profile)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class JournalConfig:
    """The ``[journal]`` table: what is retained on disk beyond what a resume needs."""

    keep_updates: bool = False
    """Keep each site's update after its round was committed."""

    keep_models: PositiveInt = 2
    """Number of most recent model checkpoints to keep. One is enough to resume."""

    keep_best: bool | None = None
    """Also keep the model of the best round, as ``evaluation.best_by`` selects it. Unset: if rounds are
    evaluated, except with ``[privacy]``, where only the ε of the whole run covers the choice."""

    def __post_init__(self) -> None:
        check_bounds(self, "journal.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DataSection:
    """The ``[data]`` table: statistics that are computed over all sites before round 1, and applied at every site."""

    scale: Literal["site", "all"] = "site"
    """Source of the mean and standard deviation that standardise each column: ``site`` for each site's own rows, or
    ``all`` for global standardisation, so that a feature has the same meaning at every site. Unset: ``all`` if
    a run without ``[privacy]`` needs statistics that ``[task]`` does not list."""

    categories: Literal["listed", "found"] = "listed"
    """Which values of ``task.categories`` get an input: all ``listed``, or those ``found`` in ``min_count`` rows."""

    classes: Literal["listed", "found"] = "listed"
    """Which of ``task.classes`` get an output: all ``listed``, or those ``found`` at one site or more."""

    min_count: PositiveInt = 10
    """Minimum number of rows, over all sites, for a category value to be ``found``. Rarer values count as "other"."""

    cohort: ShareOrCount = 1.0
    """Number of sites to query: a fraction of the online sites (``0.5``) or a count (``200``). ``round.quorum`` of them
    must reply."""

    training_only: bool | None = None
    """Leave each site's evaluation rows out of the statistics, as any ``[holdout]`` does. Unset: true."""

    optional: bool | None = None
    """Use the sites that answer, however few, with a warning. The run fails only if none can."""

    def __post_init__(self) -> None:
        check_bounds(self, "data.")

    @property
    def needs_query(self) -> bool:
        """Whether these settings need a query before the first round."""
        return self.scale == "all" or "found" in (self.categories, self.classes)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AnalysisSection:
    """The ``[analysis]`` table: settings of the tasks that are fitted from sums, such as ``glm``."""

    confidence: Annotated[float, Range(at_least=0.5, at_most=0.999999)] = 0.95
    """The level of confidence intervals and bands."""

    min_cell: PositiveInt = 5
    """The centre publishes no result that rests on a non-zero total count below this. The largest `data.min_cell`
    of the sites' policies applies if it is larger; otherwise 1 disables the check."""

    quorum: ShareOrCount = 1.0
    """The sites that must take part: a fraction of those that are asked, or a count. By default all, so that a site's
    problem does not silently change the study population."""

    def __post_init__(self) -> None:
        check_bounds(self, "analysis.")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class MeasureSection:
    """The ``[measure]`` table: a query that runs instead of training. ``fl data`` and ``fl model`` write it."""

    question: Literal["readiness", "statistics", "evaluation", "vote"]
    """The query: ``readiness`` validates each site's data, ``statistics`` describes the columns, ``evaluation``
    evaluates models, and ``vote`` checks whether the sites' owners accept a model."""

    models: tuple[ModelPath, ...] = ()
    """Files of the models to evaluate, or of the one to vote on."""

    metrics: tuple[str, ...] = ("loss", "accuracy")
    """The task metrics that sites report, in addition to those in ``evaluation.metrics``."""

    cohort: ShareOrCount | None = None
    """Number of sites to query: a fraction of the online sites (``0.5``) or a count (``20``). Unset: all."""

    quorum: ShareOrCount | None = None
    """Minimum number of replies: a fraction of the queried sites, or a count. Unset: one."""

    model_options: tuple[dict[str, Any], ...] | None = None
    """For models of different architectures: one table per model with its own values of keys of ``[task]``, such as
    ``hidden``. A key that only another model's table has takes its default."""

    wait_for_sites: bool | None = None
    """Whether to wait for ``round.min_online`` sites and their training windows, as a round does. Unset: the query
    starts as soon as one site is online."""

    counts: Literal["exact", "rounded", "none"] | None = None
    """What a ``readiness`` query counts: each site's rows, people and missing values (``exact``, the default; nothing
    with ``[secagg]``), rows that each site rounds down to tens (``rounded``, summed with ``[secagg]``), or ``none``."""

    count_sites: tuple[str, ...] | None = None
    """With ``counts = "rounded"``: count only at these sites if all of them are ready, so that a masked sum can be
    compared with an earlier one."""

    on: Literal["test", "external"] | None = None
    """What an evaluation uses instead of the evaluation sets: the ``test`` sets of a run with a final test, or all
    examples of the ``external`` sites in ``round.sites``, which have not trained the model."""

    selected_sites: tuple[str, ...] | None = None
    """The enrolled sites that an evaluation or vote is meant for, online or not. The centre sets it at submission."""

    def __post_init__(self) -> None:
        if (self.question in ("evaluation", "vote")) != bool(self.models):
            raise ConfigError(
                "measure.models is required for the queries evaluation and vote, and not allowed for others",
                hint="use fl model evaluate",
            )
        if self.question == "vote" and len(self.models) > 1:
            raise ConfigError(
                f"measure.models names {len(self.models)} models, but a vote takes one",
                hint="use fl model vote",
            )
        if self.model_options is not None and len(self.model_options) != len(self.models):
            raise ConfigError("measure.model_options must have one table for each of measure.models")
        if self.on and (self.question != "evaluation" or (self.on == "external" and len(self.models) > 1)):
            raise ConfigError("measure.on applies to an evaluation, and at external sites to that of one model")
        if self.counts and self.question != "readiness":
            raise ConfigError("measure.counts applies only to the query readiness", hint="leave it out")
        if self.count_sites is not None and self.counts != "rounded":
            raise ConfigError('measure.count_sites requires measure.counts = "rounded"')
        for site in self.count_sites or ():
            check_site_name(site)
        check_bounds(self, "measure.")
