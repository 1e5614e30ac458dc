"""Summarise a finished simulation, and check it against ``scenario.expect``. Used by ``fl sim run`` and ``sweep``."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.aggregation import ancestry
from fl.arrays import ArrayFile
from fl.errors import ConfigError, FLError
from fl.journal.event_log import load_config, read
from fl.journal.events import RoundCommitted
from fl.journal.state import Record, RunState
from fl.metrics.thresholds import Interval
from fl.protocol.port import EVALUATION
from fl.report import formatting, history
from fl.report.analysis import AnalysisResult
from fl.report.kinds import RESULT_FORMATS
from fl.report.result import read_result
from fl.report.summary import RunSummary, summarise
from fl.runfile import RunConfig
from fl.system.text import counted
from fl.tasks import Task, load_model
from fl.tasks.registry.naming import MEMORY
from fl.tasks.runtime.determinism import deterministic
from fl.workflows import standardisation
from simulations.engine.worker_spec import create_task
from simulations.scenario import Scenario
from simulations.world.devices import HOUR_S

if TYPE_CHECKING:
    import pandas as pd
    from torch import nn

    from fl.tasks.export.export_file import Exported
    from fl.workflows.export import TrainedModel

PERSONALISED = "personalised_"
"""Prefix of the results that are metrics of the sites' personalised models."""

_STATE_FIELDS = dataclasses.fields(RunState)


class ExpectationError(FLError):
    """A run did not meet its scenario's expectations."""


def _copy_of(model: nn.Module) -> nn.Module:
    with contextlib.suppress(RuntimeError, TypeError):  # a module that holds a computed tensor cannot be copied
        return copy.deepcopy(model)
    return model


@dataclasses.dataclass(eq=False, repr=False, kw_only=True)
class SimulatedRun(RunState):
    """The final state of a simulation. It compares equal to a ``RunState`` with the same content.

    Attributes:
        directory: The journal's directory.
        warnings: The run's warnings, then those of the sites, then the reasons why sites are missing from the model or
            from its last evaluation.
    """

    directory: Path
    _task: Task | Callable[[], Task] | None = None
    _summary: RunSummary = dataclasses.field(default_factory=RunSummary)

    @classmethod
    def in_directory(cls, state: RunState, directory: Path | str) -> SimulatedRun:
        """Return a state with its journal's directory."""
        directory = Path(directory)
        summary = RunSummary()
        with contextlib.suppress(FLError):  # the journal may have been deleted
            summary = summarise(state, load_config(directory), directory)
        fields = {field.name: getattr(state, field.name) for field in _STATE_FIELDS}
        fields["warnings"] = [*state._run_warnings, *summary.site_warnings()]
        return cls(**fields, directory=directory, _summary=summary)

    @property
    def _run_warnings(self) -> list[str]:
        of_sites = set(self._summary.site_warnings())
        return [warning for warning in self.warnings if warning not in of_sites]

    @property
    def metrics(self) -> dict[str, float]:
        """The final model's metrics, or the main figures of an analysis or a query.

        A metric that no evaluation measured has the prefix ``training_``, and one of the sites' personalised models
        ``personalised_``. A private run evaluates at the sites one round late, so those are the previous model's.
        Its ``epsilon`` covers the model's ancestors. With a final test or a threshold, they are those of the
        run's table.
        """
        if self.measured and not self.planned_rounds:
            return RESULT_FORMATS[self._config().kind].figures(self.query_result())
        if self.evidence and (table := self.evidence.own_metrics()) is not None:
            return table
        number = self._summary.result_round or self.committed_rounds
        personalised = self.personalised.metrics if self.personalised else {}
        metrics = {
            f"training_{name}" if place == "training" and name != "epsilon" else name: value
            for name, (place, value) in _metrics_of(self, number).items()
            if not name.startswith(EVALUATION)
        } | {PERSONALISED + name: value for name, value in personalised.items()}
        return ancestry.with_model_epsilon(metrics, self._summary.guarantee)

    def history(self) -> pd.DataFrame:
        """Return the metrics as a data frame indexed by round, with columns such as ``loss`` and ``training_loss``.

        If both the centre and the sites evaluate, ``loss`` is the centre's and ``sites_loss`` the sites'.

        Raises:
            ConfigError: If pandas is not installed, or the run has no rounds.
        """
        self._check_training("history of rounds")
        return history.frame(history.curves(self), self.committed_rounds)

    def model(self) -> nn.Module:
        """Return the final global model, on the CPU and in evaluation mode.

        Raises:
            InputError: If the run is an analysis or a query, or some tensors of the model stayed at the sites.
        """
        self._check_training("PyTorch model")
        with ArrayFile(self._trained().path) as file:
            task, agreed = self._own_task(), standardisation.of_model(file)
            return load_model(task.with_options(agreed) if agreed else task, file.arrays()).eval()

    def export(self, path: Path | str, *, example: Any = None, classes: Sequence[str] = (), **options: Any) -> Exported:
        """Write the final model as a verified ONNX file, as ``fl model export --overwrite`` does.

        Args:
            path: The file to create or replace.
            example: One input without the batch axis, if the task has no ``serving_module``. Only its shapes and types
                are used.
            classes: The names of a classifier's classes.
            **options: Further arguments of ``ServingModule.from_example``. A script takes only ``data`` and ``read``.

        Raises:
            InputError: If the model cannot be exported; the file is then unchanged.
        """
        from fl.workflows.export import export_task

        trained = self._trained()
        return export_task(trained, self._own_task(), Path(path), example=example, classes=classes, **options)

    def query_result(self) -> dict[str, Any]:
        """Return the whole result of a query or an evaluation, as plain data.

        Raises:
            ConfigError: If the run has none.
        """
        return read_result(self.directory, self)

    def analysis_result(self) -> AnalysisResult:
        """Return the result of an analysis, such as a regression.

        Raises:
            ConfigError: If the run is not an analysis.
        """
        return AnalysisResult.from_dict(read_result(self.directory, self))

    def _trained(self) -> TrainedModel:
        from fl.workflows.export import from_journal

        trained = from_journal(self.directory)
        if self._task and self.planned_rounds and trained.lineage["round"] > self.committed_rounds:
            raise ConfigError(
                f"this result is of round {self.committed_rounds}, but the run in {self.directory} has continued",
                hint="use the result of the later call of fl.simulate",
            )
        return trained

    def _config(self) -> RunConfig:
        return RunConfig.from_dict(load_config(self.directory))

    def _keep(self, task: Task) -> None:
        """Keep a task with the model that it builds now, because a notebook may reassign the names that it uses."""
        self._task = task
        if self.planned_rounds:
            import torch

            with contextlib.suppress(Exception), deterministic(0, torch.device("cpu"), 1):  # model() reports it
                model, self._task = self.model(), copy.copy(task)
                vars(self._task)["model"] = functools.partial(_copy_of, model)

    def _own_task(self) -> Task:
        if isinstance(self._task, Task):
            return self._task
        if not self._task and self._config().task["name"].startswith(MEMORY):  # the name may now be another task's
            hint = "pass the task and the run's directory to fl.simulate again"
            raise ConfigError("the run's task is not defined in a module", hint=hint)
        return self._task() if self._task else create_task(self._config(), None)

    def _check_training(self, wanted: str) -> None:
        if not self.planned_rounds:
            kind = self._config().kind
            method = "analysis_result" if kind.has_estimates else "query_result"
            raise ConfigError(f"{kind.noun} has no {wanted}", hint=f"use {method}()")

    def __repr__(self) -> str:
        parts = ["unfinished" if self.status == "running" else self.status]
        if self.planned_rounds:
            parts += [counted(self.committed_rounds, "round"), counted(len(self.trained), "site")]
        with contextlib.suppress(FLError):  # the journal with a query's result may have been deleted
            metrics = [f"{name} {value:.4g}" for name, value in self.metrics.items()]
            parts += [*metrics[:6], *["…"] * (len(metrics) > 6)]
        return f"<SimulatedRun: {', '.join(parts)}>"

    def _repr_html_(self) -> str:
        config = self._config()
        text = str(self.analysis_result()) if config.kind.has_estimates and self.measured else repr(self)
        warnings = summarise(self, config.to_dict(), self.directory).warning_lines()
        notes = "".join(f"<p>warning: {escape(warning)}</p>" for warning in warnings)
        return f"<pre>{escape(text)}</pre>{notes}<div>{''.join(history.svg_charts(self))}</div>"

    def __eq__(self, other: object) -> bool:
        names = [field.name for field in _STATE_FIELDS if field.compare and field.name != "warnings"]
        names.append("_run_warnings")
        return isinstance(other, RunState) and all(getattr(self, name) == getattr(other, name) for name in names)

    __hash__ = RunState.__hash__


@dataclasses.dataclass(frozen=True, slots=True)
class Expected:
    """One expectation and its result.

    Attributes:
        figure: The name of the result, such as ``accuracy``.
        bound: The expected interval.
        reached: The actual value; ``None`` if the run has no such result.
    """

    figure: str
    bound: Interval
    reached: float | None

    @property
    def is_met(self) -> bool:
        """Whether the value is within the bound."""
        return self.reached is not None and self.bound.holds(self.reached)

    def __str__(self) -> str:
        reached = f"but the run has no result {self.figure}" if self.reached is None else f"reached {self.reached:.4g}"
        return f"{self.figure} {self.bound} expected, {reached}"


@dataclasses.dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a finished simulation.

    Attributes:
        directory: Its journal.
        name: The run's name.
        status: The final status, such as ``completed``.
        figures: The final model's metrics, ``rounds``, and ``simulated_hours`` if time is simulated.
        expected: The scenario's expectations and their results.
        model_digest: SHA-256 of the last model's file.
        not_finite: Metrics of its last evaluation that are NaN or infinite because of the model.
        from_training: The figures that were measured on training data, because no evaluation has them.
        summary: Its best round, sites that never trained, undefined metrics and data warnings.
        result: The result of an analysis, whose ``figures`` are then those of the outcome.
    """

    directory: Path
    name: str
    status: str
    figures: Mapping[str, float]
    expected: tuple[Expected, ...]
    model_digest: str | None
    not_finite: tuple[str, ...] = ()
    from_training: tuple[str, ...] = ()
    summary: RunSummary = dataclasses.field(default_factory=RunSummary)
    result: AnalysisResult | None = None

    @classmethod
    def of(cls, directory: Path | str, state: RunState, scenario: Scenario) -> Outcome:
        """The outcome of a run of a scenario."""
        directory = Path(directory)
        config = {**scenario.config.to_dict(), "evaluation": load_config(directory)["evaluation"]}  # with directions
        config["simulation"] = config.get("simulation") or {}
        has_estimates = scenario.config.kind.has_estimates and state.measured
        result = AnalysisResult(read_result(directory, state)) if has_estimates else None
        figures = result.figures if result else figures_of(read(directory), is_timed=scenario.is_timed)
        if state.measured and not (result or scenario.config.kind.has_rounds):
            figures |= RESULT_FORMATS[scenario.config.kind].figures(read_result(directory, state))
        figures = ancestry.with_model_epsilon(figures, ancestry.inherited_guarantee(state, config))
        expected = tuple(
            Expected(figure, bound, figures.get(figure)) for figure, bound in scenario.scenario.expect.items()
        )
        return dataclasses.replace(cls._of(directory, state, config, figures), expected=expected, result=result)

    @classmethod
    def of_app(cls, directory: Path | str) -> Outcome:
        """The outcome in the journal of a Flower app."""
        directory = Path(directory)
        records = read(directory)
        return cls._of(directory, RunState.of(records), load_config(directory), figures_of(records, is_timed=False))

    @classmethod
    def _of(cls, directory: Path, state: RunState, config: Mapping[str, Any], figures: Mapping[str, float]) -> Outcome:
        return cls(
            directory,
            config["run"]["name"],
            state.status,
            figures,
            (),
            state.model_digest,
            tuple(state.not_finite),
            tuple(
                name
                for name, (place, _) in _metrics_of(state, state.committed_rounds).items()
                if place == "training" and name != "epsilon" and not name.startswith(EVALUATION)
            ),
            summarise(state, config, directory),
        )

    @property
    def final_figures(self) -> dict[str, float]:
        """The figures that the summary's rows about personalised models do not repeat."""
        return {name: value for name, value in self.figures.items() if not name.startswith(PERSONALISED)}

    def label(self, figure: str) -> str:
        """Return a result's display name, such as ``training accuracy`` if no evaluation measured it."""
        if figure.startswith(EVALUATION):  # with secure aggregation, sites evaluate the model that a round starts from
            return f"{figure.removeprefix(EVALUATION)} of the previous round"
        label = formatting.labelled(figure, is_training=figure in self.from_training)
        is_of_another_model = self.summary.result_round and figure not in ("rounds", "simulated_hours")
        return f"{label} of the last round" if is_of_another_model else label

    def check(self) -> None:
        """Check the scenario's expectations.

        Raises:
            ExpectationError: Naming each figure that misses its bound.
        """
        missed = [str(expected) for expected in self.expected if not expected.is_met]
        if missed:
            known = ", ".join(sorted(self.figures))
            hint = (
                f"available results: {known}" if any(expected.reached is None for expected in self.expected) else None
            )
            raise ExpectationError(f"{self.name}: {'; '.join(missed)}", hint=hint)

    def as_dict(self) -> dict[str, Any]:
        """Return the outcome as JSON-compatible data."""
        return {
            "run": self.name,
            "status": self.status,
            "journal": str(self.directory),
            "model_digest": self.model_digest,
            "figures": dict(self.figures),
            "not_finite": list(self.not_finite),
            "from_training": list(self.from_training),
            **self.summary.as_dict(),
            **({"result": self.result.data} if self.result else {}),
            "expected": [
                {
                    "figure": expected.figure,
                    **{key: value for key, value in dataclasses.asdict(expected.bound).items() if value is not None},
                    "reached": expected.reached,
                    "met": expected.is_met,
                }
                for expected in self.expected
            ],
        }


def figures_of(records: Sequence[Record], *, is_timed: bool) -> dict[str, float]:
    """Return a run's results: the final model's metrics, ``rounds``, and ``simulated_hours`` up to that model.

    Each metric comes from the centre's evaluation if there is one, else from the mean over the sites, else from the
    last round's training examples. The metrics of personalised models have the prefix ``personalised_``.

    Args:
        records: The run's journal.
        is_timed: Whether its clock is simulated; the hours are left out if it is not.
    """
    state = RunState.of(records)
    figures: dict[str, float] = {"rounds": state.committed_rounds}
    figures |= {name: value for name, (_, value) in _metrics_of(state, state.committed_rounds).items()}
    if state.personalised:
        figures |= {PERSONALISED + name: value for name, value in state.personalised.metrics.items()}
    if is_timed:
        figures["simulated_hours"] = max(
            (record.clock_s / HOUR_S for record in records if isinstance(record.event, RoundCommitted)), default=0.0
        )
    return figures


def _metrics_of(state: RunState, number: int) -> dict[str, tuple[str, float]]:
    """The place and the value of each metric of a round's model."""
    last = state.rounds.get(number)
    if not (last and last.committed):
        return {}
    measured = [("training", last.committed.metrics)]
    before = state.rounds.get(last.number - 1)
    if "epsilon" in last.committed.metrics and before and "sites" in before.evaluated:
        measured.append(("sites", before.evaluated["sites"].metrics))  # a private run evaluates one round later
    measured += [(place, last.evaluated[place].metrics) for place in ("sites", "centre") if place in last.evaluated]
    return {name: (place, value) for place, metrics in measured for name, value in metrics.items()}
