"""The engine of each kind of run, except a Flower app, which has its own ServerApp."""

from __future__ import annotations

from collections.abc import Mapping

from fl.aggregation import data_checks
from fl.config.run_kinds import ANALYSIS, EVALUATION, QUERY, RunKind
from fl.errors import InputError, RunError
from fl.system.text import counted
from fl.workflows import analytics
from fl.workflows.engine import BaseEngine
from fl.workflows.training import Engine
from fl.workflows.value_checks import ValueChecks


class QueryEngine(BaseEngine):
    """Runs the federated analytics query of ``[measure]``."""

    def _begin(self) -> None:
        if not self.state.measured:  # its models may be gone otherwise
            analytics.choose_split(self.exchange, self.config)

    def _execute(self) -> None:
        if self.config.measure and not self.config.measure.models:
            self.exchange.screen = ValueChecks(self.config, self.state)
        if not self.state.measured:
            analytics.measure(self.exchange, self.config, self.credentials)

    def _finish(self) -> str:
        assert self.state.measured
        number = len(self.state.measured.survivors)
        return f"{number} site{'s' * (number != 1)} answered"


class AnalysisEngine(BaseEngine):
    """Fits an analysis."""

    def _begin(self) -> None:
        method = data_checks.effective(self.config.analysis_split(), is_private=bool(self.config.privacy))
        self.exchange.use_split(method, None)

    def _execute(self) -> None:
        from fl.workflows.analysis import run_analysis  # imports the table readers, which other runs do not need

        self.exchange.screen = ValueChecks(self.config, self.state)
        try:
            if not self.state.measured:
                run_analysis(self.exchange, self.config, self.credentials)
        except (InputError, RunError) as err:
            self._end("failed", err.message_with_hint, err.cause)
            raise

    def _finish(self) -> str:
        measured = self.state.measured
        assert measured
        return f"{counted(measured.num_examples, 'row')} at {counted(len(measured.survivors), 'site')}"


ENGINES: Mapping[RunKind, type[BaseEngine]] = {
    ANALYSIS: AnalysisEngine,
    EVALUATION: QueryEngine,
    QUERY: QueryEngine,
}
"""The kinds without rounds."""


def engine_for(kind: RunKind) -> type[BaseEngine]:
    """Return the class of the engine that runs a kind."""
    return Engine if kind.has_rounds else ENGINES[kind]
