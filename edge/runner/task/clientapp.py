"""Unpacks a Flower app and calls its ClientApp, reading the message from a task file and writing the reply to another.

This replaces what ``flwr-clientapp`` does between pulling a message and pushing the reply. The runner uses the file
helpers, and ``answer`` runs in the task's process, which has no connection to the centre.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import io
import itertools
import json
import os
import shutil
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from flwr.app import ConfigRecord, Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp

from edge.request import SiteRequest, asked_by
from edge.runner.task import app_directory
from fl import disclosure
from fl.causes import CausedError, Reason
from fl.config.toml import parse_toml
from fl.disclosure.bundle_source import write_manifest
from fl.errors import ConfigError, TaskError
from fl.flower import records
from fl.flower.error_location import with_allowed_location
from fl.flower.grid import files
from fl.flower.node import RELEASE, read_release
from fl.flower.node_config import NodeConfig, key_of
from fl.flower.records import RunFileJob
from fl.flower.wire import messages, moved
from fl.flower.wire.apps import LoadError, clientapp_of, load_object
from fl.flower.wire.messages import CRASHED
from fl.flower.wire.task import Task, ids_of, replied_id
from fl.link import task_file
from fl.link.files import DIGEST
from fl.projects import manifest
from fl.protocol.port import Reply, Request
from fl.protocol.release import Release
from fl.protocol.requirements import REPORT_KEY, Report
from fl.system.files.file_errors import writing
from fl.tasks.runtime import work_directory
from fl.tasks.runtime.file_changes import metadata_digest

OBJECT = "object/"
_DETAILS = "details"
"""The entry of an output file with the facts of an error reply; see ``Reason.details``."""
_MAX_DETAILS_BYTES = 1024
MAX_FAILURE_REPLY_BYTES = 1 << 20
MAX_UNPACKED_APPS = 32
RUN_FILE_APP = "fl.flower.client_app:app"
"""The ClientApp of every run file."""
BUILTIN_FILES = frozenset({"pyproject.toml", ".info/CONTENT"})
"""The files in the bundle of a run file with a built-in task."""


@dataclasses.dataclass(frozen=True, slots=True)
class App:
    """An unpacked app."""

    digest: str
    directory: Path
    reference: str
    """The ClientApp's location, ``module:attribute``."""
    bundle: bytes = dataclasses.field(default=b"", repr=False, compare=False)
    """The Flower App Bundle (FAB) as received."""
    project: manifest.Manifest | None = dataclasses.field(default=None, kw_only=True, repr=False, compare=False)
    """The manifest of a run file's task with ``[code]``."""
    task: str = dataclasses.field(default="", kw_only=True)
    """The import path of the custom task that the current request names, if any."""

    def for_job(self, job: RunFileJob | None) -> App:
        """Return the app with a job's custom task."""
        name = str(job.task.get("name")) if job and self.reference == RUN_FILE_APP else ""
        return dataclasses.replace(self, task=name if ":" in name else "")


@dataclasses.dataclass(frozen=True, slots=True)
class SerialisedReply:
    """A serialised reply, ready to be delivered."""

    head: bytes
    tree: bytes
    context: bytes | None
    """The app's updated context; ``None`` if the runner wrote an error reply on its behalf."""
    failure: str
    """The text of an error reply, else empty."""
    reason: Reason
    """That text with its facts."""
    file: str
    """The digest of the reply's attachment; empty if there is none."""
    pieces: Iterator[tuple[str, bytes]]
    """The reply's objects by id, read lazily."""


@dataclasses.dataclass(frozen=True, slots=True)
class StoredReply:
    """An app's earlier reply to a request, with its description for the egress log."""

    content: RecordDict
    release: Release | None
    file: str = dataclasses.field(default="", kw_only=True)
    """The digest of its attachment, if it has one."""


class AppError(CausedError):
    """An app cannot be unpacked. The message is safe for the centre, because it describes the bundle or the disk."""


def unpack(content: bytes, digest: str, apps: Path) -> App:
    """Unpack an app into a directory named after its full digest.

    Flower uses only 32 bits of the digest, and treats a directory left incomplete by an interruption as installed.

    Raises:
        AppError: If the bundle does not match the digest or is not a Flower app, or the disk is full.
    """
    from fl.flower.wire import bundles  # saves 20 MB in task processes, which do not need it

    directory = apps / digest
    if not directory.is_dir():
        if hashlib.sha256(content).hexdigest() != digest:
            raise AppError(f"the app's bundle does not match the digest {digest}")
        part = apps / f".{digest}.part"
        shutil.rmtree(part, ignore_errors=True)
        try:
            bundles.unpack(content, part).rename(directory)
        except ValueError as err:
            raise AppError(f"the app cannot be unpacked: {err}") from err
        except OSError as err:
            raise AppError(*app_directory.describe_write_error(err)) from err
        finally:
            shutil.rmtree(part, ignore_errors=True)
    write_manifest(content, directory)
    try:
        reference = clientapp_of(directory)
        project = manifest.of_directory(directory)
        return App(digest, directory, reference, content, project=project if reference == RUN_FILE_APP else None)
    except ConfigError as err:
        raise AppError(err.message_with_hint) from err
    except (OSError, ValueError, KeyError) as err:
        raise AppError(f"the app names no clientapp: {err}") from err


class UnpackedApps:
    """The most recently used apps in a directory. A deleted app is unpacked again for its next task.

    They are limited, because a runner that uses task pods never restarts.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._digests: list[str] = []
        """The least recently used first."""

    def unpack(self, bundle: bytes, digest: str) -> App:
        """Unpack an app, and delete the oldest beyond the limit."""
        app = unpack(bundle, digest, self._directory)
        if digest in self._digests:
            self._digests.remove(digest)
        self._digests.append(digest)
        if len(self._digests) > MAX_UNPACKED_APPS:
            self._delete(self._digests.pop(0))
        return app

    def _delete(self, digest: str) -> None:
        # Renamed first, because the remains of a failed deletion would count as unpacked.
        discarded = self._directory / f".{digest}.old"
        try:
            (self._directory / digest).rename(discarded)
        except OSError:
            return
        shutil.rmtree(discarded, ignore_errors=True)


def describe(request: SiteRequest, app: App, run_config: Mapping[str, Any], job: RunFileJob | None) -> SiteRequest:
    """Add to a request what its app and its message show, without running any of the app's code."""
    is_run_file = app.reference == RUN_FILE_APP
    job = job if is_run_file else None
    # A task name with a colon is an import path, which could also name a module that is installed at the site.
    is_builtin = job is not None and ":" not in str(job.task.get("name")) and _has_no_code(app.bundle)
    asked = asked_by(app.bundle, is_run_file=is_run_file)
    return dataclasses.replace(
        request,
        app_directory=app.directory,
        bundle=app.bundle,
        is_run_file=is_run_file,
        is_builtin=is_builtin,
        run_config=run_config,
        needs_work_directory=asked.work_directory,
        asks_for_network=asked.network,
        job=job,
    )


@functools.lru_cache(maxsize=1)
def _has_no_code(bundle: bytes) -> bool:
    """A requirement counts as code, because a library that a built-in task uses may import the wheel."""
    try:
        with zipfile.ZipFile(io.BytesIO(bundle)) as archive:
            if not set(archive.namelist()) <= BUILTIN_FILES:
                return False
            pyproject = parse_toml(archive.read("pyproject.toml").decode(), "pyproject.toml")
        return not pyproject["project"].get("dependencies")
    except (zipfile.BadZipFile, ConfigError, KeyError, ValueError, AttributeError):
        return False


def job_of(task: Task, objects: Mapping[str, bytes]) -> RunFileJob | None:
    """Return the job in a message of a run file, decoded as the task will decode it; ``None`` for any other message."""
    request = messages.config_record(task.message_id, objects, "request")
    try:
        job = None if request is None else records.decode_job(RecordDict({"request": request}))[0]
    except records.MalformedRecordError:
        return None
    return job if job and isinstance(job.task, dict) and isinstance(job.request.options, Mapping) else None


def check_reply(task: Task, path: Path) -> Release | None:
    """Check a task's output file, and return what the request pipeline recorded about the reply, if anything.

    Raises:
        ValueError: If the file does not hold a reply to the task's message. The text may leave the site.
    """
    from fl.flower.wire import node_run  # task processes do not need it

    try:
        with path.open("rb") as file:
            names = [name for name, _, _ in task_file.index(file)]
        reply = read_reply(path)
        reply_id, reply_to = messages.id_of(reply.tree), replied_id(reply.head)
        is_complete = ids_of(reply.head)[0] == reply_id and OBJECT + reply_id in names and DIGEST.fullmatch(reply_id)
        context = node_run.with_only_record(reply.context or b"", RELEASE)
    except Exception:  # the task wrote the file, so it may be anything
        is_complete = False
    if not is_complete:
        raise ValueError("it is malformed")
    if reply_to != task.message_id:
        raise ValueError("it does not answer the message; create it with Message(content, reply_to=message)")
    try:
        return read_release(messages.context_from_bytes(context), task.message_id)
    except Exception:
        return None


def objects_path(received: Path) -> Path:
    """Return the path of the object file that holds the rest of an input file's objects."""
    return received.with_suffix(".objects")


def embed_objects(received: Path) -> None:
    """Append the object file to its input file, if there is one, because a task pod downloads only the latter.

    Raises:
        StorageError: If the write fails.
    """
    objects = objects_path(received)
    if objects.exists():
        with writing(received), objects.open("rb") as source, received.open("ab") as target:
            shutil.copyfileobj(source, target, 1 << 20)
        objects.unlink()


def size_of(path: Path, reply: SerialisedReply) -> int:
    """Return the bytes that the reply in an output file takes to the centre, with its attachment."""
    attachment = task_file.attachment_path(path)
    attached = attachment.stat().st_size if reply.file and attachment.exists() else 0
    return path.stat().st_size - len(reply.context or b"") + attached


def objects_size(path: Path) -> int:
    """Return the size of a task file with the objects of the reply in an output file, named by their ids."""
    with path.open("rb") as file:
        objects = itertools.islice(task_file.index(file), 3, None)
        return sum(len(task_file.encode(name.removeprefix(OBJECT), b"")[0]) + size for name, _, size in objects)


def write_input(writer: task_file.Writer, task: Task, context: bytes, folder: str = "") -> None:
    """Write the task's metadata, the context and the working directory's name to the input file."""
    writer.add("task", json.dumps(task.as_json()).encode())
    writer.add("context", context)
    if folder:
        writer.add("folder", folder.encode())


def read_node_config(received: Path) -> NodeConfig:
    """Return the node config in a finished input file."""
    context = next(content for name, content in task_file.read(received) if name == "context")
    return NodeConfig.read(messages.context_from_bytes(context).node_config)


def data_directory(received: Path) -> Path | None:
    """Return the path of the dataset that a finished input file names."""
    return read_node_config(received).data_dir


def data_version(directory: Path | None) -> str | None:
    """Return a digest of the metadata of a dataset's files; ``None`` if a change could be missed."""
    return metadata_digest(directory) if directory else ""


def load(reference: str, directory: Path) -> ClientApp:
    """Import the app's ClientApp. Exceptions from its modules propagate unchanged."""
    if reference == RUN_FILE_APP:
        app_directory.enter_project(directory.absolute())
    app = load_object(reference, directory)
    if not isinstance(app, ClientApp):
        raise LoadError(f"{reference} is a {type(app).__name__}, not a ClientApp")
    return app


def answer(
    reference: str,
    directory: Path,
    received: Path,
    answered: Path,
    *,
    folders: Path | None = None,
    state: Path | None = None,
    secagg: Path | None = None,
) -> str:
    """Run the ClientApp on one message, as ``flwr-clientapp`` does. An exception becomes an error reply.

    Args:
        reference: The ClientApp's location, ``module:attribute``.
        directory: The unpacked app.
        received: Input file with the message.
        answered: Output file for the reply.
        folders: Parent of the per-run working directories of Flower apps. A project works in ``directory``.
        state: The directory of the site's state store, for a run file's task.
        secagg: The task's copy of the directory with the masking identity and the ledgers.

    Returns:
        The unredacted errors, for the site only; empty if there were none.
    """
    context, message, folder = _read_input(received)
    # Confined code has a copy of the masking identity, whose path replaces the site's during this task.
    original = {key: value for key, value in context.node_config.items() if secagg and key == key_of("secagg_dir")}
    context.node_config.update(dict.fromkeys(original, str(secagg)))

    def write(reply: Message) -> None:
        context.node_config.update(original)  # the run's next task starts from this context
        write_reply(answered, reply, context)

    blob_store = files.SiteBlobStore(task_file.attachment_path(received), task_file.attachment_path(answered), state)
    with disclosure.capture_errors() as errors, disclosure.running_app(directory), files.use_blob_store(blob_store):
        try:
            if folders and reference != RUN_FILE_APP:
                _enter_run_folder(folders / (folder or str(context.run_id)))
            client_app = load(reference, directory)
            reply = client_app(message=message, context=context)
            if not isinstance(reply, Message):
                raise TaskError(f"the app returned a {type(reply).__name__}, not a Message", public=True)
            write(reply)
        except (Exception, SystemExit, KeyboardInterrupt) as err:
            error = _flower_error(err)
            # A private run's pipeline catches every Exception itself, and the other errors may have escaped from one.
            if reference != RUN_FILE_APP and isinstance(err, Exception):
                error = Error(error.code, with_allowed_location(error.reason or "", err, context))
            error = messages.make_error(error.code, Reason(error.reason or "", disclosure.public_cause(err)))
            write(Message(error, reply_to=message))
    return "; ".join(errors)


def write_error(path: Path, task: Task, code: int, reason: Reason) -> None:
    """Write an error reply on behalf of an app that cannot reply."""
    write_reply(path, messages.error_reply(task.message, code, reason), None)


def write_empty(path: Path, task: Task) -> None:
    """Write a reply without content on behalf of an app."""
    write_reply(path, messages.empty_reply(task.message), None)


def write_requirements(path: Path, task: Task, report: Report, *, job: RunFileJob | None = None) -> None:
    """Write the site's report on the app's requirements on behalf of the app, or of a run file's ``job``."""
    reply = messages.empty_reply(task.message)
    if job:
        reply.content = records.encode_reply(Reply(site="", request=job.request, report={REPORT_KEY: report.encode()}))
    else:
        reply.content[REPORT_KEY] = ConfigRecord({REPORT_KEY: report.encode()})
    write_reply(path, reply, None)


def write_repeated(path: Path, task: Task, stored: StoredReply) -> None:
    """Write a stored reply again, leaving the context unchanged."""
    reply = messages.empty_reply(task.message)
    reply.content = stored.content
    reply.metadata.group_id = messages.with_file(reply.metadata.group_id, stored.file)
    write_reply(path, reply, None)


def read_reply(path: Path) -> SerialisedReply:
    """Read a reply from an output file.

    Raises:
        ValueError: If the file is truncated.
    """
    pieces = task_file.read(path)
    head, tree, context = (data for _, data in itertools.islice(pieces, 3))
    failure = messages.failure_in(head)
    reason = Reason.from_site(failure, _read_details(path) if failure else {})
    objects = ((name.removeprefix(OBJECT), data) for name, data in pieces if name != _DETAILS)
    # An error reply inherits the request's group_id, which names the request's attachment.
    file = "" if failure else messages.attachment_digest(head)
    return SerialisedReply(head, tree, context or None, failure, reason, file, objects)


def _read_details(path: Path) -> dict[str, object]:
    """Return the unvalidated facts of the error reply in an output file."""
    with path.open("rb") as file:
        for name, offset, size_bytes in task_file.index(file):
            if name == _DETAILS and size_bytes <= _MAX_DETAILS_BYTES:
                with contextlib.suppress(ValueError, TypeError, RecursionError):  # the task may write anything
                    return dict(json.loads(os.pread(file.fileno(), size_bytes, offset)))
    return {}


def failure_of(path: Path, *, reads_content: bool) -> str:
    """Return the failure that the reply in an output file reports to the centre; empty if there is none.

    Args:
        path: The output file.
        reads_content: Whether to look in the reply's records too, where a run file's task reports its failure.
    """
    reply = read_reply(path)
    if reply.failure or not reads_content or path.stat().st_size > MAX_FAILURE_REPLY_BYTES:
        return reply.failure
    request = Request(phase="evaluate", round=0, attempt=0, seed=0)
    try:
        message = messages.assemble_message(messages.id_of(reply.tree), dict(reply.pieces))
        failure = records.decode_reply("", request, message.content).failure
    except Exception:  # the task wrote these objects, so they may be anything
        return ""
    return failure.reason if failure and failure.code != "malformed" else ""


def _enter_run_folder(folder: Path) -> None:
    """Change to a run's directory, so that runs do not overwrite each other's files."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    os.chdir(folder)


def _read_input(received: Path) -> tuple[Context, Message, str]:
    pieces = dict(task_file.read(received))
    task = Task.from_json(json.loads(pieces.pop("task")))
    messages.identify(task.run_id, task.task_id, task.node_id)
    context = messages.context_from_bytes(pieces.pop("context"))
    context.node_config.pop(key_of("work_dir"), None)  # of the run's previous task
    if (work := work_directory.link_beside(received)).is_symlink():
        context.node_config.update(NodeConfig(work_dir=work.readlink() / work_directory.FILES).entries())
    folder = pieces.pop("folder", b"").decode()
    contents = {name.removeprefix(OBJECT): pieces.pop(name) for name in list(pieces)}
    if objects_path(received).exists():
        contents.update(task_file.read(objects_path(received)))
    return context, messages.assemble_message(task.message_id, contents), folder


def write_reply(path: Path, reply: Message, context: Context | None) -> None:
    """Write a reply to an output file, with the context that the run's next task starts from, if any."""
    writer = task_file.Writer(path)
    with messages.cached_object_ids():
        parts = messages.split_message(reply)
        writer.add("head", parts.head.SerializeToString())
        writer.add("tree", parts.tree.SerializeToString())
        writer.add("context", messages.context_to_bytes(context) if context else b"")
        for object_id, piece in parts.objects.items():
            writer.add(OBJECT + object_id, piece.deflate())
    if reply.has_error() and (details := messages.reason_of(reply.error).details()):
        writer.add(_DETAILS, json.dumps(details).encode())
    writer.finish()


def _flower_error(err: BaseException) -> Error:
    """Convert an exception to a Flower ``Error``, with a reason that is redacted for the centre."""
    reason = disclosure.redact_error(err)
    if isinstance(err, LoadError):  # safe to send: it only quotes the app's pyproject.toml
        return Error(messages.NOT_LOADED, f"the ClientApp cannot be loaded: {err}")
    if isinstance(err, SystemExit):
        status = f"sys.exit({err.code})" if isinstance(err.code, int | None) else reason
        return Error(CRASHED, f"the app exited: {status}")
    if relocation := moved.explain(err):
        return Error(messages.NOT_LOADED, relocation)
    return Error(messages.RAISED, reason)
