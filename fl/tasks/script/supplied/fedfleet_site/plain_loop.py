"""``rounds`` at a site: the script owns the loop, and each round is a stretch of its epochs."""

from __future__ import annotations

import collections.abc
import functools
import gc
import sys
import types
import weakref
from typing import Any, Callable, Iterable, Iterator, Mapping

from . import api, followers, memory, optimisers, parts, position, proximal, trial, upgrade, variables
from .session import Order, Session, claim_loop


def start(
    model: Any,
    examples: Any,
    keep: Any,
    evaluate: Callable[[], Mapping[str, Any]] | None,
    alone: Any,
    caller: types.FrameType,
) -> Iterator[int]:
    """Return the epochs of ``rounds``."""
    claim_loop()
    listed = keep if isinstance(keep, (list, tuple)) else [keep]
    keep_entries = [value for value in listed if value is not None]
    return _Loop(api.Weights(model), examples, keep_entries, evaluate, _first_epoch(alone), caller)


def _first_epoch(alone: Any) -> int:
    if isinstance(alone, range):
        return alone.start
    return int(next(iter(alone), 0)) if isinstance(alone, collections.abc.Iterable) else 0


def _is_paired(epochs: Iterator[int]) -> bool:
    """Whether ``enumerate`` or ``zip`` takes the epochs. Such an object is only on the interpreter's stack."""
    holders = gc.get_referrers(epochs)
    tuples = [holder for holder in holders if type(holder) is tuple]
    holders += gc.get_referrers(*tuples) if tuples else []
    return any(type(holder) in (enumerate, zip) for holder in holders)


class _Variables:
    """The numbers and optimisers among the variables of the function that calls ``rounds``."""

    def __init__(self, frame: types.FrameType) -> None:
        self._frame = frame
        self._built = {name: value for name, value in self.visible().items() if value is None or _is_carried(value)}

    def visible(self) -> dict[str, Any]:
        """Return all its variables, with those of its module."""
        values = {**self._frame.f_globals, **self._frame.f_locals}
        return {name: value for name, value in values.items() if not name.startswith("__")}

    def state_dict(self) -> dict[str, Any]:
        """Return those that have changed."""
        carried = {name: value for name, value in self.visible().items() if name in self._built and _is_carried(value)}
        changed = {name: value for name, value in carried.items() if value is not self._built[name]}
        return {name: value.detach() if api.is_tensor(value) else value for name, value in changed.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Set those, and give the others their first values."""
        values = {name: self._built[name] for name in self.state_dict()}
        values.update({name: value for name, value in state.items() if name in self._built})
        variables.Table(self._frame, []).update(values)


def _is_carried(value: Any) -> bool:
    if api.is_tensor(value):
        return not value.ndim and not value.requires_grad
    return parts.is_count(value) or parts.is_stepper(value)


class _Loop:
    """The iterator of the epochs."""

    def __init__(
        self,
        weights: api.Weights,
        examples: Any,
        keep_entries: list[Any],
        evaluate: Callable[[], Mapping[str, Any]] | None,
        first_epoch: int,
        caller: types.FrameType,
    ) -> None:
        self._session = Session(weights, examples, evaluate, has_keep=bool(keep_entries or position.streams))
        self._keep_entries = keep_entries
        self._evaluate = evaluate
        self._first_epoch = first_epoch
        self._variables = _Variables(caller)
        visible = self._variables.visible()
        self._model_names = [name for name, value in visible.items() if value is weights.model]
        found = optimisers.search(weights)
        self._loaders = found.loaders
        self._candidates = [it for it in (*keep_entries, *visible.values()) if optimisers.needs_trial(it)]
        listed = {f"keep {index}": value for index, value in enumerate(keep_entries)}
        self._roots = {**listed, "variables": self._variables}
        for name, value in sorted(visible.items()):
            if parts.is_module(value) or issubclass(type(value), collections.abc.Iterator):
                self._roots[f"variable {name}"] = value
        steppers = [
            *found.steppers,
            *(it for it in keep_entries if api.is_keras(it) and hasattr(it, "apply_gradients")),
        ]
        self._memory = memory.Memory(weights, steppers, self._roots, opaque={}, keep_names=listed, rewinds=True)
        objects = self._memory.objects
        for value in keep_entries:
            if objects.paths.get(id(value)) not in objects.nodes and value is not weights.model:
                raise api.UsageError("keep", type(value).__name__)
        self._is_untrained = True
        self._trainings = 0
        self._epochs: Iterator[int] | None = None

    def __iter__(self) -> _Loop:
        return self

    def __next__(self) -> int:
        if self._epochs is None:
            self._find_variables(sys._getframe(1))
            self._epochs = self._run()
        return next(self._epochs)

    def _find_variables(self, frame: types.FrameType) -> None:
        roots: dict[str, Any] = {f"loop {index}": table for index, table in enumerate(variables.carried(frame))}
        self._memory.add_unlisted({**roots, "evaluate": self._evaluate})
        iterators = self._memory.objects.iterators
        iterators[:] = [it for it in iterators if not position.contains(it, self)]
        if _is_paired(self):
            self._session.refuse_beginning("paired")
        weights = self._session.weights
        self._built_followers = followers.among(self._memory.objects, weights, doubtful=weights.shared)
        self._followers = self._built_followers
        steppers = filter(parts.is_optimiser, self._memory.steppers)
        has_optimiser = any(
            set(map(id, optimisers.tensors_of(it))) & set(map(id, weights.arrays().values())) for it in steppers
        )
        self._trial = None if has_optimiser else trial.Trial(self._session)

    def _run(self) -> Iterator[int]:
        session = self._session
        session.connect()
        while True:
            order = session.next_order()
            if self._trial:
                self._trial.prepare(order)
            if not order.is_held:
                self._restore(order)
            position.restart_workers(self._loaders)
            session.begin(order)  # after the state, because an object in keep may contain the model
            if not order.is_training:
                built = [it for it in self._variables.state_dict().values() if parts.is_stepper(it)]
                session.evaluate(order, [*self._memory.steppers, *built], self._roots, {}, self._evaluate)
                continue
            not_in_keep = self._not_in_keep(order)
            unfollowed = followers.follow(
                self._followers, self._memory.objects, session.weights, order.header["findings"]
            )
            blank = followers.blank_names(session.weights)
            session.start_training(order, self._memory, self._candidates)
            proximal.term.begin(session.weights)
            self._is_untrained = False
            first = self._first_epoch + order.header["earlier_epochs"]
            epochs = range(first, first + order.header["settings"]["epochs"])
            yield from self._epochs_of(order, epochs)
            proximal.term.end()
            self._find_copies(blank)
            missed = unfollowed & {follower.key for follower in self._followers}
            if missed:
                session.start_again(missed)
            self._finish(order, not_in_keep)

    def _find_copies(self, blank: set[str]) -> None:
        """Find the followers after a round, and all else that is no state of the loop's own."""
        present = self._memory.present()
        self._followers = followers.among(present, self._session.weights, doubtful=blank)
        following = [it.array for it in self._followers if not isinstance(it.array, str)]
        arrays = filter(parts.is_array, self._memory.objects.values.values())
        dropped = [array for array in arrays if id(array) not in present.paths]
        visible = self._variables.visible()
        models = [visible.get(name) for name in self._model_names]  # a replaced one has a message of its own
        self._memory.copies = {id(value): value for value in (*following, *dropped, *models)}

    def _epochs_of(self, order: Order, epochs: range) -> Iterable[int]:
        if self._trial is None:
            return epochs
        return self._trial.epochs(order, epochs, self._memory, self._followed_names)

    def _followed_names(self) -> set[str]:
        """A library's object, such as an estimator, may also train the model's own array."""
        objects = self._memory.present()
        weights = self._session.weights
        owners = (objects.values[path] for path in objects.instances if parts.is_library_object(objects.values[path]))
        held = {id(part) for owner in owners if not parts.is_module(owner) for part in vars(owner).values()}
        names = {name for name, array in weights.arrays().items() if id(array) in held}
        return names | {it.name for it in followers.among(objects, weights, doubtful=())}

    def _restore(self, order: Order) -> None:
        """Make this process equal to a new one that has received the same order."""
        if not self._is_untrained and (position.streams or not self._memory.objects.rewind()):
            self._session.start_again()
        self._is_untrained = not order.state
        self._followers = self._built_followers
        if self._trial:
            is_stored = order.state and not upgrade.is_needed(order.state)
            self._trial.past = memory.progress_of(order.state)["trial"] if is_stored else None
        if upgrade.is_needed(order.state):
            self._first_epoch = upgrade.restore_loop(order.state, self._session.weights, self._keep_entries)
        elif order.state:
            self._first_epoch = memory.progress_of(order.state)["first_epoch"]
            stored = self._memory.load(order.state, is_within_pass=bool(position.streams), data=order.header["data"])
            self._followers = stored

    def _not_in_keep(self, order: Order) -> list[tuple[weakref.ref[Any], object]]:
        """Return the optimisers and schedulers whose steps would be lost, each with its progress."""
        self._trainings += 1
        steppers = self._memory.steps.optimisers()
        if self._trainings == 2:  # a search is slow, so only this one finds the schedulers that the loop has built
            steppers += optimisers.search(self._session.weights).steppers
        if not order.header["stores_state"]:
            steppers += self._memory.steppers
        else:
            steppers = [stepper for stepper in steppers if id(stepper) not in self._memory.objects.paths]
            stored = self._memory.stored_objects(self._variables.state_dict()) if steppers else ()
            steppers = [stepper for stepper in steppers if id(stepper) not in stored]
        return [(weakref.ref(it), optimisers.progress_of(it)) for it in steppers if not api.is_keras(it)]

    def _finish(self, order: Order, not_in_keep: list[tuple[weakref.ref[Any], object]]) -> None:
        steppers = [(reference(), progress) for reference, progress in not_in_keep]
        facts = {"lacks_keep": any(it is not None and optimisers.progress_of(it) != before for it, before in steppers)}
        visible = self._variables.visible()
        if any(visible.get(name) is not self._session.weights.model for name in self._model_names):
            facts["has_written"] = False
        progress = {"first_epoch": self._first_epoch, "trial": self._trial and self._trial.past}
        blocks = functools.partial(self._memory.dump, progress, self._followers, data=order.header["data"])
        self._session.finish_training(order, self._memory, blocks, **facts)
