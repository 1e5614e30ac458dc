"""The spool between a site's link and runner.

::

    inbox/<message id>.message    a message; the link writes it, and the runner executes the oldest unanswered one
    inbox/runs/<run id>           SuperLink's ``get-run`` response
    inbox/apps/<digest>           a Flower App Bundle (FAB)
    inbox/contexts/<run id>       the run's ``context.state``, which only the runner reads and writes
    inbox/resumable               the id of the running message, if a resumed run could use its reply
    outbox/<message id>.reply     the reply to that message, until the centre settles it

The two processes share no lock. Every file appears atomically, and only the link removes a message, when it is settled
or cancelled. A slow runner therefore cannot remove a message that the link has settled and then received again.

Nothing is synced. ``inbox/`` survives a restart of the link or the runner, and ``fl site run`` empties it, after which
the centre resends the unanswered messages. A reply outlives the site's processes, so it has a checksum that detects
damage from a power failure.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import time
from collections.abc import Collection
from pathlib import Path

from edge.home import Home
from fl.errors import RefusedError
from fl.flower.wire.task import ids_of
from fl.link import link_pb2 as link
from fl.link.files import DIGEST
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing

MESSAGE, REPLY = ".message", ".reply"
RUN_RETAINED_S = 30 * 86400
"""How long a run and its context are kept after their last message, if the site misses the end of the run."""
APP_RETAINED_S = 86400
"""How long an app is kept after its last message; the link downloads it again when it is needed."""
_CHECKSUM_BYTES = 32


class Inbox:
    """A site's unanswered messages and unsettled replies.

    Args:
        home: The state directory.

    Raises:
        StorageError: If a write fails, in any method.
        RefusedError: If a message id or a digest is not a SHA-256 digest, in any method that writes.
    """

    def __init__(self, home: Home) -> None:
        self._messages, self._replies, self._uploads = home.inbox, home.outbox, home.files / "up"
        self._runs, self._apps, self._contexts = (home.inbox / name for name in ("runs", "apps", "contexts"))

    # ---- messages ----

    def put(self, envelope: link.Envelope, *, is_next: bool = False) -> None:
        """Store a message whose run and app are stored. Repeating a message that is held has no effect.

        With ``is_next``, it goes before the waiting messages.
        """
        message_id, _ = ids_of(envelope.head)
        path = self._messages / f"{_checked(message_id)}{MESSAGE}"
        if not path.exists() and not self.is_answered(message_id):
            _write_envelope(path, envelope)
            if is_next:
                with contextlib.suppress(OSError):
                    os.utime(path, ns=(0, 0))

    def mark_resumable(self, message_id: str) -> None:
        """Record that the runner's current task should continue if its ServerApp is interrupted."""
        _write(self._messages / "resumable", message_id.encode())

    def is_resumable(self, message_id: str) -> bool:
        """Return whether an unanswered message has that mark."""
        return _read(self._messages / "resumable") == message_id.encode() and self.has_message(message_id)

    def messages(self) -> list[link.Envelope]:
        """Return the unanswered messages, oldest first."""
        # ``settle`` removes the message before the reply, so a message that is read after this check is unanswered.
        paths = [path for path in _oldest_first(self._messages, MESSAGE) if not self.is_answered(path.stem)]
        return [envelope for path in paths if (envelope := _read_envelope(path)) is not None]

    def next(self) -> link.Envelope | None:
        """Return the oldest unanswered message. It stays in the inbox until it is settled or cancelled."""
        return next(iter(self.messages()), None)

    def has_message(self, message_id: str) -> bool:
        """Return whether a message is in the inbox and unanswered."""
        return not self.is_answered(message_id) and (self._messages / f"{message_id}{MESSAGE}").exists()

    def held(self) -> set[str]:
        """Return the ids of the messages that are waiting, running, or answered but not settled."""
        answered = {path.stem for path in _oldest_first(self._replies, REPLY) if self._read_reply(path) is not None}
        return answered | {path.stem for path in _oldest_first(self._messages, MESSAGE)}

    def cancel(self, message_id: str) -> None:
        """Remove a message and any reply to it. The runner stops the message's task when it notices."""
        self.settle(message_id)

    # ---- replies ----

    def answer(self, message_id: str, reply: link.Envelope) -> None:
        """Store the reply to a message. The reply's files must be in ``files/up``."""
        _write_envelope(self._replies / f"{_checked(message_id)}{REPLY}", reply)

    def is_answered(self, message_id: str) -> bool:
        """Return whether the outbox has a reply to a message."""
        return (self._replies / f"{message_id}{REPLY}").exists()

    def reply_to(self, message_id: str) -> link.Envelope | None:
        """Return the reply to a message, if the outbox has one."""
        return self._read_reply(self._replies / f"{message_id}{REPLY}") if DIGEST.fullmatch(message_id) else None

    def replies(self) -> list[link.Envelope]:
        """Return the unsettled replies, oldest first. A damaged one is removed with its message, which is resent."""
        paths = _oldest_first(self._replies, REPLY)
        return [envelope for path in paths if (envelope := self._read_reply(path)) is not None]

    def _read_reply(self, path: Path) -> link.Envelope | None:
        return _read_envelope(path, also_remove=self._messages / f"{path.stem}{MESSAGE}")

    def settle(self, message_id: str) -> None:
        """Remove a message, its reply and the reply's files, as far as they exist."""
        if not DIGEST.fullmatch(message_id):
            return
        (self._messages / f"{message_id}{MESSAGE}").unlink(missing_ok=True)
        if (reply := self.reply_to(message_id)) is not None:
            (self._replies / f"{message_id}{REPLY}").unlink(missing_ok=True)
            reply_id, _ = ids_of(reply.head)
            for path in self._uploads.glob(f"{reply_id}.*") if DIGEST.fullmatch(reply_id) else ():
                path.unlink(missing_ok=True)

    # ---- runs, apps and contexts ----

    def has_run(self, run_id: int) -> bool:
        """Return whether a run is stored, and postpone its expiry."""
        return _touch(self._runs / str(run_id))

    def has_active_run(self, within_s: float) -> bool:
        """Return whether a run that has not ended had a message within this time."""
        with contextlib.suppress(FileNotFoundError):  # no run has had a message yet, or one is ending
            return any(path.stat().st_mtime > time.time() - within_s for path in self._runs.iterdir())
        return False

    def store_run(self, run_id: int, response: bytes) -> None:
        """Store the body of SuperLink's ``get-run`` response."""
        _write(self._runs / str(run_id), response)

    def run(self, run_id: int) -> bytes | None:
        """Return the body of a run's ``get-run`` response, if it is stored."""
        return _read(self._runs / str(run_id))

    def has_app(self, digest: str) -> bool:
        """Return whether an app is stored, and postpone its expiry. Call it for every message."""
        return bool(DIGEST.fullmatch(digest)) and _touch(self._apps / digest)

    def store_app(self, digest: str, bundle: bytes) -> None:
        """Store a Flower App Bundle. The runner checks it against the digest."""
        _write(self._apps / _checked(digest), bundle)

    def app(self, digest: str) -> bytes | None:
        """Return a Flower App Bundle, if it is stored."""
        return _read(self._apps / digest) if DIGEST.fullmatch(digest) else None

    def context(self, run_id: int) -> bytes | None:
        """Return the context that the run's last task left, if there is one."""
        path = self._contexts / str(run_id)
        return _read(path) if _touch(path) else None

    def store_context(self, run_id: int, context: bytes) -> None:
        """Store a run's context, unless the run has ended."""
        _write(self._contexts / str(run_id), context)
        if not self.has_run(run_id):  # checked afterwards, because the link may end the run at any moment
            (self._contexts / str(run_id)).unlink(missing_ok=True)

    def end_run(self, run_id: int, *, keep: Collection[str] = ()) -> None:
        """Remove a run with its context, and cancel its unanswered messages except those in ``keep``."""
        for envelope in self.messages():
            message_id, message_run_id = ids_of(envelope.head)
            if message_run_id == run_id and message_id not in keep:
                self.cancel(message_id)
        for directory in (self._runs, self._contexts):
            (directory / str(run_id)).unlink(missing_ok=True)

    def sweep(self) -> None:
        """Remove the runs, contexts and apps that have expired."""
        for directory, retained_s in (
            (self._runs, RUN_RETAINED_S),
            (self._contexts, RUN_RETAINED_S),
            (self._apps, APP_RETAINED_S),
        ):
            for path in _oldest_first(directory, ""):
                with contextlib.suppress(OSError):
                    if path.stat().st_mtime < time.time() - retained_s:
                        path.unlink()


def _checked(name: str) -> str:
    if not DIGEST.fullmatch(name):
        raise RefusedError(f"{name[:80]!r} is not a SHA-256 digest")
    return name


def _touch(path: Path) -> bool:
    with writing(path), contextlib.suppress(FileNotFoundError):
        os.utime(path)
        return True
    return False


def _oldest_first(directory: Path, suffix: str) -> list[Path]:
    found = []
    with contextlib.suppress(FileNotFoundError), os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.endswith(suffix):
                with contextlib.suppress(FileNotFoundError):
                    found.append((entry.stat().st_mtime_ns, entry.name))
    return [directory / name for _, name in sorted(found)]


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def _write(path: Path, content: bytes) -> None:
    if not path.parent.is_dir():
        with contextlib.suppress(OSError):  # the write reports it
            for directory in (path.parent.parent, path.parent):
                directory.mkdir(mode=0o700, exist_ok=True)
    write_atomic(path, content, mode=0o600, sync=False)


def _write_envelope(path: Path, envelope: link.Envelope) -> None:
    content = envelope.SerializeToString()
    _write(path, hashlib.sha256(content).digest() + content)
    with contextlib.suppress(OSError):  # the kernel's timestamps are too coarse to order the files
        os.utime(path, ns=(time.time_ns(),) * 2)


def _read_envelope(path: Path, also_remove: Path | None = None) -> link.Envelope | None:
    stored = _read(path)
    if stored is None:
        return None
    checksum, content = stored[:_CHECKSUM_BYTES], stored[_CHECKSUM_BYTES:]
    if hashlib.sha256(content).digest() != checksum:
        for damaged in filter(None, (also_remove, path)):
            damaged.unlink(missing_ok=True)
        return None
    return link.Envelope.FromString(content)
