"""The options of the task ``glm``, and their validation."""

from __future__ import annotations

import dataclasses
from typing import Annotated, Literal

from fl.analyses.formulas.reading import UNSET
from fl.analyses.formulas.terms import columns_of
from fl.analyses.regression.inference import Regression
from fl.analyses.rows import Rows, TableSource
from fl.arrays import F64
from fl.config.bounds import Range, check_bounds
from fl.errors import ConfigError
from fl.tasks.builtin.row_filter import built_in_option


@dataclasses.dataclass(frozen=True, kw_only=True)
class GLMOptions(Regression):
    """The model's specification, which the sites' and the centre's parts of ``glm`` share."""

    target: str = UNSET
    """The outcome column."""

    family: Literal["binomial", "gaussian", "poisson", "quasipoisson"] = "binomial"
    """``binomial`` for logistic regression, ``gaussian`` for linear regression, or ``poisson`` for counts.

    ``quasipoisson`` multiplies the Poisson variances by the estimated dispersion.
    """

    classes: tuple[str | int | float | bool, ...] = ()
    """For ``binomial``: the target's two values, the event second. Unset: 0 and 1, or any spelling of no and yes."""

    offset: str | None = None
    """A column that is added to the linear predictor with the coefficient 1."""

    exposure: str | None = None
    """For counts: a positive column, such as person-years, whose logarithm is the offset."""

    site_effects: bool = False
    """Give each site its own intercept. The intercepts stay at the sites, so the fit has no model that predicts."""

    ridge: Annotated[float, Range(at_least=0, at_most=1e15)] = 0.0
    """Add ``ridge / 2`` times the sum of the squared standardised slopes to half the deviance.

    Penalised estimates have no standard errors, intervals or p-values.
    """

    robust: bool | None = None
    """Whether standard errors are sandwich estimates (HC0), clustered by patient, which cost one more sum.

    Unset: if a patient has several rows, a weight is not a whole number, or counts are overdispersed.
    """

    weights: str | None = None
    """A column of positive weights, as in R's ``glm``. Whole-number sampling weights need ``robust``."""

    trials: str | None = None
    """For ``binomial``: a column with each row's number of trials. ``target`` then counts the events among them."""

    firth: bool | None = None
    """For ``binomial`` and ``poisson``: apply Firth's correction, which gives finite estimates under separation."""

    def __post_init__(self) -> None:
        self._apply_formula("target")
        check_bounds(self, "task.")
        if self.trials is not None:
            if self.family != "binomial" or self.classes:
                other = "task.classes" if self.classes else f"the family {self.family}"
                raise ConfigError(
                    f"task.trials cannot be combined with {other}",
                    hint='it needs family = "binomial", and a count of events as task.target',
                )
        elif self.family == "binomial":
            object.__setattr__(self, "classes", tuple(self.classes) or (0, 1))
            if len(self.classes) != 2:
                raise ConfigError(
                    f"task.classes is {list(self.classes)!r}, must be two values for the family binomial",
                    hint="list the event second; task.value_map merges values",
                )
        elif self.classes:
            raise ConfigError(f"task.classes is set, but the family {self.family} has none", hint="leave it out")
        if self.ridge and self.robust:
            raise ConfigError(
                "task.robust is set, but estimates with task.ridge have no standard errors", hint="leave one out"
            )
        self._check_firth()
        self._check_offset()
        super().__post_init__()
        if not self.design.terms and (self.site_effects or self._reveals_site()):
            raise ConfigError(
                "task.formula has no covariate, which task.site_effects and task.by_site need",
                hint="leave them out for the overall estimate; each site's own intercept stays at the site",
            )
        self._check_inference(has_intercept=not self.site_effects)
        if self._reveals_site() and self.family == "quasipoisson":
            raise ConfigError("task.by_site has no test for the family quasipoisson", hint="leave it out")
        if self._reveals_site() and not self.site_effects:
            raise ConfigError("task.by_site needs task.site_effects", hint="set site_effects = true")

    def _outcomes(self, rows: Rows) -> list[F64]:
        if self.family == "binomial":
            return [rows[self.target], (rows[self.trials] if self.trials else 1) - rows[self.target]]
        return [] if self.family == "gaussian" else [rows[self.target]]

    def _yes_no_outcome(self) -> str | None:
        return self.target if self.classes else None

    @property
    def has_model(self) -> bool:
        """Whether the fit predicts from a row's columns."""
        derived_offset = self.expansion.roles.get(self.offset or "")
        offset = columns_of(derived_offset) if derived_offset else self.offset
        return bool(self.columns or self.exposure or offset) and not (self.site_effects or self.trials)

    @property
    def distribution(self) -> str:
        """The family whose likelihood gives the estimates."""
        return self.family.removeprefix("quasi")

    @property
    def is_weighted(self) -> bool:
        return bool(self.weights or self.trials)

    def _check_firth(self) -> None:
        others = [f"task.{key}" for key in ("ridge", "robust", "site_effects") if getattr(self, key)]
        others += [] if self.family in ("binomial", "poisson") else [f"the family {self.family}"]
        if self.firth and others:
            raise ConfigError(f"task.firth cannot be combined with {others[0]}", hint="leave one out")

    def _check_offset(self) -> None:
        if self.exposure is not None and self.offset is not None:
            raise ConfigError("task.offset and task.exposure are both set", hint="combine them in one column")
        if self.exposure is not None and self.distribution != "poisson":
            raise ConfigError(
                f"task.exposure is set, but the family is {self.family}", hint='set family = "poisson", or use offset'
            )
        taken = {"", *self.columns, self.target, self.group, *self.categories, *self.yes_no, *self.dates}
        for key in ("offset", "exposure", "weights", "trials"):
            if (column := getattr(self, key)) is not None and column in taken:
                raise ConfigError(
                    f"task.{key} is {column!r}, must be a numeric column that has no other role",
                    hint="leave it out of task.columns, or add a copy of the column to the tables",
                )
            taken.add(column)

    def _outcome(self) -> tuple[str, tuple[str | int | float | bool, ...]]:
        return self.target, self.classes

    def source(self) -> TableSource:
        more = [column for column in (self.offset, self.exposure, self.weights, self.trials) if column]
        if not (self.columns or built_in_option(self, "formula")):
            raise ConfigError("task.columns is empty", hint='name at least one: columns = ["age", "weight"]')
        return self.table(self.target, classes=self.classes, more=more)
