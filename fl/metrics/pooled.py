"""Pooled evaluation metrics that are not means over examples, such as F1, AUROC, sensitivity, calibration and R².

Averaging the sites' values would be wrong: a site without a positive case, for example, has no recall. Instead, the
training loop computes sufficient statistics (*sums*) at each site, and the server adds them up and computes the metric
of the pooled examples. For AUROC and AUPRC, the sums are histograms of each class's log odds. Scores in one bin count
as ties; ``fl.metrics.score_bins`` keeps their effect small.

A site with ``data.min_cell`` merges bins and withholds small counts, and says so in its sums. A metric that this could
bend has no value, except that the AUROC is then named as approximate.

Under secure aggregation, the sums have names that are fixed in advance for the whole cohort (``layout``).

Shape letters: N examples, C classes.
"""

from __future__ import annotations

import difflib
import functools
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from fl.arrays import F64, I64
from fl.config import unknown
from fl.config.key_matching import closest
from fl.config.task_specs import ANALYSES, spec_of
from fl.errors import ConfigError, TaskError
from fl.metrics import APPROXIMATE_AUROC, decisions, diagnostic, example_parts, merged_bins, score_bins
from fl.metrics.diagnostic import CURVE, MATRIX, TABLE_OF, Tables, mean
from fl.metrics.score_bins import BINS
from fl.system.text import counted

CLASSIFICATION_METRICS, REGRESSION_METRICS = ("balanced_accuracy", "f1", "auroc", "auprc"), ("rmse", "r2")
"""The classification and regression metrics that a run file can request, besides those of ``diagnostic``."""

RANKING_METRICS = ("auroc", "auprc")
"""The metrics that depend only on the order of the scores."""

MEAN_METRICS = ("loss", "accuracy", "mae")
"""The metrics that built-in tasks report without ``evaluation.metrics``, as far as they apply."""

NEED_COUNTS = {"balanced_accuracy", "f1", *diagnostic.OF_MATRIX, MATRIX}
NEED_HISTOGRAMS = {"auroc", "auprc", "calibration_error", CURVE}

Sums = Mapping[str, float]
"""Sums over examples, by name; a missing sum is 0."""

BAD = "bad"
"""The name of the sum that counts examples with non-finite model outputs."""

NO_DENOMINATOR = "its denominator is 0 on the evaluation set"

TIED, UNEQUAL = "tied", "unequal"
"""The names of the two sums of ``score_bins.ties``, over all classes."""

MERGED = "merged"
"""The name of the sum of ``data.min_cell`` over the sites that have merged small counts of their histograms."""

MERGED_PEOPLE = "merged_people"
"""Counts those of them whose minimum counts people, so that any number of examples may have moved."""

WITHOUT_COUNTS, WITHOUT_SCORES = "without_counts", "without_scores"
"""Count the sites that send no confusion counts, or no histograms, because a class is small there."""

WITHHELD_COUNTS, WITHHELD_MATRIX = "withheld_counts", "withheld_matrix"
"""Count the unmasked sites that withhold their confusion counts, or only their matrix. That depends on their results,
so the other sites' total would be biased."""

SUPPRESSION_SUMS = (MERGED, MERGED_PEOPLE, WITHOUT_COUNTS, WITHOUT_SCORES, WITHHELD_COUNTS, WITHHELD_MATRIX)

OWN_SCORES = "own_scores"
"""Counts the sites whose scores are no log odds."""

RISKS, RISK_ERROR2 = "risks", "risk_error2"
"""The number of examples behind the Brier score, and the sum of their squared errors."""

MERGED_BINS = (
    f"sites merge small counts of scores (data.min_cell), which can move it by more than {merged_bins.TOLERANCE}"
)
SMALL_CELLS = "a site withholds small confusion counts (data.min_cell), which it sends only with secure aggregation"
SMALL_CLASSES = "each site withholds its counts, because a class has fewer cases than its data.min_cell"
FEW_SITES = "fewer than three sites contribute to it, so its sum would reveal a site's own"
UNCOUNTED = "its present contributors had not been counted, so its sum might have revealed a site's own"
WITHHELD_CAUSES = (MERGED_BINS, SMALL_CELLS, SMALL_CLASSES, FEW_SITES, UNCOUNTED)
"""The causes for which a metric has no value although the model and the data are valid."""

MAX_CLASSES = 100
"""The maximum number of classes for AUROC and AUPRC, and for class counts under secure aggregation."""

MAX_MODEL_CLASSES = 1 << 20
"""Bounds the work that a site's claim about the number of classes can cause."""

OUTPUTS = "outputs"
"""The name of the sum that holds the model's number of classes times the number of examples."""


def class_sum_name(number: int) -> str:
    """Return the name of the sum that counts the examples of a class."""
    return f"class{number}"


CLASS_SUMS = (OUTPUTS, *map(class_sum_name, range(MAX_CLASSES)))
"""The names of all sums in a class count."""
KNOWS_OUTPUTS = class_sum_name(0)
"""A script counts no classes, so this sum counts the sites whose evaluation shows the number of outputs."""


def with_tables(names: Sequence[str], task: Mapping[str, Any] | None = None) -> tuple[str, ...]:
    """Add the tables that some metrics need, unless the ``[task]`` is a custom one; see ``diagnostic.TABLE_OF``.

    Example:
        >>> with_tables(["brier", "f1"])
        ('brier', 'f1', 'calibration_curve')
    """
    if task and ":" in str(task.get("name")):
        return tuple(names)
    return tuple(dict.fromkeys([*names, *(TABLE_OF[name] for name in names if name in TABLE_OF)]))


def of_classes(names: Iterable[str], sums: Sums | None = None) -> list[str]:
    """Return the built-in classification metrics and tables among ``names``.

    With an evaluation's ``sums``, they include the ``derivable`` ones that the sites have derived.
    """
    names = list(names)
    known = (*CLASSIFICATION_METRICS, MATRIX, CURVE)
    derived = [name for name in derivable(names) if sums and num_classes(sums) and not sums.get(f"{name}/below")]
    return [name for name in names if name in known or TABLE_OF.get(name) in names or name in derived]


def derivable(names: Iterable[str]) -> list[str]:
    """Return the metrics that a site derives from labels and logits, unless the task has a ratio of that name.

    Example:
        >>> derivable(["auroc", "sensitivity", "brier", "calibration_curve"])
        ['sensitivity']
    """
    names = list(names)
    return [name for name in names if name in TABLE_OF and TABLE_OF[name] not in names]


def defaults(task: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the default of ``evaluation.metrics`` for a ``[task]`` table. Only analyses have one.

    Example:
        >>> defaults({"name": "glm", "family": "poisson"}), defaults({"name": "tabular"})
        (('poisson_deviance', 'rmse', 'r2'), ())
    """
    if (own := spec_of(task).metrics) is not None:
        return own
    if task.get("name") not in ANALYSES:
        return ()
    if not _is_regression(task):
        return ("auroc",)
    has_counts = task.get("family") in ("poisson", "quasipoisson")
    return ("poisson_deviance", *REGRESSION_METRICS) if has_counts else REGRESSION_METRICS


def check(names: Sequence[str], task: Mapping[str, Any]) -> None:
    """Reject metrics that are invalid for a task.

    Args:
        names: The metrics in ``evaluation.metrics``.
        task: The ``[task]`` table.

    Raises:
        ConfigError: If a metric is unknown or repeated, or does not suit the task (classification or regression).
    """
    is_own, of_tables = ":" in str(task.get("name")), (*TABLE_OF, MATRIX, CURVE)
    known = (*CLASSIFICATION_METRICS, *REGRESSION_METRICS, *(() if is_own else of_tables))
    if twice := next((name for name in names if names.count(name) > 1), None):
        raise ConfigError(f"evaluation.metrics names {twice} twice")
    for name in names:
        if name in MEAN_METRICS:
            raise ConfigError(f"evaluation.metrics names {name}, which is reported by default", hint="leave it out")
        if name in defaults(task):
            continue
        if spec_of(task).metrics is not None:
            hint = f"available: {', '.join(defaults(task))}" if defaults(task) else "leave evaluation.metrics out"
            raise ConfigError(f"the metric {name} does not apply to the task {task['name']}", hint=hint)
        if name not in known:
            error = unknown("metric", name, known)
            is_near = closest(name, known) and difflib.get_close_matches(name, known)  # not dice_f1
            if not is_own or is_near or not name.isidentifier():
                raise error
        elif not is_own and (name in REGRESSION_METRICS) != _is_regression(task):
            fitting = ", ".join(REGRESSION_METRICS if _is_regression(task) else (*CLASSIFICATION_METRICS, *TABLE_OF))
            what = "a number" if _is_regression(task) else "classes"
            raise ConfigError(f"the task predicts {what}, so {name} does not apply", hint=f"available: {fitting}")


def check_class_weights(weights: Sequence[float] | None, task: Mapping[str, Any]) -> None:
    """Check class weights against ``task.classes``. If the run file lists no classes, the sites check them instead.

    Args:
        weights: ``training.class_weights``; an empty sequence for ``balanced``.
        task: The ``[task]`` table.

    Raises:
        ConfigError: If the task is a regression, or the numbers of weights and classes differ.
    """
    if weights is None:
        return
    if _is_regression(task):
        raise ConfigError("training.class_weights is set, but the task predicts a number", hint="leave it out")
    classes = task.get("classes")
    if weights and isinstance(classes, (list, tuple)) and len(weights) != len(classes) and ":" not in str(task["name"]):
        raise ConfigError(
            f"training.class_weights has {counted(len(weights), 'weight')}, "
            f"but task.classes has {len(classes)} classes",
            hint="give one weight per class, in the same order",
        )


def _is_regression(task: Mapping[str, Any]) -> bool:
    if spec_of(task).outcome == "family":
        return str(task.get("family", "binomial")) != "binomial"
    return spec_of(task).outcome == "classes_or_number" and not task.get("classes")


def class_count(task: Mapping[str, Any]) -> int:
    """Return the number of classes of a ``[task]`` table; 0 if it has none, or does not list them."""
    if spec_of(task).outcome == "family":
        return 0 if _is_regression(task) else 2
    return len(names) if isinstance(names := task.get("classes"), (list, tuple)) else 0


def may_have_two_classes(task: Mapping[str, Any]) -> bool:
    """Whether a built-in ``[task]`` table has two classes, or leaves their number to the data."""
    return not _is_regression(task) and class_count(task) in (0, 2)


def check_scores(names: Iterable[str], scores_NC: F64, targets_N: I64) -> None:
    """Raise a ``TaskError`` unless there is a score for each class, and a class for each example."""
    if scores_NC.ndim != 2 or scores_NC.shape[1] < 2 or targets_N.shape != scores_NC.shape[:1]:
        raise TaskError(
            f"{', '.join(sorted(names))} needs a score for each class and the class of each example",
            hint="return them from the task's predictions method",
            public=True,
        )


def classification_sums(names: Iterable[str], scores_NC: F64, targets_N: I64) -> dict[str, float]:
    """Compute the sums for classification metrics.

    Args:
        names: The metrics.
        scores_NC: The model's logits.
        targets_N: The class of each example.

    Raises:
        TaskError: If the shapes do not match.
    """
    wanted = set(names)
    check_scores(wanted, scores_NC, targets_N)
    is_finite = np.isfinite(scores_NC).all(1)
    found: dict[str, float] = {BAD: int((~is_finite).sum())} if not is_finite.all() else {}
    scores_NC, targets_N = scores_NC[is_finite], targets_N[is_finite].astype(np.int64)
    num_classes = scores_NC.shape[1]
    cells: dict[str, I64] = {"finite": np.asarray(is_finite, np.int64), "actual": targets_N}
    if examples := example_parts.current():
        cells["predicted"] = decisions.predicted(scores_NC)
        examples.cells.append(cells)
        if examples.wants_scores:
            examples.scores.append((scores_NC, targets_N))
    if MATRIX in wanted or derivable(wanted):
        found[f"model{num_classes}"] = len(targets_N)
    if wanted & NEED_COUNTS:
        predicted_N = decisions.predicted(scores_NC)
        for key, classes in (("hit", targets_N[predicted_N == targets_N]), ("there", targets_N), ("said", predicted_N)):
            found |= _nonzero_counts(key, np.bincount(classes, minlength=num_classes))
        if MATRIX in wanted and num_classes <= diagnostic.MAX_MATRIX_CLASSES:
            found |= _nonzero_counts("cell", np.bincount(targets_N * num_classes + predicted_N))
    if wanted & {"brier", *NEED_HISTOGRAMS}:
        if num_classes > MAX_CLASSES:
            raise TaskError(
                f"auroc, auprc and calibration support up to {MAX_CLASSES} classes, but there are {num_classes}",
                public=True,
            )
        odds_NC = _log_odds(scores_NC)
        if "brier" in wanted:
            found |= _brier_sums(odds_NC, targets_N, cells)
        if wanted & NEED_HISTOGRAMS:
            found |= _histogram_sums(odds_NC, targets_N, cells)
    return found


def _brier_sums(odds_NC: F64, targets_N: I64, cells: dict[str, I64]) -> dict[str, float]:
    """Return the sums of the Brier score, and enter the bin of each example's risks in ``cells``."""
    error2 = 0.0
    for label in classes_with_curves(odds_NC.shape[1]):
        cells[f"risk{label}"] = score_bins.default_bins(odds_NC[:, label])
        error2 += float(((risks_of(odds_NC[:, label]) - (targets_N == label)) ** 2).sum())
    return {RISKS: len(targets_N), RISK_ERROR2: error2}


def risks_of(odds_N: F64) -> F64:
    """Return the probabilities that have these log odds."""
    return np.asarray(np.exp(-np.logaddexp(0, -odds_N)))


def _histogram_sums(odds_NC: F64, targets_N: I64, cells: dict[str, I64]) -> dict[str, float]:
    """Return the histograms and their ties, and enter each example's bins in ``cells``."""
    parts = []
    for label in classes_with_curves(odds_NC.shape[1]):
        bins_N = cells[str(label)] = score_bins.bins_of(label, odds_NC[:, label])
        for key, chosen in (("of", targets_N == label), ("not", targets_N != label)):
            parts.append(_nonzero_counts(f"{key}{label}.", np.bincount(bins_N[chosen], minlength=BINS)))
        parts.append(dict(zip((TIED, UNEQUAL), score_bins.ties(bins_N, odds_NC[:, label]), strict=True)))
    return add_sums(parts)


def has_coarse_bins(sums: Sums, *, is_strict: bool = False) -> bool:
    """Whether ties between unequal scores could move the AUROC too far; with ``is_strict``, even if they are few."""
    curves = [curve for curve in histograms(sums).values() if all(part.any() for part in curve)]
    if curves and sums.get(MERGED):
        num_scores = sum(part.sum() for curve in curves for part in curve)
        return bool(sums.get(UNEQUAL, 0.0) > score_bins.MAX_MERGED_TIES * num_scores)
    few_pairs = 0 if is_strict else score_bins.FEW_PAIRS
    return any(score_bins.is_too_coarse(*curve, _unequal_share(sums), few_pairs=few_pairs) for curve in curves)


def has_crowded_bins(sums: Sums, *, is_first: bool) -> bool:
    """Whether so many unequal scores share a bin that finer ones would give a better threshold, for any target."""
    counts_K = np.sum([part for curve in histograms(sums).values() for part in curve] or [np.zeros(BINS)], axis=0)
    is_beyond_range = is_first and counts_K[0] + counts_K[-1] > 0
    return bool(is_beyond_range or sums.get(UNEQUAL, 0.0) > score_bins.MAX_THRESHOLD_TIES * counts_K.sum())


def _unequal_share(sums: Sums) -> float:
    """Return the share of ties that are between unequal scores; all, unless the sites' own ties show otherwise."""
    return sums.get(UNEQUAL, 0.0) / sums[TIED] if sums.get(TIED) and not sums.get(MERGED) else 1.0


def regression_sums(outputs_N: F64, targets_N: F64) -> dict[str, float]:
    """Compute the sums for regression metrics, in the unit of the targets.

    Raises:
        TaskError: If there is not one output for each target.
    """
    if outputs_N.ndim != 1 or outputs_N.shape != targets_N.shape:
        raise TaskError(
            "rmse and r2 need one prediction and one target for each example",
            hint="return them from the task's predictions method",
            public=True,
        )
    is_good = np.isfinite(outputs_N)
    bad = {BAD: int((~is_good).sum())} if not is_good.all() else {}
    outputs_N, targets_N = outputs_N[is_good], targets_N[is_good]
    if examples := example_parts.for_values():
        examples.regression.append((outputs_N, targets_N))
    return {
        **bad,
        "examples": len(targets_N),
        "error2": float(((outputs_N - targets_N) ** 2).sum()),
        "target": float(targets_N.sum()),
        "target2": float((targets_N**2).sum()),
    }


def add_sums(many: Iterable[Sums]) -> dict[str, float]:
    """Add up the sums of several sets of examples."""
    total: dict[str, float] = defaultdict(float)
    for sums in many:
        for name, value in sums.items():
            total[name] += value
    return dict(total)


def values(names: Iterable[str], sums: Sums) -> dict[str, float]:
    """Compute metrics from sums. A metric is NaN if any model output is not finite, or if it is undefined.

    The results match scikit-learn's ``balanced_accuracy_score``, ``f1_score`` (macro), ``roc_auc_score`` and
    ``average_precision_score`` (both one-vs-rest, macro-averaged), ``root_mean_squared_error`` and ``r2_score`` on the
    pooled examples.

    Example:
        >>> one, other = {"there0": 8, "hit0": 8}, {"there1": 2, "hit1": 1}
        >>> values(["balanced_accuracy"], add_sums([one, other]))
        {'balanced_accuracy': 0.75}
    """
    names = list(names)
    found = {}
    for name in (name for name in names if name not in (MATRIX, CURVE)):
        has_no_value = sums.get(BAD) or _withholding(name, sums, names)
        found[_reported_name(name, sums)] = math.nan if has_no_value else _value(name, sums, names)
    return found


def _reported_name(name: str, sums: Sums) -> str:
    return APPROXIMATE_AUROC if name == "auroc" and _can_move(name, sums) else name


def _moved(sums: Sums) -> float:
    """Return how many examples of a class the sites can have moved across a threshold."""
    return math.inf if sums.get(MERGED_PEOPLE) else sums.get(MERGED, 0.0)


def _can_move(name: str, sums: Sums) -> bool:
    return bool(_moved(sums)) and merged_bins.can_move(name, list(histograms(sums).values()), _moved(sums))


def _withholding(name: str, sums: Sums, names: Sequence[str]) -> str:
    """Return the one of ``WITHHELD_CAUSES`` that applies to a metric; empty if none does."""
    if name in NEED_COUNTS and name in of_classes(names, sums):
        if sums.get(WITHHELD_COUNTS):
            return SMALL_CELLS
        return SMALL_CLASSES if sums.get(WITHOUT_COUNTS) and not by_class(sums, "there") else ""
    if name in NEED_HISTOGRAMS and name in of_classes(names, sums):
        if sums.get(WITHOUT_SCORES) and not histograms(sums):
            return SMALL_CLASSES
        return MERGED_BINS if name != "auroc" and _can_move(name, sums) else ""
    return ""


def _left_out(names: Sequence[str], sums: Sums) -> dict[str, int]:
    """Return how many sites each metric omits, if it omits any and is not withheld."""
    found = {}
    for name in of_classes(names, sums):
        if name in (MATRIX, CURVE, "brier") or not (sums.get(WITHOUT_COUNTS) or sums.get(WITHOUT_SCORES)):
            continue
        num_sites = round(sums.get(WITHOUT_COUNTS if name in NEED_COUNTS else WITHOUT_SCORES, 0))
        if num_sites and not _withholding(name, sums, names):
            found[name] = num_sites
    return found


def tables(names: Iterable[str], sums: Sums) -> Tables:
    """Compute the confusion matrix and the calibration curve, if requested and if all model outputs are finite.

    Example:
        >>> tables(["confusion_matrix"], {"model2": 9, "cell0": 6, "cell2": 1, "cell3": 2}).confusion_matrix
        ((6, 0), (1, 2))
    """
    wanted = [] if sums.get(BAD) else list(names)
    has_matrix = MATRIX in wanted and not (sums.get(WITHHELD_COUNTS) or sums.get(WITHHELD_MATRIX))
    cells = by_class(sums, "cell") if has_matrix else {}
    size = min(num_classes(sums), diagnostic.MAX_MATRIX_CLASSES) if cells else 0
    return Tables(
        confusion_matrix=tuple(
            tuple(round(cells.get(row * size + column, 0)) for column in range(size)) for row in range(size)
        ),
        calibration_curve=calibration_curve(sums) if CURVE in wanted else (),
        left_out=_left_out(wanted, sums) or None,
    )


def calibration_curve(sums: Sums) -> tuple[diagnostic.RiskGroup, ...]:
    """Return the points of the calibration curve that merged bins cannot have moved."""
    curves, risks_K = risk_curves(sums)
    return merged_bins.accurate_groups(diagnostic.calibration_curve(curves, risks_K), _moved(sums) * len(curves))


def undefined(names: Iterable[str], sums: Sums) -> frozenset[str]:
    """Return the metrics that are undefined on these examples for any model, as when a site has a single class."""
    return frozenset(undefined_causes(names, sums))


def undefined_causes(names: Iterable[str], sums: Sums) -> dict[str, str]:
    """Return the cause of each metric that is undefined on these examples; nothing if any output is not finite.

    Example:
        >>> undefined_causes(["auroc"], {"not1.1024": 18})
        {'auroc': 'the evaluation set has no positive case'}
    """
    if sums.get(BAD):
        return {}
    names = list(names)
    lacking = (name for name, value in values(names, sums).items() if math.isnan(value))
    return {name: _cause(name if name in names else "auroc", sums, names) for name in lacking}


def _cause(name: str, sums: Sums, names: Sequence[str]) -> str:
    if cause := _withholding(name, sums, names):
        return cause
    if name == "c_index":
        return "no site's evaluation set has an event that precedes another row's time"
    if name not in (*of_classes(names, sums), *REGRESSION_METRICS):
        return NO_DENOMINATOR
    if name in (diagnostic.PPV, diagnostic.NPV) and by_class(sums, "there"):
        return f"the model predicts no {name.partition('_')[0]} case"
    if TABLE_OF.get(name) == MATRIX and by_class(sums, "there"):
        return f"the evaluation set has no {'positive' if name == 'sensitivity' else 'negative'} case"
    if name == "calibration_error" and _lacks_curves(sums):
        return f"with more than two classes, evaluation.metrics must also have {CURVE}"
    if name in RANKING_METRICS and has_coarse_bins(sums):
        return score_bins.TOO_COARSE
    curves = histograms(sums) if name in RANKING_METRICS else {}
    if len(curves) > 1:
        return "all examples of the evaluation set have the same class"
    if curves:  # two classes have one curve, that of the positive class
        [(positives, _)] = curves.values()
        return f"the evaluation set has no {'negative' if positives.any() else 'positive'} case"
    return "the evaluation set is empty"


def _value(name: str, sums: Sums, names: Sequence[str]) -> float:
    table = TABLE_OF[name] if name in TABLE_OF and name in of_classes(names, sums) else None
    if table and name == "brier":
        return sums.get(RISK_ERROR2, 0.0) / sums[RISKS] if sums.get(RISKS) else math.nan
    if table == CURVE:
        return math.nan if _lacks_curves(sums) else diagnostic.calibration_error(*risk_curves(sums))
    if table == MATRIX or name in ("balanced_accuracy", "f1"):
        actual, hit, predicted = (by_class(sums, key) for key in ("there", "hit", "said"))
        if table:
            return diagnostic.proportion(name, actual, hit, predicted, classes_with_curves(num_classes(sums)))
        if name == "balanced_accuracy":
            return mean(hit.get(label, 0) / count for label, count in actual.items())
        return mean(
            2 * hit.get(label, 0) / (actual.get(label, 0) + predicted.get(label, 0))
            for label in sorted({*actual, *predicted})
        )
    if name in RANKING_METRICS and has_coarse_bins(sums):
        return math.nan
    if name in RANKING_METRICS:
        curves = histograms(sums)
        area = auroc if name == "auroc" else functools.partial(_average_precision, unequal=_unequal_share(sums))
        return mean(area(*curves[label]) for label in sorted(curves) if all(part.any() for part in curves[label]))
    if name in REGRESSION_METRICS:
        number, error2 = sums.get("examples", 0), sums.get("error2", 0.0)
        if not number:
            return math.nan
        if name == "rmse":
            return math.sqrt(error2 / number)
        spread = sums.get("target2", 0.0) - sums.get("target", 0.0) ** 2 / number
        return 1 - error2 / spread if spread > 0 else float(error2 == 0)
    below = sums.get(f"{name}/below", 0.0)
    return sums.get(f"{name}/above", 0.0) / below if below else math.nan


def _lacks_curves(sums: Sums) -> bool:
    """Whether the masked sum had room for only two classes; see ``layout``."""
    return num_classes(sums) > 2 and len(histograms(sums)) == 1


def num_classes(sums: Sums) -> int:
    """Return the model's number of classes, which is part of the name of one sum; 0 without examples."""
    return min(max(by_class(sums, "model"), default=0), MAX_MODEL_CLASSES)


def risk_curves(sums: Sums) -> tuple[list[tuple[F64, F64]], F64]:
    """Return the histograms that have examples, and the predicted risk at the centre of each bin."""
    curves = [curve for _, curve in sorted(histograms(sums).items()) if (curve[0] + curve[1]).sum() > 0]
    return curves, risks_of(score_bins.default_centres())


def auroc(positives: F64, negatives: F64) -> float:
    """Return the probability that a positive example scores higher than a negative one; ties count half."""
    below = np.cumsum(negatives) - negatives
    return float((positives * (below + negatives / 2)).sum() / (positives.sum() * negatives.sum()))


def _average_precision(positives: F64, negatives: F64, unequal: float) -> float:
    """Return the precision at each bin, from the highest score down, weighted by the recall that the bin adds.

    The order of unequal scores within a bin is unknown, so their precision is taken at its midpoint. Equal scores pass
    a threshold together. ``unequal`` is the share of the former.
    """
    positives, negatives = positives[::-1], negatives[::-1]
    shares = score_bins.unequal_shares(positives + negatives, unequal)
    true_positives = np.cumsum(positives) - shares * (positives - 1) / 2
    false_positives = np.cumsum(negatives) - shares * negatives / 2
    has_positives = positives > 0
    precisions = true_positives[has_positives] / (true_positives + false_positives)[has_positives]
    return float(positives[has_positives] @ precisions / positives.sum())


def _log_odds(scores_NC: F64) -> F64:
    """Return ``log(p / (1 - p))`` of each class, where p is the softmax of the scores."""
    if scores_NC.shape[1] == 2:  # exact in any unit
        return np.asarray(scores_NC - scores_NC[:, ::-1])
    rows, top_N = np.arange(len(scores_NC)), scores_NC.argmax(1)
    highest_N = scores_NC[rows, top_N]
    shifted_NC = scores_NC - highest_N[:, None]
    parts_NC = np.exp(shifted_NC)
    whole_N1 = parts_NC.sum(1, keepdims=True)
    with np.errstate(divide="ignore"):  # only for the top class, which is recomputed below
        odds_NC = shifted_NC - np.log(np.maximum(whole_N1 - parts_NC, 0))
    others_NC = scores_NC.copy()
    others_NC[rows, top_N] = -np.inf
    second_N = others_NC.max(1)
    rest_N = np.exp(others_NC - second_N[:, None]).sum(1)
    odds_NC[rows, top_N] = highest_N - second_N - np.log(rest_N)
    found: F64 = odds_NC
    return found


def classes_with_curves(number: int) -> Sequence[int]:
    """Return the classes that have a curve. Of two classes only the second has one; the first's is its mirror image."""
    return range(1 if number == 2 else 0, number)


def _nonzero_counts(key: str, counts: I64) -> dict[str, float]:
    return {f"{key}{place}": int(counts[place]) for place in np.flatnonzero(counts)}


def by_class(sums: Sums, key: str) -> dict[int, float]:
    found = {int(name[len(key) :]): value for name, value in sums.items() if _is_count(name, key) and value}
    return dict(sorted(found.items()))


def _is_count(name: str, key: str) -> bool:
    return name.startswith(key) and name[len(key) :].isdecimal()


def histograms(sums: Sums) -> dict[int, tuple[F64, F64]]:
    """Return each class's score histograms of positive and negative examples."""
    found: dict[int, tuple[F64, F64]] = defaultdict(lambda: (np.zeros(BINS), np.zeros(BINS)))
    for name, value in sums.items():
        if located := _histogram_bin(name):
            number, part, place = located
            found[number][part][place] = value
    return found


@functools.lru_cache(maxsize=1 << 16)
def _histogram_bin(name: str) -> tuple[int, int, int] | None:
    """Return the class, 0 for its positive examples or else 1, and the bin; ``None`` for any other sum."""
    key, _, place = name.partition(".")
    for part, begins in enumerate(("of", "not")):
        if _is_count(key, begins) and place.isdecimal():
            return int(key[len(begins) :]), part, int(place)
    return None


# ---- with secure aggregation ----


def layout(names: Sequence[str], classes: int) -> dict[str, bool]:
    """Return the names of all possible sums, which do not depend on a site's data, and whether each is a count.

    Args:
        names: The metrics.
        classes: The model's number of classes; 0 for regression, or if it is unknown.
    """
    if not names:
        return {}
    return dict.fromkeys(_count_names(names, classes), True) | dict.fromkeys(_unbounded(names), False)


def _count_names(names: Sequence[str], classes: int) -> Iterator[str]:
    yield BAD
    possible = [classes] if classes else range(2, MAX_CLASSES + 1)  # they are not counted for derivable metrics
    if "brier" in names:
        yield RISKS
    if NEED_COUNTS & {*names}:
        yield from (WITHOUT_COUNTS, WITHHELD_COUNTS, WITHHELD_MATRIX)
        yield from (f"{key}{label}" for key in ("hit", "there", "said") for label in range(max(possible)))
    if MATRIX in names or derivable(names):
        yield from (f"model{number}" for number in possible)
    if MATRIX in names:
        yield from (f"cell{place}" for place in range(classes**2 if classes <= diagnostic.MAX_MATRIX_CLASSES else 0))
    if NEED_HISTOGRAMS & {*names}:
        yield from (MERGED, MERGED_PEOPLE, WITHOUT_SCORES)
        for label in classes_with_curves(min(possible)):
            yield from (f"{key}{label}.{place}" for key in ("of", "not") for place in range(BINS))


def _unbounded(names: Sequence[str]) -> list[str]:
    """Return the names of the sums that are not counts."""
    own = [name for name in names if name not in (*of_classes(names), *REGRESSION_METRICS)]
    of_numbers = ["examples", "error2", "target", "target2"] if {*names} & {*REGRESSION_METRICS} else []
    of_ties = [TIED, UNEQUAL] if NEED_HISTOGRAMS & {*names} else []
    of_risks = [RISK_ERROR2] if "brier" in names else []
    return [*of_numbers, *of_ties, *of_risks, *(f"{name}/{part}" for name in own for part in ("above", "below"))]
