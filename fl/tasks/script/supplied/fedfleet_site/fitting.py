"""``fit`` at a site: one call of the library spans the run, and pauses between rounds.

An adapter calls ``at_epoch`` before anything of an epoch happens, ``at_step`` before a step fetches its batches, and
``at_end`` after the library's last hook. A pause sends the round's result, and answers evaluations until the next
training. So a loaded process does just what the script does alone.

A new process enters the library at the epoch in which the last one paused. It lets the library build its objects and
run its first hooks, and restores the state in ``at_epoch``. No process goes back: the site starts a new one instead.
"""

from __future__ import annotations

import abc
import contextlib
import sys
from typing import Any, Callable, Iterator, Mapping, NoReturn

from . import api, generators, memory, position, proximal, seeds, upgrade
from .session import Order, Session, claim_loop

_ABSENT = object()


@contextlib.contextmanager
def patched(owner: Any, **attributes: Any) -> Iterator[None]:
    """Give one object other attributes in the block."""
    table = vars(owner)
    before = {name: table.get(name, _ABSENT) for name in attributes}
    table.update(attributes)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is _ABSENT:
                del table[name]
            else:
                table[name] = value


def do_nothing(*_: object, **__: object) -> None:
    """Stand in for a method."""


def length_of(data: Any) -> int | None:
    """Count the examples of an array, a dataset or a loader of torch."""
    while isinstance(data, (dict, tuple)) and data:
        data = next(iter(data.values())) if isinstance(data, dict) else data[0]
    if isinstance(data, list) and data and hasattr(data[0], "shape"):
        data = data[0]
    if hasattr(data, "batch_sampler"):
        return _loader_length(data)
    return len(data) if hasattr(data, "shape") and hasattr(data, "__len__") else None


def _loader_length(loader: Any) -> int | None:
    """Count the examples that a loader's sampler can draw at this site."""
    sampler = loader.sampler if loader.batch_sampler is None else getattr(loader.batch_sampler, "sampler", None)
    covers_dataset = type(sampler).__name__ in ("DistributedSampler", "RandomSampler", "_InfiniteConstantSampler")
    counted = [loader.dataset] if covers_dataset else [loader.dataset, sampler]
    return min(map(len, counted)) if all(hasattr(part, "__len__") for part in counted) else None


class Fit(abc.ABC):
    """The base of the adapters, whose constructors prepare the trainer and set the attributes.

    Attributes:
        weights: The model.
        examples: The number of training examples, if the data has a length.
        max_steps: The steps of the whole run, or 0 if epochs measure it.
        problem: Why the script cannot begin a run. The adapter has turned that setting off, for a run under way.
        optional: Shared arrays that the model of a run under way may lack.
        epoch: The library's present epoch, from 0.
        is_resumed: Whether this process continues from a state.
    """

    weights: api.Weights
    examples: int | None = None
    max_steps = 0
    problem: str | None = None
    optional: tuple[str, ...] = ()

    def __init__(self) -> None:
        claim_loop()
        self.total_epochs: int = api.setting("total_epochs")
        self.epoch = 0
        self.is_resumed = False
        self.has_started = False
        self._done = 0
        """The epochs of the run that this site's state includes."""
        self._target = 0
        """The epochs of the run that it will include after this round."""
        self._target_epoch = 0
        self._target_steps = 0
        self._steps_before_epoch = -1

    @abc.abstractmethod
    def evaluation(self) -> Callable[[], Mapping[str, Any]] | None:
        """Return the function that evaluates the library's validation data, if there is any."""

    @abc.abstractmethod
    def call(self, used_batches: int) -> None:
        """Call the library, so that it begins in ``epoch``, after some batches of it."""

    @abc.abstractmethod
    def steppers(self) -> list[Any]:
        """Return the optimisers and schedulers that exist."""

    @abc.abstractmethod
    def roots(self) -> dict[str, Any]:
        """Return the callbacks and the library's counters, as for ``Objects``."""

    @abc.abstractmethod
    def opaque(self) -> dict[str, Any]:
        """Return the library's machinery, to which the roots may refer."""

    def steps(self) -> int:
        """Return the number of steps so far, if ``max_steps`` is set."""
        return 0

    @abc.abstractmethod
    def loader(self) -> Any:
        """Return the training data, once the library has built its objects."""

    def after_restoring(self) -> None:  # noqa: B027
        """Derive what follows from the restored state, before the data's position is restored."""

    def training_metrics(self) -> dict[str, Any]:
        """Return the means over the round's training examples."""
        return {}

    def unstored_epochs(self) -> int:
        """Return the run's earlier epochs if the site keeps no state, so that a schedule by epoch still advances."""
        header = self._order.header
        return 0 if header["stores_state"] else int(header["earlier_epochs"])

    def run(self, examples: int | None, evaluate: Callable[[], Mapping[str, Any]] | None) -> NoReturn:
        """Answer the site's orders."""
        if 0 < self.max_steps < self.total_epochs:
            self.problem = self.problem or "few_steps"
        self.position = position.Position("training data", may_pause=bool(self.max_steps))
        facts = {"has_keep": True, "is_library": True, "problem": self.problem, "optional": self.optional}
        count = self.examples if examples is None else examples
        self._session = Session(self.weights, count, evaluate or self.evaluation(), **facts)
        own_seed = sys.modules["torch"].initial_seed() if sys.modules.get("torch") else 0
        self._session.connect()
        self._order = order = self._await_training()
        self.is_resumed = bool(order.state)
        progress = self._progress_of(order)
        self._done = progress["done"]
        self.epoch = progress["epoch"]
        if self._done >= self.total_epochs:
            raise api.UsageError("few_steps")
        self._session.begin(order._replace(model={}) if self.is_resumed else order)
        self._memory = memory.Memory(self.weights, self.steppers(), self.roots(), opaque=self.opaque())
        secret = bytes.fromhex(order.header["secret"])
        self._setup_key = bytes.fromhex(progress.get("key", "")) or (secret and generators.subkey(secret, "setup"))
        seeds.seed_setup(self._setup_key, own_seed)
        self.call(progress["used"])
        raise api.UsageError("empty")

    def _progress_of(self, order: Order) -> dict[str, Any]:
        if upgrade.is_needed(order.state):
            return upgrade.progress_of_fit(order, self)
        return memory.progress_of(order.state) if order.state else {"done": 0, "epoch": 0, "used": 0}

    def _await_training(self) -> Order:
        while True:
            order = self._session.next_order()
            if order.is_training:
                return order
            self._session.begin(order)
            self._session.evaluate(order, self.steppers(), self.roots(), self.opaque())

    def at_epoch(self) -> bool:
        """Pause if the round is complete. Return whether an epoch begins; if not, a restored one continues."""
        if not self.has_started:
            self._start()
            return not self.position.used
        if self.max_steps and self.steps() == self._steps_before_epoch and not self.position.used:
            raise api.UsageError("empty")
        self._steps_before_epoch = self.steps()
        self.epoch += 1
        self.position.used = 0
        if self._is_due():
            self._pause()
        return True

    def at_step(self, used_batches: int) -> None:
        """Pause if the round is complete, after some batches of the present epoch."""
        self.position.used = used_batches
        if self.max_steps and self._is_due():
            self._pause()

    def at_end(self) -> NoReturn:
        """Finish the last round."""
        if self._target < self.total_epochs or not self.has_started:
            raise api.UsageError("stopping" if self.has_started else "empty")
        self.epoch += 1
        self.position.used = 0
        self._pause()
        raise api.UsageError("few_steps")

    def _start(self) -> None:
        order = self._order
        self._memory.find(self.steppers(), self.roots(), self.opaque())
        self.position.watch(self.loader())
        if upgrade.is_needed(order.state):
            upgrade.restore_fit(order, self)
            self.after_restoring()
        elif order.state:
            is_within_pass = bool(memory.progress_of(order.state)["used"] or position.streams)
            stored = self._memory.load(order.state, is_within_pass=is_within_pass, data=order.header["data"])
            self.after_restoring()
            self.position.load_state_dict(stored)
        self.has_started = True
        self._begin_round()

    def _begin_round(self) -> None:
        """Give the round its share of the remaining steps, or its epochs."""
        self._session.begin(self._order)
        epochs = self._order.header["settings"]["epochs"]
        self._target = min(self._done + epochs, self.total_epochs)
        self._target_epoch = self.epoch + epochs
        share = (self.max_steps - self.steps()) * epochs // max(1, self.total_epochs - self._done)
        self._target_steps = self.steps() + max(1, share)
        self._session.start_training(self._order, self._memory)
        proximal.term.begin(self.weights)

    def _is_due(self) -> bool:
        if self._target == self.total_epochs:  # the last round includes whatever the library does at its end
            return False
        return self.steps() >= self._target_steps if self.max_steps else self.epoch >= self._target_epoch

    def _pause(self) -> None:
        proximal.term.end()
        self._done = self._target
        api.report(**self.training_metrics())
        progress = {"done": self._done, "epoch": self.epoch, "used": self.position.used, "key": self._setup_key.hex()}
        data = self._order.header["data"]
        self._session.finish_training(
            self._order, self._memory, lambda: self._memory.dump(progress, self.position.state_dict(), data=data)
        )
        self._order = self._await_training()
        if not self._order.is_held:
            self._session.start_again()
        self._begin_round()
