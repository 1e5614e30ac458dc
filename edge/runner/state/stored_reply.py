"""Answers a request that a resumed run repeats with the reply that the site has already computed.

This covers the unmasked training and evaluation of run files; ``app_state`` does the same for Flower apps. The repeated
request is admitted like any other. Its key covers all that the task would be given, including the policy, because most
of the policy is enforced inside the task. The reply is also bound to the metadata that the dataset's files had before
the task read them, so that it cannot outlast a deleted row.

The first task has already written the site state and the rounding error, and charged the ledger. Only another training
of the same run could replace those files, and it deletes the stored reply before it starts.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from edge.home import Home
from edge.request import SiteRequest
from edge.runner.state import reply_file
from edge.runner.task import clientapp
from edge.spool import stored_replies
from fl.errors import FLError
from fl.link import task_file
from fl.protocol.release import Release
from fl.system.files.digests import is_intact

MESSAGE_TYPES = ("train", "evaluate")
ATTACHMENT = "attachment"
FREE_SPACE_FACTOR = 6
"""A reply is stored only with this multiple of its size free. A round with 16-bit updates needs five."""


class RepeatableReply:
    """The place for the reply to one admitted request.

    Args:
        home: The state directory.
        request: The request, whose type is one of ``MESSAGE_TYPES``.
        key: A digest that is the same only for identical work.
    """

    def __init__(self, home: Home, request: SiteRequest, key: str) -> None:
        self._home = home
        self._request = request
        self._key = key
        self.data_version: str | None = None
        """The version of the data that the reply was computed from. A reply without one is not stored."""

    def reuse(self, answered: Path, data_version: Callable[[], str | None]) -> clientapp.StoredReply | None:
        """Return the reply to the same request of an earlier Flower run, and link its attachment to the output file.

        The run's reply to any other request of this type is deleted. ``data_version`` may start a pod, so it is called
        only if all else is the same.
        """
        request = self._request
        for entry in stored_replies.entries(self._home):
            if (entry.run, entry.message_type) != (request.study.run, request.message_type):
                continue
            if entry.run_id != request.run_id and any(entry.path.glob(f"{self._key}.*")):
                self.data_version = data_version()
                if stored := self._read(entry.path, answered):
                    return stored
            entry.delete()
        return None

    def _file_in(self, directory: Path) -> Path:
        version = hashlib.sha256(repr(self.data_version).encode()).hexdigest()  # a pod's report is untrusted
        return directory / f"{self._key}.{version}"

    def _read(self, directory: Path, answered: Path) -> clientapp.StoredReply | None:
        stored = reply_file.read(self._file_in(directory))
        if stored is None or not stored.file:
            return stored
        with contextlib.suppress(OSError, FLError):
            if is_intact(directory / ATTACHMENT, stored.file):  # it was not synced
                os.link(directory / ATTACHMENT, task_file.attachment_path(answered))
                return stored
        return None

    def keep(self, answered: Path, release: Release | None) -> None:
        """Keep the logged reply in an output file, unless it is a failure or the disk is nearly full."""
        if self.data_version is None or clientapp.failure_of(answered, reads_content=True):
            return
        reply = clientapp.read_reply(answered)
        directory = stored_replies.path_of(self._home, self._request.run_id, self._request.message_type)
        try:
            if shutil.disk_usage(answered).free < FREE_SPACE_FACTOR * clientapp.size_of(answered, reply):
                return
            directory.parent.mkdir(mode=0o700, exist_ok=True)
            directory.mkdir(mode=0o700)
            if reply.file:
                os.link(task_file.attachment_path(answered), directory / ATTACHMENT)
            with open(os.open(self._file_in(directory), os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.writelines(reply_file.encode(answered, reply, release).pieces)
        except OSError:
            shutil.rmtree(directory, ignore_errors=True)
        stored_replies.sweep(self._home)
