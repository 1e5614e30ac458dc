"""The built-in task ``glm``, and the sums that a site computes. ``glm_fit`` is the centre's part.

The steps are ``moments`` (once), ``likelihood`` (once for each Newton iteration) and ``sandwich`` (once, for robust
standard errors). With site effects, each site profiles out its own intercept and centres the terms by their weighted
means. That gives the slopes and standard errors of a model with site indicators, whose rows of the Hessian would be
single sites' sums.

With Firth's correction, the step ``firth`` follows each ``likelihood``; see ``regression.firth``.

Shape letters: N rows, B rows of a block, G groups of a block, T terms, P parameters.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterator, Mapping
from typing import ClassVar, NoReturn

import numpy as np
import numpy.typing as npt

from fl.analyses import dependence, evaluation
from fl.analyses.base import Scope
from fl.analyses.codec import Field, Integers, Moments, Reals, unpack_float64
from fl.analyses.controlled_cells import ALL, Cell, of_columns, where
from fl.analyses.estimates import Estimates
from fl.analyses.regression import by_site, glm_fit, inference, newton
from fl.analyses.regression.design import Basis, invalid_argument, read_vector
from fl.analyses.regression.glm_families import FAMILIES, Fitted, saturated_log_likelihood
from fl.analyses.regression.glm_options import GLMOptions
from fl.analyses.rows import Rows
from fl.analyses.steps import Fit, FitOptions, Step
from fl.arrays import F64, I64, Arrays
from fl.errors import TaskError

MAX_LOG_OFFSET = 100
"""The largest magnitude of an offset on the scale of a log or a log-odds."""

_BLOCK_ROWS = 1 << 13
"""The design matrix is built in blocks of this many rows, so that its memory does not grow with the table."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class GLM(GLMOptions):
    """Logistic, linear or Poisson regression, with the estimates and standard errors of the pooled rows.

    Rows with a missing value are dropped. The first level of each of ``categories`` is its reference.
    """

    kind: ClassVar[str] = "glm"

    def scope(self) -> Scope:
        return Scope(terms=self.design.size + 1)

    def _event_column(self) -> str | None:
        return None if self.family == "gaussian" else self.target

    def _cells(self) -> list[Cell]:
        source = self.source()
        if self.distribution != "poisson" and not self.trials:
            return [ALL, *of_columns(source, [self.target, *source.columns]), *self.design.cells]
        events = where(self.target, lambda counts_N: counts_N > 0, f"an event in {self.target}", "add sites")
        others = Cell(f"a non-event in {self.target}", "add sites", lambda rows: self._targets(rows) < 1)
        return [ALL, events, *[others] * bool(self.trials), *of_columns(source, source.columns), *self.design.cells]

    def check_rows(self, rows: Rows) -> None:
        targets_N = rows[self.target]
        counts = (self.target, self.trials) if self.trials else (self.target,) * (self.distribution == "poisson")
        for column in counts:
            if ((rows[column] < 0) | (rows[column] % 1 != 0) | (rows[column] > 2**53)).any():
                key = "trials" if self.trials else "exposure"
                _refuse(
                    f"column {column} has a value that is not a count (0, 1, 2, ...)",
                    f"for a rate, use the count as task.target and its denominator as task.{key}",
                )
        for name in filter(None, (self.weights, self.trials)):
            if (rows[name] <= 0).any():
                _refuse(f"column {name} has a value that is not above 0", "leave such rows out with task.filter")
        if self.trials and (targets_N > rows[self.trials]).any():
            _refuse(
                f"column {self.target} has more events than {self.trials} has trials",
                "task.trials counts events and non-events together",
            )
        if self.exposure and (rows[self.exposure] <= 0).any():
            _refuse(
                f"column {self.exposure} has an exposure that is not above 0",
                "correct it, or list the value in task.missing_values to drop such rows",
            )
        if self.offset and self.family != "gaussian" and (np.abs(rows[self.offset]) > MAX_LOG_OFFSET).any():
            _refuse(
                f"column {self.offset} has an offset outside -{MAX_LOG_OFFSET} to {MAX_LOG_OFFSET}",
                "an offset is a logarithm; for a Poisson model, task.exposure takes the value itself",
            )

    def _fit_fields(self, step: Step) -> Mapping[str, Field]:
        if self._reveals_site() and step.name in by_site.STEPS:
            return by_site.fields(self, step)
        self._check_name(step)
        if step.name == "moments":
            fields = self.design.fields() | {"outcome": Moments(2), "counts": Integers(3), "saturated": Reals(1)}
            fields |= inference.level_fields(self, step) | dependence.fields(step)
            return fields | ({"weighted": Moments(7)} if self.is_weighted else {})
        parameters = len(self.design.basis(step)) + (not self.site_effects)
        if step.name == "likelihood":
            return newton.fields(parameters) | {"pearson": Moments(int(not self.classes))}
        if step.name == "firth":
            return {"gradient": Reals(parameters)}
        pairs = {"covariances": Reals(parameters * (parameters - 1) // 2)} if step.arguments.get("pairs") else {}
        return {"variances": Reals(parameters), "clusters": Integers(1), **pairs}

    def fit_answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        if self._reveals_site() and step.name in by_site.STEPS:
            return by_site.answer(self, step, rows)
        self._check_name(step)
        if step.name == "moments":
            counts = inference.count_levels(self, step, rows)
            counts |= dependence.answer(step, rows, self.weights)
            return self.design.answer(rows) | self._describe_outcome(rows) | counts
        local = self._evaluate(step, rows)
        if step.name in ("sandwich", "firth"):
            tensor = (step.arrays or {}).get("bread")
            if tensor is None or tensor.shape != (local.parameters, local.parameters, 4):
                raise invalid_argument("bread")
            if step.name == "firth":
                return {"gradient": local.penalty_gradient(unpack_float64(tensor), self._skews(local))}
            return local.sandwich(unpack_float64(tensor))
        if (unit := read_vector(step, "unit", 1)[0]) <= 0 or (unit < 1 and not self.weights):
            raise invalid_argument("unit")
        losses_N, residuals_N, weights_N = local.fitted
        gradient_P, hessian_PP = local.derivatives()
        pearson_N = np.where(residuals_N == 0, 0, residuals_N / np.sqrt(weights_N))
        values = newton.answer(losses_N.sum() / unit, gradient_P / unit, hessian_PP / unit)
        return values | {"pearson": pearson_N[:, None][:, : int(not self.classes)]}

    def _fit(self, options: FitOptions) -> Fit[Estimates]:
        return glm_fit.fit(self, options)

    def predict(self, model: Arrays, rows: Rows) -> F64:
        """Return the log-odds, the mean, or the expected count for the row's exposure."""
        margins_N = self._margins(model, rows) + self._offsets(rows)
        with np.errstate(over="ignore"):
            return np.exp(margins_N) if self.distribution == "poisson" else margins_N

    def mean_metrics(self, predictions_N: F64, rows: Rows) -> Mapping[str, float]:
        """See ``Analysis``; the loss of a Poisson model is its negative log likelihood."""
        means = dict(super().mean_metrics(predictions_N, rows))
        if self.distribution == "poisson":
            means["loss"] = evaluation.poisson_loss(predictions_N, rows[self.target])
        return means

    def ratio_sums(self, predictions_N: F64, rows: Rows, min_cell: int) -> Mapping[str, tuple[float, float]]:
        if self.distribution != "poisson":
            return {}
        return {"poisson_deviance": (evaluation.poisson_deviance(predictions_N, rows[self.target]), len(rows))}

    def _check_name(self, step: Step) -> None:
        has_sandwich = self.robust is not False and not (self.ridge or self.firth)
        if step.name not in ("moments", "likelihood", *["sandwich"] * has_sandwich, *["firth"] * bool(self.firth)):
            raise TaskError("the analysis glm has no such step with these options", public=True)

    def _offsets(self, rows: Rows) -> F64:
        if self.exposure:
            return np.log(rows[self.exposure])
        return rows[self.offset] if self.offset else np.zeros(len(rows))

    def _targets(self, rows: Rows) -> F64:
        return rows[self.target] / rows[self.trials] if self.trials else rows[self.target]

    def _priors(self, rows: Rows) -> F64:
        return _or_ones(rows, self.weights) * _or_ones(rows, self.trials)

    def _skews(self, local: _LocalFit) -> F64 | float:
        """Return the derivative of each row's log variance by its linear predictor."""
        means_N = self._targets(local.rows) - local.fitted.residuals_N / self._priors(local.rows)
        return 1 - 2 * means_N if self.family == "binomial" else 1.0

    def _saturated(self, rows: Rows) -> float:
        """Return the part of the log likelihood that does not depend on the model."""
        targets_N, weights_N = rows[self.target], _or_ones(rows, self.weights)
        poisson = functools.partial(saturated_log_likelihood, weights_N=weights_N)
        if self.trials:
            return poisson(targets_N) + poisson(rows[self.trials] - targets_N) - poisson(rows[self.trials])
        if self.family == "gaussian":
            return float(np.log(weights_N).sum()) / 2
        return poisson(targets_N) if self.family == "poisson" else 0

    def _describe_outcome(self, rows: Rows) -> dict[str, npt.ArrayLike]:
        """Return what the null model needs; ``glm_fit`` reads it."""
        targets_N, offsets_N = self._targets(rows), self._offsets(rows)
        if self.family == "gaussian":
            targets_N, offsets_N = targets_N - offsets_N, np.zeros(len(rows))
        has_intercept = self.site_effects and len(rows) > 0
        offsets_N = np.exp(offsets_N) if self.distribution == "poisson" else offsets_N
        values: dict[str, npt.ArrayLike] = {
            "outcome": np.stack([targets_N, offsets_N], axis=1),
            "counts": [
                0 if self.family == "gaussian" else int(np.count_nonzero(targets_N)),
                has_intercept,
                has_intercept and not FAMILIES[self.family].is_informative(targets_N),
            ],
            "saturated": [self._saturated(rows)],
        }
        if self.is_weighted:
            priors_N, trials_N = self._priors(rows), _or_ones(rows, self.trials)
            weighted = [_or_ones(rows, self.weights), priors_N, priors_N * targets_N, priors_N * offsets_N]
            counts = [trials_N, trials_N * targets_N, (targets_N < 1) & (self.family == "binomial")]
            values["weighted"] = np.stack([*weighted, *counts], axis=1)
        return values

    def _evaluate(self, step: Step, rows: Rows) -> _LocalFit:
        """Apply a step's coefficients to a site's rows."""
        family, basis = FAMILIES[self.family], self.design.basis(step)
        coefficients_P = read_vector(step, "coefficients", len(basis) + (not self.site_effects))
        targets_N, margins_N = self._targets(rows), self._offsets(rows)
        if self.family == "gaussian":
            centre, scale = read_vector(step, "target", 2)
            if scale <= 0:
                raise invalid_argument("target")
            targets_N, margins_N = (targets_N - margins_N - centre) / scale, np.zeros(len(rows))
        if self.site_effects and not family.is_informative(targets_N):  # an infinite intercept fits every row
            zeros_N = np.zeros(len(rows))
            return _LocalFit(rows, basis, Fitted(zeros_N, zeros_N, zeros_N), is_profiled=True)
        margins_N = margins_N + basis.model(coefficients_P).margin(rows._matrix_by_column(basis.design.columns))
        priors_N = self._priors(rows)
        if self.site_effects:
            margins_N += family.intercept(margins_N, targets_N, priors_N=priors_N)
        return _LocalFit(
            rows, basis, family.fitted(margins_N, targets_N).times(priors_N), is_profiled=self.site_effects
        )


@dataclasses.dataclass(frozen=True, slots=True)
class _LocalFit:
    """A site's rows with their residuals and weights at one point."""

    rows: Rows
    basis: Basis
    fitted: Fitted
    is_profiled: bool

    @property
    def parameters(self) -> int:
        return len(self.basis) + (not self.is_profiled)

    def derivatives(self) -> tuple[F64, F64]:
        """Return the gradient and the Hessian of half the deviance."""
        gradient_P, hessian_PP = np.zeros(self.parameters), np.zeros((self.parameters, self.parameters))
        for block, matrix_BP in self._matrices(self._blocks()):
            gradient_P -= self.fitted.residuals_N[block] @ matrix_BP
            matrix_BP *= np.sqrt(self.fitted.weights_N[block, None])
            hessian_PP += matrix_BP.T @ matrix_BP
        return gradient_P, hessian_PP

    def penalty_gradient(self, covariance_PP: F64, skews_N: F64 | float) -> F64:
        """Return the gradient of Firth's penalty, in which each row counts by its leverage."""
        gradient_P, factors_N = np.zeros(self.parameters), self.fitted.weights_N * skews_N / 2
        for block, matrix_BP in self._matrices(self._blocks()):
            gradient_P -= (factors_N[block] * (matrix_BP @ covariance_PP * matrix_BP).sum(axis=1)) @ matrix_BP
        return gradient_P

    def sandwich(self, bread_PP: F64) -> dict[str, npt.ArrayLike]:
        """Return ``bread @ meat @ bread.T``, and the number of clusters that contribute to it."""
        covariance_PP, open_P = np.zeros_like(bread_PP), np.zeros(self.parameters)
        groups_N = self.rows._cluster_keys()
        order_N = np.argsort(groups_N, kind="stable")
        is_first_N = np.ones(len(order_N), np.bool_)
        is_first_N[1:] = groups_N[order_N[1:]] != groups_N[order_N[:-1]]
        blocks = self._blocks()
        for block, (members_B, matrix_BP) in zip(blocks, self._matrices([order_N[b] for b in blocks]), strict=True):
            # The first row continues the previous block's last group, which stays open until another one starts.
            scores_BP = np.vstack([open_P, matrix_BP * self.fitted.residuals_N[members_B, None]])
            scores_GP = np.add.reduceat(scores_BP, np.flatnonzero(np.append(True, is_first_N[block])))
            influences_GP = scores_GP[:-1] @ bread_PP.T
            covariance_PP += influences_GP.T @ influences_GP
            open_P = scores_GP[-1]
        clusters = int(is_first_N.sum()) if self.fitted.weights_N.any() else 0
        covariance_PP += np.outer(bread_PP @ open_P, bread_PP @ open_P)
        pairs = covariance_PP[np.triu_indices(self.parameters, 1)]
        return {"variances": np.diag(covariance_PP), "covariances": pairs, "clusters": [clusters]}

    def _blocks(self) -> list[slice]:
        return [slice(start, start + _BLOCK_ROWS) for start in range(0, len(self.rows), _BLOCK_ROWS)]

    def _matrices(self, blocks: list[slice] | list[I64]) -> Iterator[tuple[slice | I64, F64]]:
        """Yield blocks of the design matrix: with a column of ones, or centred by the site's weighted means."""
        weights_N, means_T = self.fitted.weights_N, np.zeros(len(self.basis))
        if self.is_profiled and (weight := weights_N.sum()) > 0:
            for part in self._blocks():
                means_T += weights_N[part] @ self.basis.matrix(self.rows, part) / weight
        for block in blocks:
            matrix_BT = self.basis.matrix(self.rows, block)
            yield block, matrix_BT - means_T if self.is_profiled else np.insert(matrix_BT, 0, 1.0, axis=1)


def _or_ones(rows: Rows, column: str | None) -> F64:
    return rows[column] if column else np.ones(len(rows))


def _refuse(problem: str, hint: str) -> NoReturn:
    raise TaskError(problem, hint=hint, public=f"{problem}; {hint}")
