"""The properties of each built-in task and analysis. Other modules ask for a property, and never compare a name.

The declarations are plain data in a low layer, because run files and policies are validated without importing the
tasks, their table readers or torch.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any, Literal


@dataclasses.dataclass(frozen=True, kw_only=True)
class TaskSpec:
    """The properties of a task. The defaults describe a custom one.

    Attributes:
        path: The class, as ``module:Class``.
        computes: The sentence in an owner's review. Its fields are keys of ``[task]``, or ``regression``.
        computes_overall: The sentence for a model without columns, if there can be one.
        outcome: The type of the target. Where there are two, ``task.classes`` selects classes; with ``family``,
            ``task.family`` selects two classes or a number.
        class_count: The number of classes if ``task.classes`` is unset; ``None`` if the run file does not show it.
        reads_files: It has the option ``encoding`` for a site's text files.
        lists_classes_from_path: Without ``task.classes``, the classes are the folders of ``task.path``.
        metrics: The only metrics that apply, if those of classification and regression do not. Empty if the result
            does not predict.
        model_options: The options that change only the model, not the test set (``fl.tasks.registry.comparison``).
            None is a path, because the centre authorises paths only in ``[task]``.
        keeps_incomplete_rows: The choice of columns does not decide which rows of a table are used.
        identity_has_options: Under differential privacy, the options are part of an example's identity.
        standardises: Columns are scaled with ``task.scale``, and a regression's loss is the mean squared error in
            units of ``task.target_std``. ``[data]`` can compute both.
        model_size: Selects the step size and clipping norm in ``fl.runfile.privacy_defaults``.
        other_sizes: Each other size, with the option and the values that select it; ``None`` is unset.
    """

    path: str = ""
    computes: str = ""
    computes_overall: str = ""
    outcome: Literal["classes", "classes_or_number", "classes_or_text", "family", "time"] | None = None
    class_count: int | None = None
    reads_files: bool = True
    lists_classes_from_path: bool = False
    metrics: tuple[str, ...] | None = None
    model_options: tuple[str, ...] = ()
    keeps_incomplete_rows: bool = False
    identity_has_options: bool = True
    standardises: bool = False
    model_size: str = "mlp"
    other_sizes: tuple[tuple[str, str, tuple[object, ...]], ...] = ()

    @property
    def has_model(self) -> bool:
        """Whether the result predicts, so that it can be evaluated and registered."""
        return self.metrics != ()

    @property
    def has_split_categories(self) -> bool:
        """Whether ``task.split_categories`` makes the test set independent of the model's categories."""
        return "split_categories" in self.model_options


@dataclasses.dataclass(frozen=True, kw_only=True)
class AnalysisSpec(TaskSpec):
    """The properties of a task that is fitted from sums.

    Attributes:
        stored_as: Its name in the digests of sites' ledgers. It never changes, also if the class moves.
        discloses: What the centre receives; see ``docs/analyses-disclosure.md``.
        sends: ``discloses`` in sentences, for a reader who is no statistician.
        title: Its name for that reader.
        needs_opt_in: It discloses so much that ``fl site policy check`` reports a policy that lists it.
        max_sums: The default of ``analyses.max_sums``.
        why_not_private: Why it refuses ``[privacy]``; empty if it implements ``Analysis.private_query``.
        private_hint: The hint of that error.
        not_private: The options that refuse ``[privacy]``, although the analysis supports it.
        holds_out: It has a test set by default.
        is_logistic: A target without other classes is read as 0 or 1.
        has_intervals: Its estimates have confidence intervals, unless they are penalised.
        statistic: The heading of the test statistic of coefficients that have no ratio.
        formula_sets_by: The right side of its formula gives ``task.by`` instead of covariates.
        has_parts: It runs the analyses of ``task.analyses``, and a policy judges those instead.
    """

    discloses: str
    stored_as: str = ""
    sends: str = ""
    title: str = ""
    needs_opt_in: bool = False
    max_sums: int = 200
    why_not_private: str = "nothing bounds one record's influence on its sums"
    private_hint: str = "leave the table out"
    not_private: tuple[str, ...] = ()
    holds_out: bool = False
    is_logistic: bool = False
    has_intervals: bool = True
    statistic: str = "statistic"
    formula_sets_by: bool = False
    has_parts: bool = False


ANALYSES: Mapping[str, AnalysisSpec] = {
    "glm": AnalysisSpec(
        path="fl.analyses.glm:GLM",
        stored_as="fl.analyses.glm:GLM",
        computes="A {regression} estimates how {target} depends on {columns}.",
        computes_overall="A {regression} estimates the overall level of {target}.",
        title="regression",
        sends="A regression sends sums over the rows. They contain a person's values if nobody else is in that person's"
        " category.",
        outcome="family",
        model_options=("ridge", "robust"),
        discloses="sums of products of the columns, which contain a person's record if nobody else is in their "
        "category",
        why_not_private="clipping and noise would invalidate its confidence intervals and p-values",
        private_hint='for a private linear model without intervals, use the task "tabular" with hidden = []',
        is_logistic=True,
        statistic="t",
    ),
    "cox": AnalysisSpec(
        path="fl.analyses.cox:Cox",
        stored_as="fl.analyses.cox:Cox",
        computes="A Cox regression estimates how the time ({time}) until {event} depends on {columns}.",
        title="Cox regression",
        sends="A Cox regression sends sums over the people still under observation. They can single out a person in a "
        "rare category.",
        outcome="time",
        metrics=("c_index",),
        model_options=("ridge", "robust"),
        discloses="sums of products of the columns over risk sets, which can single out a person in a rare category",
        why_not_private="its partial likelihood is not a sum over records, so clipping cannot bound one record's "
        "influence",
        private_hint='leave the table out, or use the task "kaplan_meier"',
    ),
    "kaplan_meier": AnalysisSpec(
        path="fl.analyses.kaplan_meier:KaplanMeier",
        stored_as="fl.analyses.kaplan_meier:KaplanMeier",
        computes="A survival curve (Kaplan-Meier) shows the time ({time}) until {event}, in steps of {step} up to "
        "{until}.",
        title="survival curves",
        sends="A survival curve sends, for each group and time interval, how many people had the event or left "
        "observation.",
        outcome="time",
        metrics=(),
        discloses="the numbers of events and censorings in every group and interval, which are often 1",
        why_not_private="",
        not_private=("entry", "times", "formula"),
        formula_sets_by=True,
    ),
    "table_one": AnalysisSpec(
        path="fl.analyses.table_one:TableOne",
        stored_as="fl.analyses._table_one:TableOne",
        computes="A table describes {columns} with counts, averages and quartiles.",
        title="baseline tables (Table 1)",
        sends="A descriptive table sends counts, averages and histograms for each group. A bar of a histogram, or a "
        "group's number of missing values, is often 1.",
        metrics=(),
        discloses="counts, means and histograms of each column in every group, in which a count is often 1",
        private_hint="leave the table out, or use fl data describe with the task tabular",
        has_intervals=False,
    ),
    "gbdt": AnalysisSpec(
        path="fl.analyses.gbdt.task:BoostedTrees",
        stored_as="fl.analyses.gbdt.task:BoostedTrees",
        computes="Decision trees are trained to predict {target} from {columns}.",
        title="boosted trees",
        sends="Decision trees send detailed histograms. Many people are alone in a cell, which shows their outcome.",
        outcome="classes_or_number",
        model_options=("trees", "depth", "learning_rate", "bins", "bins_per_sum", "min_leaf", "l2", "growth"),
        keeps_incomplete_rows=True,
        discloses="histograms of every tree node, in which many rows are alone in a cell, and so their outcomes",
        needs_opt_in=True,
        max_sums=1000,
        why_not_private="its splits need exact histograms, and trees with private splits are no better than a linear "
        "model",
        private_hint='leave the table out, or use the task "tabular"',
        holds_out=True,
        is_logistic=True,
        has_intervals=False,
    ),
    "study": AnalysisSpec(
        path="fl.analyses.study:Study",
        stored_as="fl.analyses._study:Study",
        metrics=(),
        discloses="the sums of each of its analyses",
        why_not_private="its analyses are fitted together from exact sums",
        private_hint='leave the table out, or run the task "kaplan_meier" alone',
        has_parts=True,
    ),
}

_STATISTICS = ("scale", "shares", "target_mean", "target_std")

TASKS: Mapping[str, TaskSpec] = {
    **dict(sorted(ANALYSES.items())),
    "digits": TaskSpec(
        reads_files=False,
        path="fl.tasks.builtin.digits:Digits",
        computes="A demonstration model is trained to recognise handwritten digits.",
        outcome="classes",
        class_count=10,
        model_options=("network", "hidden", "normalisation", "centred"),
        identity_has_options=False,
        other_sizes=(("linear", "network", ("linear",)), ("large", "network", ("cnn", None))),
    ),
    "images": TaskSpec(
        path="fl.tasks.builtin.images:Images",
        computes="A neural network is trained to classify this site's images.",
        outcome="classes",
        lists_classes_from_path=True,
        model_options=("width", "normalisation", "size", "channels", "window", "ground", "fine_tune"),
        model_size="large",
    ),
    "tabular": TaskSpec(
        path="fl.tasks.builtin.tabular:Tabular",
        computes="A model is trained to predict {target} from {columns}.",
        outcome="classes_or_number",
        model_options=("hidden", "normalisation", "missing", "split_categories", *_STATISTICS),
        keeps_incomplete_rows=True,
        standardises=True,
        other_sizes=(("linear", "hidden", ([], ())),),
    ),
    "text": TaskSpec(
        path="fl.tasks.builtin.text:Text",
        computes="A language model is trained further on this site's texts.",
        outcome="classes_or_text",
        class_count=0,
        model_options=("rank", "alpha", "lora_factors", "target_modules", "dtype", "keep_head"),
        model_size="large",
    ),
}

CUSTOM = "custom"

ANALYSIS_KINDS: Mapping[str, AnalysisSpec] = {
    **{name: spec for name, spec in ANALYSES.items() if not spec.has_parts},
    CUSTOM: AnalysisSpec(
        title="custom analyses",
        discloses="whatever sums its code computes",
        why_not_private="nothing bounds one record's influence on a custom analysis's sums",
    ),
}
"""The values of ``analyses.allow`` in an owner's policy."""


def spec_of(task: Mapping[str, Any]) -> TaskSpec:
    """Return the properties of the task that a ``[task]`` table names. The table need not be valid."""
    return TASKS.get(str(task.get("name"))) or TaskSpec()


def analysis_spec(name: str) -> AnalysisSpec:
    """Return the properties of a built-in analysis, or for any other name those of a custom one."""
    return ANALYSES.get(name, ANALYSIS_KINDS[CUSTOM])


def stored_name(analysis: type) -> str:
    """Return the name of an analysis's class in the digests of sites' ledgers."""
    path = f"{analysis.__module__}:{analysis.__qualname__}"
    return next((spec.stored_as for spec in ANALYSES.values() if spec.path == path), path)


def tables_of(task: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return a ``[task]`` table, or a study's analyses as written, over its shared keys. They need not be valid."""
    parts = task.get("analyses")
    if not (analysis_spec(str(task.get("name"))).has_parts and isinstance(parts, list | tuple)):
        return [task]
    shared = {key: value for key, value in task.items() if key not in ("name", "analyses")}
    return [{**shared, **part} for part in parts if isinstance(part, Mapping)]


def kinds_in(task: Mapping[str, Any]) -> list[str]:
    """Return the built-in kinds of analysis that a ``[task]`` table runs."""
    names = [table.get("name") for table in tables_of(task)]
    return [kind for kind in ANALYSIS_KINDS if kind in names and kind != CUSTOM]
