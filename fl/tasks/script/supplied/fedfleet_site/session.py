"""Carries out the parts of the site's orders that are the same for every loop.

Each rank has a connection. All ranks send their state, and only rank 0 sends the weights or the evaluation.
"""

from __future__ import annotations

import functools
import numbers
from typing import Any, Callable, Iterable, Mapping, NamedTuple, NoReturn

from . import api, evaluation, exporting, memory, models, optimisers, parts, position, resources, seeds
from .connection import Connection, Outgoing

_TRIED = "tried"
"""The finding that the optimisers have no copy of the weights."""
_CHANGING = "changing "
"""Starts the finding that training changes the items of a bulk."""


class Order(NamedTuple):
    """An order to train or to evaluate."""

    header: dict[str, Any]
    model: dict[str, api.Block]
    state: dict[str, api.Block]
    """Empty before the first round, and if this process already holds the state."""

    @property
    def is_training(self) -> bool:
        """Whether it asks for a training."""
        return bool(self.header["kind"] == "train")

    @property
    def is_held(self) -> bool:
        """Whether it continues from the state that this process has."""
        return bool(self.header["is_held"])


def claim_loop() -> None:
    """Refuse a second loop."""
    if api.run.has_loop:
        raise api.UsageError("twice")
    api.run.has_loop = True


class Session:
    """One rank's connection and model.

    Args:
        weights: The model.
        examples: The stated number of training examples.
        evaluate: As for ``rounds``.
        facts: Further entries of the first message.
    """

    def __init__(
        self, weights: api.Weights, examples: Any, evaluate: Callable[[], Mapping[str, Any]] | None, **facts: Any
    ) -> None:
        if isinstance(examples, bool) or not isinstance(examples, numbers.Integral):
            raise api.UsageError("examples")
        self.weights = weights
        self._evaluate = evaluate
        self._rank, size = resources.rank_and_size()
        self._copies = models.Copies(weights)
        self._built = models.BuiltValues(weights)
        self._exporter = exporting.Exporter(weights)
        self._description = {
            "kind": "ready",
            "rank": self._rank,
            "size": size,
            "examples": 1 if exporting.is_active() else int(examples),  # its sample may leave no training example
            "shapes": weights.shapes(),
            "buffers": models.buffer_names(weights),
            "frozen": models.frozen_names(weights),
            "has_evaluate": evaluate is not None,
            "has_test": api.run.test is not None,
            **facts,
        }
        if models.has_adapted_layer(weights):
            self.refuse_beginning("adapted")

    def refuse_beginning(self, problem: str) -> None:
        """Have the site refuse a new run. Call this before ``connect``."""
        self._description["problem"] = problem

    def connect(self) -> None:
        """Tell the site that the script has reached its loop."""
        self._connection = Connection()
        self._connection.send(self._description)

    def next_order(self) -> Order:
        """Wait for a training or an evaluation. Meanwhile, answer requests for the built model or its export."""
        while True:
            header, arrays = self._connection.receive()
            models.reshard(self.weights)
            own = self.weights.arrays()
            blocks = {}
            names = []
            for key, block in arrays:
                kind, _, name = key.partition("/")
                if kind == "model":
                    names.append(name)
                if kind == "model" and api.is_sharded(own[name]):  # at once, so that no rank holds the whole model
                    api.overwritten(own[name], block)
                else:
                    blocks[key] = block
            if header["kind"] == "export":
                self._export(header, names, blocks)
                continue
            if header["kind"] != "weights":
                self.weights.select(names)
                return Order(header, memory.below("model", blocks), memory.below("state", blocks))
            self._answer({}, self._model())

    def _export(self, header: Mapping[str, Any], names: list[str], blocks: dict[str, api.Block]) -> None:
        if names:
            self.weights.select(names)
            self.weights.write(memory.below("model", blocks))
            self._copies.check()
        result, block = self._exporter.answer(header, memory.below("input", blocks))
        self._answer(result, {} if block is None else {"output": Outgoing.of(block)})

    def begin(self, order: Order) -> None:
        """Take on an order's settings, and write its model unless that was done."""
        if order.model:
            self.weights.write(order.model)
        api.run.settings = order.header["settings"]
        api.run.metrics.clear()
        self.seed(order)

    def seed(self, order: Order) -> None:
        """Seed the generators for an order."""
        seeds.seed_order(bytes.fromhex(order.header.get("secret", "")), self._rank, self.weights.model)

    def start_again(self, findings: Iterable[str] = ()) -> NoReturn:
        """Have the site give the order to a new process, with what this one has found out."""
        self._connection.send({"kind": "again", "findings": sorted(findings)})
        self._connection.receive()  # the site ends this process
        raise AssertionError("the site sent an order after it was asked to start again")

    def start_training(self, order: Order, state: memory.Memory, candidates: Iterable[Any] = ()) -> None:
        """Check what can be known before the first step. ``candidates`` are further objects that may take steps."""
        if order.header["settings"]["round"] <= 1 and _TRIED not in order.header["findings"]:
            self._try_for_copies([*state.steppers, *candidates])
        state.open(text[len(_CHANGING) :] for text in order.header["findings"] if text.startswith(_CHANGING))
        facts = {"kind": "starting", "state_bytes": optimisers.state_bytes(state.steppers), **self._gpu(order)}
        self._connection.send(facts)
        state.begin()
        self._counters = {name: counter.clone() for name, counter in models.counters(self.weights).items()}
        self._writes = models.writes(self.weights)
        self._meter = resources.Meter(self.weights)
        self.seed(order)

    def _try_for_copies(self, candidates: list[Any]) -> None:
        self._copies.check()
        unique = {id(candidate): candidate for candidate in candidates}.values()
        for optimiser in (it for it in unique if api.is_keras(it) and hasattr(type(it), "apply_gradients")):
            optimisers.try_keras_for_copy(optimiser)
        unknown = [candidate for candidate in unique if optimisers.needs_trial(candidate)]
        for optimiser in unknown:
            optimisers.try_for_copy(optimiser, self.weights)
        if unknown:
            self.start_again([_TRIED])

    def finish_training(
        self, order: Order, state: memory.Memory, blocks: Callable[[], Mapping[str, Outgoing]], **facts: Any
    ) -> None:
        """Send the trained model, and the ``blocks`` of the state if the site stores any."""
        models.reshard(self.weights)
        changing = state.objects.changed_bulks() if order.header["stores_state"] else []
        if changing:
            self.start_again(_CHANGING + path for path in changing)
        result = {
            "metrics": api.run.metrics,
            "has_changed_counter": models.has_changed_counter(self.weights, self._counters),
            "has_stale_rate": api.run.read_rate not in (None, api.run.settings["learning_rate"]),
            "has_lost_position": state.has_lost_position(),
            **self._meter.read(),
            **self._gpu(order),
            **facts,
        }
        if self._writes is not None:
            result["has_written"] = models.writes(self.weights) != self._writes
        stored = blocks() if order.header["stores_state"] else {}
        self._answer(result, self._model(), {f"state/{name}": block for name, block in stored.items()})

    def evaluate(
        self,
        order: Order,
        steppers: list[Any],
        roots: Mapping[str, Any],
        opaque: Mapping[str, Any],
        unlisted: Any = None,
    ) -> None:
        """Measure the model that ``load`` would give, and undo whatever else that changes."""
        function = api.run.test if order.header.get("is_test") else self._evaluate
        assert function
        large = [it.state if parts.is_optimiser(it) else it for it in steppers if not parts.is_scheduler(it)]
        opaque = {**opaque, **{f"large {index}": value for index, value in enumerate(large)}}
        before = memory.objects_of(self.weights, {"steppers": tuple(steppers), **roots}, opaque, rewinds=True)
        before.add_unlisted({"unlisted": unlisted and function}, position.streamed())
        with self._built.applied():
            if self.weights.module is not None:
                self.weights.module.eval()
            returned = function()
        models.reshard(self.weights)
        header, blocks = ({}, {}) if self._rank else evaluation.encode(returned)
        arrays = {name: Outgoing.of(block._replace(data=bytes(block.data))) for name, block in blocks.items()}
        self._answer({**header, "is_spoiled": not before.rewind(), **self._gpu(order)}, {}, arrays)

    def _gpu(self, order: Order) -> dict[str, Any]:
        return {"has_gpu": resources.has_gpu()} if order.header.get("asks_gpu") else {}

    def _model(self) -> dict[str, Outgoing]:
        """Return the weights to send. The other ranks only help rank 0 to gather the sharded ones."""
        arrays = self.weights.arrays()
        if self._rank:
            for array in filter(api.is_sharded, arrays.values()):
                api.gathered(array)
            return {}
        return {
            f"model/{name}": Outgoing("float32", list(it.shape), functools.partial(api.block_of, it, as_float32=True))
            for name, it in arrays.items()
        }

    def _answer(self, header: Mapping[str, Any], *arrays: Mapping[str, Outgoing]) -> None:
        joined = {name: array for part in arrays for name, array in part.items()}
        self._connection.send({"kind": "result", **header}, joined)
