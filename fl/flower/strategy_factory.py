"""Creates the aggregation strategy of a run file's ``[strategy]`` table. Imports Flower only for its strategies."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.arrays import F32, Layout
from fl.errors import ConfigError, FLError, RunError
from fl.journal.checkpoint import BlockAggregator, StreamingAggregator
from fl.projects import plugins
from fl.protocol.operations import NOT_TRAINING
from fl.runfile import RunConfig, options
from fl.strategies import registry
from fl.strategies.base import Strategy, Update
from fl.strategies.blockwise import AggregatedBlock
from fl.tasks.interface.training import TrainingConfig


def create_aggregator(table: Mapping[str, Any], search_path: Path | None = None) -> BlockAggregator:
    """Create a built-in strategy by name, or a custom or Flower strategy from ``package.module:Class``.

    Args:
        table: The ``[strategy]`` table.
        search_path: Directory to search first for a custom module: the run file's or the journal's.

    Raises:
        ConfigError: If there is no such strategy, or it refuses its options.
    """
    name = str(table["name"])
    if ":" not in name:
        return StreamingAggregator(registry.create(name, options(table)))
    module, class_name = plugins.import_module(name, "strategy", search_path, ConfigError), name.partition(":")[2]
    found = getattr(module, class_name, None)
    if isinstance(found, type) and issubclass(found, Strategy):
        strategy = registry.create(name, options(table))
        _check_site_options(strategy, name)
        return CustomStrategyAggregator(strategy)
    from fl.flower.strategy import FlowerAggregator, create

    return FlowerAggregator(create(module, class_name, options(table)))


def preview_warnings(config: RunConfig, search_path: Path | None) -> None:
    """Report what a Flower strategy would send in vain, for the commands that check a run file without running it."""
    if try_rounds := getattr(create_aggregator(config.strategy, search_path), "try_rounds", None):
        try_rounds(config=config)


def _check_site_options(strategy: Strategy, name: str) -> None:
    """Refuse options that every site would refuse."""
    known = [field.name for field in dataclasses.fields(TrainingConfig)]
    if extra := [key for key in strategy.site_options() if key not in known and key not in NOT_TRAINING]:
        raise ConfigError(
            f"strategy {name}: site_options returns {extra[0]!r}, which is not a key of [training]",
            hint="make it an option of the task, or send it with site_variables; see docs/how-to/choose-a-strategy.md",
        )


class CustomStrategyAggregator(StreamingAggregator):
    """Wraps a custom strategy, so that its exceptions fail the run with a readable error."""

    def fold(
        self,
        layout: Layout,
        model_P: F32,
        updates: Sequence[Update],
        state: Mapping[str, F32],
        *,
        round: int,
        integers: Collection[str] = (),
    ) -> Iterator[AggregatedBlock]:
        """Aggregate the updates block by block.

        Raises:
            RunError: If the strategy raises anything.
        """
        try:
            yield from super().fold(layout, model_P, updates, state, round=round, integers=integers)
        except FLError:
            raise
        except Exception as err:
            raise RunError(f"round {round}: strategy {self.strategy.name}: {type(err).__name__}: {err}") from err
