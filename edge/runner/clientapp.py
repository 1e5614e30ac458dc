"""An app's files unpacked, its ClientApp called: the private parts of Flower that a task's process needs.

What ``flwr-clientapp`` does between pulling a message and pushing the reply. It has neither the task's token nor any
business with the network: a parcel comes in, a parcel goes out.
"""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from flwr.app import Context, Error, Message
from flwr.clientapp import ClientApp

from edge.runner import parcel
from fl import disclosure
from fl.arrays import ArrayFile
from fl.errors import TaskError
from fl.flower import files, records
from fl.flower.wire import messages, moved
from fl.flower.wire.apps import LoadError, clientapp_of, load_object
from fl.flower.wire.messages import CRASHED
from fl.flower.wire.task import Task

OBJECT = "object/"
OURS = "fl.flower.client_app:app"
"""The ClientApp of every run file."""


@dataclasses.dataclass(frozen=True, slots=True)
class App:
    """An unpacked app."""

    digest: str
    directory: Path
    reference: str
    """Where its ClientApp is, ``module:attribute``."""
    bundle: bytes = dataclasses.field(default=b"", repr=False, compare=False)
    """The files as they came."""


@dataclasses.dataclass(frozen=True, slots=True)
class ReplyParcel:
    """What the SuperNode gets of a reply."""

    head: bytes
    tree: bytes
    context: bytes | None
    """What the app keeps; ``None`` if it could not answer itself."""
    failure: str
    """The reason of an error reply, else empty."""
    file: str
    """The digest of the file that goes beside it; empty if there is none."""
    pieces: Iterator[tuple[str, bytes]]
    """Read one at a time."""


class AppError(Exception):
    """An app that cannot be unpacked, in words for the centre: about the bundle, which came from there, or the disk."""


def unpack(content: bytes, digest: str, apps: Path) -> App:
    """An app's files, in a directory that its whole digest names.

    Flower names the directory by 32 bits of the digest, and takes one that an interrupted task left half-written
    for whole.

    Raises:
        AppError: If the bundle is not the one that the digest means, or no Flower app, or the disk is full.
    """
    from fl.flower.wire import bundles  # 20 MB that a task's process does without

    directory = apps / digest
    if not directory.is_dir():
        if hashlib.sha256(content).hexdigest() != digest:
            raise AppError(f"the app's bundle is not the one with the digest {digest}")
        part = apps / f".{digest}.part"
        shutil.rmtree(part, ignore_errors=True)
        try:
            bundles.unpack(content, part).rename(directory)
        except ValueError as err:
            raise AppError(f"the app cannot be unpacked: {err}") from err
        except OSError as err:
            raise AppError(f"the site's disk does not take the app's files: {err.strerror}") from err
        finally:
            shutil.rmtree(part, ignore_errors=True)
    try:
        return App(digest, directory, clientapp_of(directory), content)
    except (OSError, ValueError, KeyError) as err:
        raise AppError(f"the app names no clientapp: {err}") from err


def write_input(writer: parcel.Writer, task: Task, context: bytes) -> None:
    """The part of a task's parcel that is no piece of the message."""
    writer.add("task", json.dumps(task.as_json() | {"token": ""}).encode())
    writer.add("context", context)


def write_whole(received: Path, whole: Path) -> None:
    """Write a message's parcel anew with the model inside that came beside it, as tasks of release 43af465 take it.

    Args:
        received: Parcel of a message of ours.
        whole: The parcel to write.

    Raises:
        StorageError: If the disk refuses.
    """
    pieces = dict(parcel.read(received))
    writer = parcel.Writer(whole)
    for name in ("task", "context"):
        writer.add(name, pieces[name])
    message_id = Task.from_json(json.loads(pieces.pop("task"))).message_id
    del pieces["context"]
    message = messages.put_together(message_id, {name.removeprefix(OBJECT): data for name, data in pieces.items()})
    message.metadata.group_id = messages.with_file(message.metadata.group_id, "")
    with ArrayFile(parcel.file_beside(received)) as model:
        records.put_inside(message.content, records.pack(model.arrays(), model.release))
    parts = messages.take_apart(message)
    for object_id, piece in parts.objects.items():
        # The reply has to name the message that SuperLink knows.
        writer.add(OBJECT + (message_id if object_id == parts.tree.object_id else object_id), piece.deflate())
    writer.finish()


def load(reference: str, directory: Path) -> ClientApp:
    """The app's ClientApp; whatever its modules raise comes as it is."""
    app = load_object(reference, directory)
    if not isinstance(app, ClientApp):
        raise LoadError(f"{reference} is a {type(app).__name__}, not a ClientApp")
    return app


def answer(reference: str, directory: Path, received: Path, answered: Path, *, folders: Path | None = None) -> str:
    """Answer a message as Flower's own process for it does; an exception of the app is an error reply.

    Args:
        reference: Where the ClientApp is.
        directory: The unpacked app.
        received: Parcel of the message.
        answered: Parcel of the reply, to be written.
        folders: Where the run has a folder, in which the app then works; a run file's task works where the site does.

    Returns:
        Why it failed, in words for the site alone; empty if it didn't.
    """
    context, message = _open(received)
    desk = files.Desk(parcel.file_beside(received), parcel.file_beside(answered), folders)
    with disclosure.heard() as told, files.at(desk):
        try:
            if folders and reference != OURS:
                _enter(folders / str(context.run_id))
            reply = load(reference, directory)(message=message, context=context)
            if not isinstance(reply, Message):
                raise TaskError(f"the app answered with a {type(reply).__name__}, not with a Message", public=True)
            _write_reply(answered, reply, context)
        except (Exception, SystemExit, KeyboardInterrupt) as err:
            _write_reply(answered, Message(_error(err), reply_to=message), context)
    return "; ".join(told)


def write_error(path: Path, task: Task, code: int, reason: str) -> None:
    """An error reply in the place of an app that cannot give one."""
    _write_reply(path, messages.error_reply(task.message, code, reason), None)


def read_reply(path: Path) -> ReplyParcel:
    """A reply that lies ready.

    Raises:
        ValueError: If it is cut short.
    """
    pieces = parcel.read(path)
    head, tree, context = (data for _, data in itertools.islice(pieces, 3))
    objects = ((name.removeprefix(OBJECT), data) for name, data in pieces)
    failure = messages.failure_in(head)
    # An error in reply to a message that had a file still names that one.
    file = "" if failure else messages.file_beside(head)
    return ReplyParcel(head, tree, context or None, failure, file, objects)


def _enter(folder: Path) -> None:
    """Work in a run's folder, so that what one run writes never lies over another's."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    os.chdir(folder)


def _open(received: Path) -> tuple[Context, Message]:
    pieces = dict(parcel.read(received))
    task = Task.from_json(json.loads(pieces.pop("task")))
    messages.identify(task.run_id, task.task_id, task.node_id)
    context = messages.context_from_bytes(pieces.pop("context"))
    contents = {name.removeprefix(OBJECT): pieces.pop(name) for name in list(pieces)}
    return context, messages.put_together(task.message_id, contents)


def _write_reply(path: Path, reply: Message, context: Context | None) -> None:
    writer = parcel.Writer(path)
    with messages.once_hashed():
        parts = messages.take_apart(reply)
        writer.add("head", parts.head.SerializeToString())
        writer.add("tree", parts.tree.SerializeToString())
        writer.add("context", messages.context_to_bytes(context) if context else b"")
        for object_id, piece in parts.objects.items():
            writer.add(OBJECT + object_id, piece.deflate())
    writer.finish()


def _error(err: BaseException) -> Error:
    """Flower's code for an exception, and as much of its text as may leave the site."""
    reason = disclosure.tell(err)
    if isinstance(err, LoadError):  # says what the app's own pyproject.toml says
        return Error(messages.NOT_LOADED, f"the ClientApp cannot be loaded: {err}")
    if isinstance(err, SystemExit):
        status = f"sys.exit({err.code})" if isinstance(err.code, int | None) else reason
        return Error(CRASHED, f"the app ended its own process: {status}")
    if elsewhere := moved.explain(err):
        return Error(messages.NOT_LOADED, elsewhere)
    return Error(messages.RAISED, reason)
