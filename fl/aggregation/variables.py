"""Sends a strategy's variables with the model in training requests, and refuses runs that cannot support them."""

from __future__ import annotations

import dataclasses

from fl.aggregation import weight_cap
from fl.arrays import ArrayFile
from fl.config import to_dict
from fl.config.unmasked import UNMASKED_HINT
from fl.errors import ConfigError
from fl.journal import checkpoint
from fl.journal.checkpoint import BlockAggregator, strategy_of
from fl.journal.event_log import Journal
from fl.protocol.operations import Train
from fl.runfile import RunConfig, SecAggSection
from fl.tasks.base import Task
from fl.tasks.trainer.site_methods import check_method
from fl.updates.variables import MAX_VARIABLES, PREFIX, Variable


def check_maskable(strategy: BlockAggregator, name: str) -> None:
    """Refuse a strategy that needs more than the mean of the updates.

    Raises:
        ConfigError: With the strategy's name.
    """
    if strategy.needs != "mean":
        raise ConfigError(
            f"strategy {name} needs each site's update, which secure aggregation hides",
            hint=f"use fedavg, fedprox, fedavgm, fedadam, fedyogi or fedadagrad; or {UNMASKED_HINT}",
        )


def check_variables(aggregator: BlockAggregator, config: RunConfig, task: Task | None = None) -> None:
    """Refuse a run in which the strategy's variables would be wrong, unprotected or ignored.

    Raises:
        ConfigError: Naming the key and an alternative.
    """
    strategy = strategy_of(aggregator)
    if strategy is None or not config.kind.has_rounds or not (variables := strategy.site_variables()):
        return
    names, secagg = {variable.name for variable in variables}, config.secagg
    if len(names) < len(variables) or len(names) > MAX_VARIABLES:
        raise ConfigError(f"strategy {strategy.name} must have at most {MAX_VARIABLES} variables with distinct names")
    weightings = {strategy.site_weighting, *(variable.weighting for variable in variables if not variable.read_only)}
    conflicts = [
        (config.privacy, "[privacy] covers only the model update", "use fedavg or fedadam, or remove [privacy]"),
        (config.round.count_late, "round.count_late would add replies to outdated values", "leave it out"),
        (
            secagg and secagg.is_thin,
            'secagg.profile = "thin" can neither sum them exactly nor send their difference',
            'use secagg.profile = "packed16", or another strategy',
        ),
        (secagg and secagg.l2_clip, "secagg.l2_clip would scale them with the update", "use secagg.clip"),
        (
            secagg and config.round.work == "equal_time",
            'round.work = "equal_time" with [secagg] would scale them with the update',
            f"leave round.work out, or {UNMASKED_HINT}",
        ),
        (
            secagg and len(weightings) > 1,
            "under [secagg], sums with different weights could reveal one site's contribution",
            f'give each variable weighting="{strategy.site_weighting}", or {UNMASKED_HINT}',
        ),
    ]
    for is_set, cause, hint in conflicts:
        if is_set:
            raise ConfigError(f"strategy {strategy.name} exchanges variables with the sites, but {cause}", hint=hint)
    check_method(strategy.site_method, task, config.training, is_masked=bool(secagg))


class Broadcast:
    """The arrays that a training request carries: the latest model, followed by the strategy's variables if it has any.

    Args:
        journal: The run's journal.
        aggregator: The strategy.
        secagg: The ``[secagg]`` table, if the run has one.
    """

    def __init__(self, journal: Journal, aggregator: BlockAggregator, secagg: SecAggSection | None = None) -> None:
        self._journal, self._strategy, self._secagg = journal, strategy_of(aggregator), secagg
        self._written_after: int | None = None
        self._declared = list(self._strategy.site_variables() if self._strategy else ())
        self._variables: list[Variable] = self._declared
        if secagg and not secagg.clip_grows:  # a site must know what is clipped, to keep its state consistent
            self._variables = [
                dataclasses.replace(variable, clip=variable.clip or secagg.clip) for variable in self._declared
            ]

    @property
    def fixed_ranges(self) -> list[str]:
        """The array prefixes of the variables that have a ``clip`` of their own."""
        return [PREFIX + variable.name for variable in self._declared if variable.clip]

    @property
    def range_keys(self) -> str:
        """The settings that determine the ranges, for messages."""
        assert self._secagg
        if not self._declared:
            return "secagg.clip"
        is_scaffold = self._strategy is not None and self._strategy.site_method == "scaffold"
        own = (
            "strategy.control_clip for the control variates" if is_scaffold else "the clip of the strategy's variables"
        )
        return own if self._secagg.clip_grows else f"{own}, or secagg.clip"

    @property
    def is_uniform(self) -> bool:
        """Whether the strategy gives all sites the same weight."""
        return self._strategy is not None and self._strategy.site_weighting == "uniform"

    def open(self) -> ArrayFile:
        """Open the file. With variables, each process writes it once per round from the verified checkpoint."""
        if not self._variables:
            return checkpoint.open_model(self._journal)
        number = self._journal.state.committed_rounds
        path = self._journal.round_directory(number) / checkpoint.BROADCAST
        if self._written_after != number:
            checkpoint.write_broadcast(self._journal, self._variables, path)
            self._written_after = number
        return ArrayFile(path)

    def describe(self, operation: Train) -> Train:
        """Add the declarations of the variables to an operation."""
        if not (self._variables and self._strategy):
            return operation
        return dataclasses.replace(
            operation, variables=[to_dict(variable) for variable in self._variables], method=self._strategy.site_method
        )

    def secagg_section(self) -> SecAggSection:
        """Return the ``[secagg]`` table with the strategy's weighting, or the cap from the count of rows."""
        assert self._secagg
        if self.is_uniform:
            return dataclasses.replace(self._secagg, weight_cap=0)
        cap = self.counted_cap
        return dataclasses.replace(self._secagg, weight_cap=cap) if cap else self._secagg

    @property
    def counted_cap(self) -> int:
        """The cap from the count of rows, raised for each time that sites have declined it; 0 without a count."""
        assert self._secagg
        state = self._journal.state
        counted = state.initialised.weight_cap if state.initialised else 0
        if not counted and self._secagg.count_rows and not self.is_uniform:  # the count has left the default
            counted = self._secagg.weight_cap
        return weight_cap.raised(self._secagg, counted, state.declined_caps)

    def clips(self) -> dict[str, float]:
        """Return the quantisation range of each array of the variables."""
        if not self._variables:
            return {}
        with checkpoint.open_model(self._journal) as model:
            layouts = [(variable.layout(model.layout), variable.clip) for variable in self._variables]
        return {name: float(clip) for layout, clip in layouts for name, _ in layout.entries if clip}
