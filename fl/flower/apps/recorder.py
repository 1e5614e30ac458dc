"""The Grid layer that records a Flower app's traffic in the run's journal, and stores the app's final model.

It passes every message and reply through unchanged. ``fl.flower.apps.rounds`` decides what a round is.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

from flwr.app import Context, Message

from fl import console
from fl.errors import RunError, StorageError
from fl.flower.apps import contents
from fl.flower.apps.final_model import AppModel
from fl.flower.apps.grid import AppGrid, Charge, GridLayer, Observation, SecureRound, SecureSum
from fl.flower.apps.rounds import Rounds, UnansweredMessage
from fl.flower.apps.waiting import Waiting
from fl.journal import events
from fl.journal.checkpoint import MODEL, model_path
from fl.journal.event_log import Journal, read
from fl.system.text import counted

STATE_NAMES = ("model", "arrays")
"""The names that identify the final model if ``context.state`` has several candidates."""
MAX_FAILED_SITES = 10
"""How many sites that sent only errors are named in the log."""
NO_MODEL = "the run has no final model"
_UNREAD_TIMEOUT_S = 5.0
"""How long a finished app's run waits for the replies that the app never asked for."""
_STRATEGY_RESULT = "the strategy's result"
_EARLIER_RESULT = "strategy-result.safetensors"
"""The journal's file with the last strategy's result, if sites trained after it and the run has no final model."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Result:
    """A model that a strategy returned, when the sites had sent ``updates`` training results."""

    model: AppModel
    updates: int


class Recorder(GridLayer):
    """Records rounds, replies, errors, timings, sizes and metrics. Several threads may call it.

    After a restart it receives all calls again, and appends only the events that the journal lacks.

    Args:
        inner: The next layer.
        journal: The run's journal.
        lock: Guards the journal, if a lower layer writes it too.
    """

    def __init__(self, inner: AppGrid, journal: Journal, lock: threading.RLock | None = None) -> None:
        super().__init__(inner)
        self._journal, self._rounds = journal, Rounds(journal)
        self._rounds.peek, self._waiting = inner.peek, Waiting(journal)
        self._lock = lock or threading.RLock()
        self._storage_error: StorageError | None = None
        self._result: _Result | None = None
        self._aggregate: _Result | None = None
        """The latest model of a strategy that has not returned."""
        history = (record.event for record in read(journal.directory))
        self._stored_before = [event for event in history if isinstance(event, events.ModelCompleted)]
        """The models that earlier processes stored. The registry may refer to their files."""
        self._initial_nan: list[str] | None = None
        """The arrays in which the app's initial model has NaN, which is therefore intended."""
        self._updates_at_start = 0
        self._sent_models: dict[str, int] = {}
        """By digest, the number of training results when a model was last sent for training outside a strategy."""
        self._sent_names: set[tuple[str, ...]] = set()

    def get_nodes(self) -> Iterable[Any]:
        """See ``Grid``."""
        nodes = list(self.inner.get_nodes())
        with self._recording(has_continued=False) as rounds:
            rounds.position.online = len(nodes)
            self._waiting.listed(len(nodes))
        return nodes

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """See ``Grid``."""
        return self._push(list(messages), None)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """See ``Grid``."""
        message_ids = list(message_ids)
        with self._recording() as rounds:
            rounds.unread.difference_update(message_ids)
        replies = list(self.inner.pull_messages(message_ids))
        with self._recording() as rounds:
            for reply in replies:
                rounds.receive(reply)
        return replies

    def wait(self, message_ids: Collection[str], timeout: float | None) -> Iterator[Message]:
        """See ``AppGrid``."""
        with self._recording() as rounds:
            rounds.unread.difference_update(message_ids)
        for reply in self.inner.wait(message_ids, timeout):
            with self._recording() as rounds:
                rounds.receive(reply)
            yield reply
        with self._recording() as rounds:
            rounds.expire(message_ids)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """See ``AppGrid``. The timeout is recorded as the round's deadline."""
        ids = [message_id for message_id in self._push(list(messages), timeout) if message_id]
        position = {message_id: number for number, message_id in enumerate(ids)}
        return sorted(self.wait(ids, timeout), key=lambda reply: position[reply.metadata.reply_to_message_id])

    def secure_round(self, messages: Sequence[Message], run: SecureRound) -> SecureSum:
        """See ``AppGrid``."""
        requests = [self._request(message, None) for message in messages]
        with self._recording() as rounds:
            rounds.open_secure_round(requests, self._note_model(messages))
        result = self.inner.secure_round(messages, run)
        with self._recording() as rounds:
            rounds.close_secure_round(result)
        return result

    def charge(self, charge: Charge) -> None:
        """See ``AppGrid``."""
        with self._recording() as rounds:
            rounds.charge(charge)

    def observe(self, observation: Observation) -> None:
        """See ``AppGrid``."""
        self._check_storage()
        self.inner.observe(observation)
        with self._recording(has_continued=observation.kind != "waiting" or not observation.round) as rounds:
            position = rounds.position
            if observation.kind == "masked":
                position.is_masked = True
            elif observation.kind == "waiting":
                self._waiting.needs(observation.round)
            elif observation.kind == "compared":
                if position.is_masked:
                    raise RunError(
                        "secure aggregation hides the updates that the strategy needs: it gets only their mean, "
                        "weighted by num-examples",
                        hint="use a strategy that only averages, such as FedAvg or FedAdam, without weighted_by_key",
                    )
            elif observation.kind == "planned":
                rounds.start_strategy(observation.round)
                self._updates_at_start = position.updates
                if observation.arrays:
                    self._initialise(AppModel(observation.arrays))
            elif observation.kind == "finished":
                rounds.end_strategy()
                self._aggregate = None
                if observation.arrays and position.updates > self._updates_at_start:
                    self._result = _Result(AppModel(observation.arrays), position.updates)
                    self._store(_STRATEGY_RESULT, self._result.model, is_final=False)
            else:
                rounds.aggregate(observation.kind, observation.round, observation.metrics)
                if observation.kind == "trained" and observation.arrays and position.strategy_round is not None:
                    self._aggregate = _Result(AppModel(observation.arrays), position.updates)

    def save_snapshot(self, state: bytes) -> None:
        """See ``AppGrid``. The snapshot's first line is the position of the recording."""
        with self._recording() as rounds:
            position = rounds.save()
        self.inner.save_snapshot(position + b"\n" + state)

    def load_snapshot(self) -> bytes | None:
        """See ``AppGrid``."""
        if (snapshot := self.inner.load_snapshot()) is None:
            return None
        position, _, state = snapshot.partition(b"\n")
        with self._recording() as rounds:
            rounds.load(position)
        return state

    def check(self) -> None:
        """Raise the cause of a failed run. Call it if the app raises an exception, which may be only a consequence.

        Raises:
            StorageError: If the journal could not be written, even if the app caught that error.
            RunError: If every reply was an error, with the first site's reason.
        """
        with self._recording() as rounds:
            errors = rounds.position.errors
            if errors and all(errors.values()):
                site, reason = next(iter(errors.items()))
                raise RunError(f"every site failed; {site}: {reason}")

    def finish(self, context: Context) -> None:
        """Close the last round and store the final model, after the app has returned.

        The final model is the result of the last strategy, unless sites trained after it. Otherwise it is an
        ArrayRecord in ``context.state``, or else the last aggregate of a strategy that the app left early. If sites
        trained but there is none, a warning of the run says so.

        Raises:
            StorageError: If a write fails, or has failed before.
            RunError: If every reply was an error, or training has made the model NaN.
        """
        with self._recording() as rounds:
            rounds.record_unread(_UNREAD_TIMEOUT_S, ("train", "query", "evaluate"))
            rounds.end_strategy()
            self.check()
            rounds.finish()
            failed = [(site, reason) for site, reason in rounds.position.errors.items() if reason]
            for site, reason in failed[:MAX_FAILED_SITES]:  # Flower's log shows only node ids
                console.say(f"{site} failed on every request: {reason}")
            if len(failed) > MAX_FAILED_SITES:
                console.say(f"{counted(len(failed) - MAX_FAILED_SITES, 'more site')} failed on every request")
            if rounds.position.updates:
                self._store_final_model(context)

    def salvage(self, context: Context) -> None:
        """Store the model in ``context.state`` after the app has failed, unless a strategy's result is as new.

        Raises:
            StorageError: If a write fails, or has failed before.
        """
        with self._recording() as rounds:
            position = rounds.position
            if position.strategy_round is not None or (position.training and position.training.waiting):
                return
            is_needed = position.updates and not self._current(self._result)
            if is_needed and not isinstance(found := self._model_in_state(context), str):
                rounds.end_strategy()
                self._store(*found, is_final=False)

    def report_replay(self, is_replaying: Callable[[], bool]) -> None:
        self._waiting.follow(is_replaying)

    def _check_storage(self) -> None:
        """Fail every call after a failed write, so that an app that catches the error never continues unrecorded."""
        if self._storage_error:
            raise self._storage_error

    @contextlib.contextmanager
    def _recording(self, *, has_continued: bool = True) -> Iterator[Rounds]:
        """Lock the recording. Meanwhile, only peek at the next layer, because replay may wait for a thread."""
        with self._lock:
            self._check_storage()
            try:
                if has_continued:
                    self._waiting.continued()
                yield self._rounds
            except StorageError as err:
                self._storage_error = err
                raise

    def _push(self, messages: Sequence[Message], timeout: float | None) -> list[str]:
        requests = [self._request(message, timeout) for message in messages]
        with self._recording():
            model_digest = self._note_model(messages)
        ids = list(self.inner.push_messages(messages))
        # Flower's in-memory Grid omits the id of a rejected message.
        keys = ids if len(ids) == len(messages) else [message.metadata.message_id for message in messages]
        accepted = set(filter(None, ids))
        with self._recording() as rounds:
            rounds.send({key: req for key, req in zip(keys, requests, strict=True) if key in accepted}, model_digest)
        return ids

    def _request(self, message: Message, timeout: float | None) -> UnansweredMessage:
        metadata = message.metadata
        return UnansweredMessage(
            site=self.inner.site_of(metadata.dst_node_id),
            phase=contents.phase_of(message),
            message_type=metadata.message_type,
            group=metadata.group_id or "",
            stage=contents.stage_of(message),
            size_bytes=contents.size_bytes(message),
            deadline_s=min(metadata.ttl, metadata.ttl if timeout is None else timeout),
        )

    def _note_model(self, messages: Sequence[Message]) -> str:
        """Return the digest of the model in the first train message. A strategy's models are not hashed."""
        position = self._rounds.position
        if position.strategy_round is not None and self._journal.state.initialised:
            return ""
        training = (message for message in messages if contents.phase_of(message) in ("train", "secagg"))
        if not (record := next(map(contents.model_of, training), None)):
            return ""
        model = AppModel(record)
        self._initialise(model)
        if position.strategy_round is not None:
            return ""
        self._sent_models[digest := model.digest()] = position.updates
        self._sent_names.add(model.names)
        return digest

    def _initialise(self, model: AppModel) -> None:
        if self._initial_nan is None and model.names:
            self._initial_nan = model.names_with_nan()
        if self._journal.state.initialised is None and model.names:
            self._journal.append(
                events.ModelInitialised(source="app", digest=model.digest(), parameters=model.num_parameters)
            )

    def _current(self, result: _Result | None) -> AppModel | None:
        """Return a strategy's model, unless sites have trained since."""
        is_current = result and result.updates == self._rounds.position.updates and result.model.names
        return result.model if result and is_current else None

    def _store_final_model(self, context: Context) -> None:
        if model := self._current(self._result):
            self._store(_STRATEGY_RESULT, model)
        elif not isinstance(found := self._model_in_state(context), str):
            self._store(*found)
        elif model := self._current(self._aggregate):
            self._store("the strategy's last aggregate", model)
        else:
            warning = f'{NO_MODEL}: {found}; set context.state["model"] to it before the ServerApp returns'
            if self._result:
                self._result.model.write(self._journal.directory / _EARLIER_RESULT, durable=self._journal.durable)
                warning += f"; the last strategy's result is in the journal, as {_EARLIER_RESULT}"
            if stored := self._journal.state.final_model:
                self._replace(dataclasses.replace(stored, origin=""))
            self._rounds.warn(warning)

    def _store(self, origin: str, model: AppModel, *, is_final: bool = True) -> None:
        """Make a model the run's model. A replay does not go back to an earlier one."""
        journal, number = self._journal, self._rounds.position.round
        if not model.names or (not is_final and number < journal.state.committed_rounds and self._stored_before):
            return
        event = events.ModelCompleted(
            round=number, model_digest=model.digest(), origin=origin, num_parameters=model.num_parameters
        )
        if event != journal.state.final_model and (is_final or event not in self._stored_before):
            model.write(journal.round_directory(number) / MODEL, durable=journal.durable)
            self._replace(event)
        if is_final and (
            diverged := [name for name in model.names_with_nan() if name not in (self._initial_nan or ())]
        ):
            raise RunError(
                f"the app's model contains NaN in {json.dumps(diverged[0][:64])}",
                hint="check its learning rates and the sites' data",
                code="not_finite",
            )

    def _replace(self, event: events.ModelCompleted) -> None:
        """Journal the run's model, and delete the previous one, because an app may start a strategy in every round."""
        previous = self._journal.state.final_model
        self._journal.append(event)
        if previous and previous not in self._stored_before and (previous.round != event.round or not event.origin):
            model_path(self._journal.directory, previous.round).unlink(missing_ok=True)

    def _model_in_state(self, context: Context) -> tuple[str, AppModel] | str:
        """Return the origin of the final model in ``context.state`` and the model, or else why there is none."""
        updates, initial = self._rounds.position.updates, self._journal.state.initialised
        outdated = {digest for digest, then in self._sent_models.items() if then < updates}
        outdated |= {initial.digest} if initial else set()
        outdated |= {self._result.model.digest()} if self._result else set()
        models = {name: AppModel(record) for name, record in context.state.array_records.items()}
        current = {name: model for name, model in models.items() if model.names and model.digest() not in outdated}
        names = [name for name in STATE_NAMES if name in current][:1]
        names = names or [name for name, model in current.items() if model.names in self._sent_names]
        if len(names) == 1:
            return f"context.state[{json.dumps(names[0][:64])}]", current[names[0]]
        if current:
            return "it is unclear which ArrayRecord in context.state it is"
        return "sites trained after the app's last stored model" if models or self._result else "the app returned none"
