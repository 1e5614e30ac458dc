"""Call a ClientApp on one message, with per-message seeding. Used by the sequential and the forked dispatcher."""

from __future__ import annotations

import dataclasses
import traceback

from flwr.app import Context, Error, Message
from flwr.clientapp import ClientApp

from fl import disclosure
from fl.errors import TaskError
from fl.flower.wire.messages import CRASHED, RAISED, identity
from fl.seeding import derive
from simulations.engine.flower.records import copy_context, copy_message
from simulations.engine.flower.seeding import seed_all


@dataclasses.dataclass(slots=True)
class NodeJob:
    """A message for a node.

    Attributes:
        serial: The message's sequence number in the run, from 0.
        message: The node's own copy.
        seed_key: Identifies the message's seed; by default, the sequence number does.
    """

    serial: int
    message: Message
    seed_key: tuple[int, ...] = ()

    @property
    def node_id(self) -> int:
        """The destination node."""
        return self.message.metadata.dst_node_id


@dataclasses.dataclass(slots=True)
class Failure:
    """An exception raised by a ClientApp.

    Attributes:
        where: The exception type and traceback lines, used to detect duplicates.
        text: The whole traceback.
        summary: The exception in one line, not redacted.
        code: The error code in the redacted reply; empty for a crash.
    """

    where: tuple[str, ...]
    text: str
    summary: str = ""
    code: str = ""


@dataclasses.dataclass(slots=True)
class Answer:
    """The result of a job. It shares no mutable state with the app.

    Attributes:
        serial: The job's sequence number.
        reply: The ClientApp's reply, or an error reply.
        context: The node's updated context, also after an exception, as at a SuperNode; ``None`` after a crash.
        failure: The exception, if there was one.
    """

    serial: int
    reply: Message
    context: Context | None = None
    failure: Failure | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Client:
    """A ClientApp and how it is run.

    Attributes:
        app: The ClientApp.
        seed: The run's seed. Each message's seed is derived from it and the job's ``seed_key``.
        threads: Number of torch threads for the app.
    """

    app: ClientApp
    seed: int
    threads: int

    def answer(self, job: NodeJob, context: Context) -> Answer:
        """Call the app. The global generators and torch's thread count are not restored afterwards.

        Args:
            job: The message, which the app may modify.
            context: The node's context, which the app may modify.

        Returns:
            The reply. If the app raises, an error reply as in Flower.
        """
        seed_all(derive(self.seed, "message", *(job.seed_key or (job.serial,))), self.threads)
        try:
            with identity(context.run_id, job.node_id):
                reply = self.app(job.message, context)
                _check(reply, job.message)
        except (Exception, SystemExit) as err:
            return _failed(job, err, copy_context(context))
        return Answer(job.serial, copy_message(reply), copy_context(context))


def crashed(job: NodeJob, reason: str) -> Answer:
    """Return the error reply for a job whose worker process crashed."""
    error = Error(CRASHED, reason)
    return Answer(job.serial, Message(error, reply_to=job.message), failure=Failure((reason,), reason, reason))


def _check(reply: object, message: Message) -> None:
    if not isinstance(reply, Message):
        raise TaskError(f"a ClientApp's function returned {type(reply).__name__}, not a Message", public=True)
    if reply.metadata.reply_to_message_id != message.metadata.message_id:
        raise TaskError(
            "the ClientApp's message is not a reply: create it with Message(content, reply_to=message)", public=True
        )


def _failed(job: NodeJob, err: BaseException, context: Context) -> Answer:
    frames = tuple(f"{frame.filename}:{frame.lineno}" for frame in traceback.extract_tb(err.__traceback__))
    text = "".join(traceback.format_exception(err))
    error = Error(
        CRASHED if isinstance(err, SystemExit) else RAISED, disclosure.public(err)
    )  # redacted as at a deployed site
    return Answer(
        job.serial,
        Message(error, reply_to=job.message),
        context,
        failure=Failure((type(err).__qualname__, *frames), text, disclosure.private(err), disclosure.code_of(err)),
    )
