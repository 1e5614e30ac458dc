"""Adapts any strategy of ``flwr.serverapp.strategy`` to the round engine.

A run file selects one with ``name = "flwr.serverapp.strategy:FedTrimmedAvg"`` and the strategy's own arguments. As in
Flower's loop, ``configure_train`` is called before each round, and ``aggregate_train`` receives each surviving site's
parameters and metrics. The strategy therefore holds about one model per site in memory, unlike those of
``fl.strategies``.
"""

from __future__ import annotations

import contextlib
import inspect
import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any, Literal, cast

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp import strategy as flower_strategies
from flwr.serverapp.strategy import FedAdagrad, FedAdam, FedAvgM, FedXgbBagging, FedXgbCyclic, FedYogi, QFedAvg
from flwr.serverapp.strategy import Strategy as FlowerStrategy

from fl import console
from fl.arrays import F32, Layout
from fl.config import unknown
from fl.errors import ConfigError, RunError, StorageError
from fl.flower import records, strategy_config, strategy_state
from fl.flower.wire.messages import ensure_identity
from fl.journal import checkpoint, events
from fl.journal.event_log import Journal
from fl.runfile import RunConfig, options
from fl.strategies.averaging import example_shares
from fl.strategies.base import Strategy, Update
from fl.strategies.blockwise import AggregatedBlock
from fl.strategies.statistics import find_running_statistics, next_running_statistics
from fl.system.text import counted
from fl.tasks.interface.training import TrainingConfig

OPTIMISERS = (FedAdagrad, FedAdam, FedAvgM, FedYogi)
"""Strategies with a server optimiser. Batch normalisation statistics are averaged instead of optimised."""
TRIAL_ROUNDS = 100
"""Number of rounds whose configuration ``try_rounds`` checks."""
_MAX_WARNINGS = 20
"""A strategy may invent a key for every round or site."""
_CLIENT_SIDE_CLIPPING = (
    flower_strategies.DifferentialPrivacyClientSideFixedClipping,
    flower_strategies.DifferentialPrivacyClientSideAdaptiveClipping,
)
_NOT_SENT = "configure_train {}; this does not reach the sites"
_CONFIG = "train_config:"
"""Prefix of the saved keys of the ``train_config``, which a strategy may change from round to round."""


class FlowerAggregator:
    """A Flower strategy behind the engine's interface. Holds all updates of a round in memory.

    Args:
        strategy: Any ``flwr.serverapp.strategy.Strategy``.
    """

    needs: Literal["updates"] = "updates"

    def __init__(self, strategy: FlowerStrategy) -> None:
        ensure_identity()
        self.strategy = strategy
        self._layers = [layer for _, layer in strategy_state.layers(strategy)]
        self._training = TrainingConfig()
        self._config: ConfigRecord | None = None
        self._initial_values = strategy_state.values(strategy)
        self._configured_round = 0
        self._overrides: dict[str, Any] = {}
        self._journal: Journal | None = None
        self._warnings: set[str] = set()

    def minimum_updates(self) -> int:
        """Return the number of nodes that the strategy requires; with fewer, it would wait forever."""
        names = ("min_train_nodes", "min_available_nodes")
        return max([1, *(int(getattr(layer, name, 1)) for layer in self._layers for name in names), *self._sampled()])

    def site_options(self) -> Mapping[str, float]:
        """Return the options of every round. Among Flower's strategies, only FedProx has one."""
        mus = [mu for layer in self._layers if (mu := getattr(layer, "proximal_mu", None)) is not None]
        return {"proximal_mu": float(mus[0])} if mus and "proximal_mu" not in self._overrides else {}

    def configure(self, journal: Journal, config: RunConfig, number: int) -> Mapping[str, Any]:
        """See ``fl.aggregation.overrides.ConfiguresRounds``."""
        if self._configured_round == number:  # a further attempt of the round
            return self._overrides
        if config.privacy and any(isinstance(layer, QFedAvg) for layer in self._layers):
            raise RunError("QFedAvg needs each site's loss, which [privacy] hides", hint="choose another strategy")
        if self._journal is None:
            self._journal, self._training = journal, config.training
            self._restore_values(journal.state.round(number - 1).strategy_values if number > 1 else {})
        with contextlib.ExitStack() as stack:
            model = stack.enter_context(checkpoint.open_model(journal))
            files = {name: stack.enter_context(file) for name, file in checkpoint.open_state(journal).items()}
            state = {name: file.vector_P for name, file in files.items()}
            strategy_state.restore_vectors(self.strategy, model.layout, state)
            nodes = len(journal.state.round(number).opened[-1].cohort)
            with self._failing_the_run(number):
                self._configure(records.encode_arrays(model.arrays()), nodes, number)
        return self._overrides

    def try_rounds(self, *, config: RunConfig | None = None) -> None:
        """Call ``configure_train`` for a placeholder model, after which this object cannot be used for a run.

        Reports anything that would not reach the sites, in the rounds of ``config`` if it is given.

        Raises:
            ConfigError: If the sites would train differently than the strategy asks.
        """
        self._training = config.training if config else self._training
        rounds = min(config.run.rounds, TRIAL_ROUNDS) if config else TRIAL_ROUNDS
        logger = logging.getLogger("flwr")
        was_disabled, logger.disabled = logger.disabled, True
        try:
            for number in range(1, rounds + 1):
                self._configure(ArrayRecord([np.zeros(1, np.float32)]), 2, number)
        except ConfigError as err:
            raise ConfigError(f"round {number}: {type(self.strategy).__name__}: {err.message}", hint=err.hint) from err
        except Exception:  # it needs the real model or aggregation; each round is checked again
            return
        finally:
            logger.disabled = was_disabled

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
        """Let the strategy aggregate the round's replies.

        Raises:
            RunError: If the strategy returns no model, or one with a different layout.
        """
        names = set.intersection(*(set(update.metrics) for update in updates))  # Flower requires the same keys
        replies = [self._reply(i, layout, model_P, update, names) for i, update in enumerate(updates, start=1)]
        with self._failing_the_run(round), self._secret_noise():
            if self._configured_round != round:
                strategy_state.restore_vectors(self.strategy, layout, state)
                self._configure(records.encode_arrays(layout.split(model_P)), len(updates), round, is_sent=True)
            arrays, _ = self.strategy.aggregate_train(round, replies)
        if arrays is None:
            raise RunError(
                f"round {round}: {type(self.strategy).__name__} returned "
                f"no model for {counted(len(replies), 'reply', 'replies')}"
            )
        model = {name: np.asarray(array.numpy(), np.float32) for name, array in arrays.items()}
        if difference := layout.difference(Layout.of(model)):
            raise RunError(f"round {round}: the model of {type(self.strategy).__name__}: {difference}")
        next_P = strategy_state.flatten(model.values())
        if isinstance(self.strategy, OPTIMISERS) and (found := find_running_statistics(layout, integers)):
            mean_P = np.zeros_like(model_P)
            for update, share in zip(updates, example_shares(updates), strict=True):
                for statistic in found:
                    mean_P[statistic.where] += np.float32(share) * update.vector_P[statistic.where]
            for where, values in next_running_statistics(found, slice(0, len(model_P)), model_P, mean_P):
                next_P[where] = values
        for name, array in layout.split(next_P).items() if integers else ():
            if name in integers:
                np.rint(array, out=array)
        vectors = strategy_state.vectors(self.strategy, layout)
        self._save_values(round, vectors)
        yield AggregatedBlock(0, next_P, vectors)

    def _configure(self, model: ArrayRecord, nodes: int, number: int, *, is_sent: bool = False) -> None:
        """Call ``configure_train`` as Flower's loop does, with the same ``train_config`` in every round."""
        grid = cast(Grid, _StubGrid(max(nodes, self.minimum_updates())))
        sent = ArrayRecord(dict(model))  # a strategy may empty its record
        messages = list(self.strategy.configure_train(number, sent, self._train_config(), grid))
        refuse = self._warn if is_sent else self._refuse
        self._overrides = strategy_config.overrides_in(messages, model, self._training, warn=self._warn, refuse=refuse)
        self._configured_round = number

    def _refuse(self, what: str, hint: str) -> None:
        """Raise ``ConfigError``, unless the run has trained so already: it then continues as it began."""
        text = _NOT_SENT.format(what)
        if self._journal is None or not any(text in warning for warning in self._journal.state.warnings):
            raise ConfigError(text, hint=hint)

    def _warn(self, what: str, hint: str) -> None:
        """Print and journal a warning, once."""
        warning = f"strategy {type(self.strategy).__name__}: {_NOT_SENT.format(what)}: {hint}"
        if warning in self._warnings or len(self._warnings) >= _MAX_WARNINGS:
            return
        self._warnings.add(warning)
        if self._journal is not None and warning in self._journal.state.warnings:
            return
        console.warn(warning)
        if self._journal is not None:
            self._journal.append(events.DataChecked(warnings=(warning,)))

    def _train_config(self) -> ConfigRecord:
        if self._config is None:
            self._config = strategy_config.initial_config(self._training)
        return self._config

    def _save_values(self, number: int, vector_keys: Collection[str]) -> None:
        """Journal the numbers, texts and containers that the strategy has changed since its construction."""
        initial = {**self._initial_values, **_prefixed(strategy_config.initial_config(self._training))}
        current = {**strategy_state.values(self.strategy, vector_keys), **_prefixed(self._train_config())}
        changed = {key: value for key, value in current.items() if initial.get(key) != value}
        changed.pop(_CONFIG + strategy_config.SERVER_ROUND, None)
        if changed and self._journal is not None:
            self._journal.append(events.StrategyStateSaved(round=number, values=changed))

    def _restore_values(self, saved: Mapping[str, Any]) -> None:
        for key, value in saved.items():
            if key.startswith(_CONFIG):
                self._train_config()[key.removeprefix(_CONFIG)] = value
            else:
                strategy_state.restore_value(self.strategy, key, value)

    def _sampled(self) -> list[int]:
        """Return the cohort sizes for which the differential privacy wrappers calibrate their noise."""
        return [int(layer.num_sampled_clients) for layer in self._layers if hasattr(layer, "num_sampled_clients")]

    @contextlib.contextmanager
    def _secret_noise(self) -> Iterator[None]:
        """Reseed NumPy for a privacy wrapper, because a task may have seeded it from the run's public seed."""
        if not self._sampled():
            yield
            return
        state = np.random.get_state()
        np.random.seed()
        try:
            yield
        finally:
            np.random.set_state(state)

    @contextlib.contextmanager
    def _failing_the_run(self, number: int) -> Iterator[None]:
        where = f"round {number}: {type(self.strategy).__name__}"
        try:
            yield
        except StorageError:
            raise
        except ConfigError as err:
            raise RunError(f"{where}: {err.message}", hint=err.hint) from err
        except Exception as err:  # a strategy may raise anything
            raise RunError(f"{where}: {err}") from err

    @staticmethod
    def _reply(number: int, layout: Layout, model_P: F32, update: Update, names: set[str]) -> Message:
        metrics = MetricRecord({name: float(update.metrics[name]) for name in sorted(names)})
        if "loss" in names:
            metrics.setdefault("train_loss", metrics["loss"])  # its name in Flower's templates and in QFedAvg
        metrics[records.NUM_EXAMPLES] = update.num_examples
        local = layout.split(model_P + update.vector_P)
        content = RecordDict({"arrays": records.encode_arrays(local), "metrics": metrics})
        return Message(content, reply_to=Message(RecordDict(), number, "train"))


class _StubGrid:
    """The minimal Grid that a strategy needs to sample nodes."""

    def __init__(self, nodes: int) -> None:
        self._nodes = nodes

    def get_node_ids(self) -> list[int]:
        """Return the ids 1 to n."""
        return list(range(1, self._nodes + 1))


def create(module: ModuleType, class_name: str, arguments: Mapping[str, Any]) -> FlowerStrategy:
    """Instantiate a Flower strategy from a module. An argument that is a table with a ``name`` is an inner strategy.

    Raises:
        ConfigError: If the class does not exist, or rejects the arguments.
    """
    cls = getattr(module, class_name, None)
    if not (isinstance(cls, type) and issubclass(cls, FlowerStrategy)):
        known = [name for name, value in vars(module).items() if _is_strategy(value)]
        if not known:
            hint = "derive a class from fl.strategies.Strategy"
            raise ConfigError(f"{module.__name__}:{class_name} is not a strategy, and the module has none", hint=hint)
        raise unknown(f"strategy in {module.__name__}:", class_name, known)
    if issubclass(cls, FedXgbBagging | FedXgbCyclic):
        raise ConfigError(f"strategy {class_name} aggregates XGBoost models, not a task's", hint="use a Flower app")
    if "strategy" in inspect.signature(cls).parameters and not _is_inner(arguments.get("strategy")):
        hint = 'add a table [strategy.strategy] with name = "flwr.serverapp.strategy:FedAvg"'
        raise ConfigError(f"strategy {class_name} wraps another strategy", hint=hint)
    created = {key: _create_inner(value) if _is_inner(value) else value for key, value in arguments.items()}
    try:
        strategy = cls(**created)
    except (TypeError, ValueError) as err:
        raise ConfigError(f"strategy {class_name}: {err}") from err
    if any(isinstance(layer, _CLIENT_SIDE_CLIPPING) for _, layer in strategy_state.layers(strategy)):
        raise ConfigError(
            f"strategy {class_name}: configure_train sets 'clipping_norm', but no task clips, "
            "so the noise gives no privacy",
            hint="use server-side clipping or [privacy], or run the strategy in a Flower app with a clipping mod",
        )
    return strategy


def _is_inner(value: Any) -> bool:
    return isinstance(value, Mapping) and isinstance(value.get("name"), str) and ":" in value["name"]


def _create_inner(table: Mapping[str, Any]) -> FlowerStrategy:
    """Create one of Flower's own strategies. No other module is imported, because only the outer name is authorised."""
    module, _, class_name = table["name"].partition(":")
    if module != flower_strategies.__name__:
        raise ConfigError(
            f"the inner strategy {table['name'][:200]!r} is not from {flower_strategies.__name__}",
            hint="to wrap your own strategy, subclass the wrapper and create the inner strategy in its constructor",
        )
    return create(flower_strategies, class_name, options(table))


def _prefixed(config: ConfigRecord) -> dict[str, Any]:
    return {_CONFIG + key: value for key, value in config.items() if not isinstance(value, bytes | list)}


def _is_strategy(value: Any) -> bool:
    return isinstance(value, type) and issubclass(value, FlowerStrategy | Strategy) and not inspect.isabstract(value)
