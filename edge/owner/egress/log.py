"""Appends to the egress log, from any number of processes.

Files in ``egress/``::

    000001.jsonl    the entries, hash-chained; each is synced before its reply is sent
    head.json       the last entry's number and checksum (edge.owner.egress.state)

Opening the log compares the end of the file with the head, which takes constant time. A file that another program has
touched is verified in full, once. A damaged file is never repaired or appended to: it stays as evidence, and the log
continues in the next file, whose first entry records the gap.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import logging
import os
import re
import secrets
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO

from edge.owner.egress.state import FORMAT, HEAD, PAGE_BYTES, Entry, Head, Summary
from fl.errors import StorageError
from fl.system.files import storage_error, sync_directory, write_atomic
from fl.system.files.hash_chain import FULL, decode_line, encode_line
from fl.system.handles import open_descriptor, write_all

logger = logging.getLogger(__name__)

MAX_LINE_BYTES = 1 << 20
"""No entry is longer, so readers need not hold more of a damaged file."""
ACCEPT = "fl site log accept --reason TEXT"
_SEGMENT = re.compile(r"(\d{6})\.jsonl")


class DamageError(Exception):
    """A file of the log differs from what was written. The message gives the location."""


class Log:
    """The egress log while its lock is held; see ``open_log``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.head = Head()

    @property
    def summary(self) -> Summary:
        """What the entries add up to."""
        return self.head.summary

    def append(self, event: str, fields: Mapping[str, Any], *, refusals: Mapping[str, int] | None = None) -> None:
        """Append an entry and sync it. If that fails, the files are as before.

        Args:
            event: The type of the entry.
            fields: Its content; ``state`` holds changes to the summary.
            refusals: Replaces ``Head.refusals``.
        """
        if not self.head.segment:
            self.start_segment()
        before = self.head
        line, after = _encode(before, event, fields)
        descriptor = os.open(segment_path(self.directory, before.segment), os.O_WRONLY | os.O_APPEND)
        try:
            if os.fstat(descriptor).st_size > before.size_bytes:  # a crash left an incomplete line
                os.ftruncate(descriptor, before.size_bytes)
            write_all(descriptor, line)
            recent = before.refusals if refusals is None else refusals
            self._save(dataclasses.replace(after, mtime_ns=os.fstat(descriptor).st_mtime_ns, refusals=recent))
        except (OSError, StorageError):
            with contextlib.suppress(OSError):
                os.ftruncate(descriptor, before.size_bytes)
                os.utime(descriptor, ns=(before.mtime_ns, before.mtime_ns))
            raise
        finally:
            os.close(descriptor)

    def start_segment(self, gap: str = "") -> None:
        """Continue in a new file, whose first entry states where the previous file should end.

        Args:
            gap: The damage that was found; empty for the first file.
        """
        before, summary = self.head, self.summary
        if gap:
            logger.warning("the egress log has a gap: %s; review it, then: %s", gap, ACCEPT)
            summary = dataclasses.replace(summary, gap=summary.gap or gap, unwitnessed=summary.replies)
        fields = {
            "format": FORMAT,
            "nonce": secrets.token_hex(16),
            "previous": before.check,
            **({"reason": gap} if gap else {}),
            "state": dataclasses.asdict(summary),
        }
        number = max([before.segment, *segments(self.directory)]) + 1
        line, after = _encode(Head(segment=number, seq=before.seq), "gap" if gap else "start", fields)
        if not (self.directory / HEAD).exists() and not gap:
            self._save(Head(), sync=True)  # first, because a log without a head counts as damaged
        path = segment_path(self.directory, number)
        write_atomic(path, line, mode=0o600)
        self._save(dataclasses.replace(after, mtime_ns=path.stat().st_mtime_ns), sync=True)

    def load(self) -> None:
        """Find the end of the log, and record a gap if it is not where the head says."""
        stored, problem = read_head(self.directory)
        last = max(segments(self.directory), default=0)
        self.head = stored if stored.segment >= last else Head(segment=last)
        if not self.head.segment:
            if problem:
                self.start_segment(problem)
            return
        try:
            self._follow()
        except DamageError as err:
            problem = str(err)
            if self.head.seq < stored.seq:
                self.head = stored
        if problem:
            self.start_segment(problem)
        elif self.head != stored:
            self._save(self.head)

    def _follow(self) -> None:
        """Verify the end of the current file, and add the entries that the head does not count yet."""
        expected, path = self.head, segment_path(self.directory, self.head.segment)
        if not path.exists():
            raise DamageError(describe_missing(path, path))
        with path.open("rb") as file:
            status = os.fstat(file.fileno())
            is_touched = status.st_size == expected.size_bytes and status.st_mtime_ns != expected.mtime_ns
            if expected.size_bytes and (is_touched or not ends_with(file, expected.size_bytes, expected.check)):
                check_segment(path, expected)
            for entry, end in read_chain(path, file, self.head):
                summary = self.summary.apply(entry)
                self.head = dataclasses.replace(
                    self.head, seq=entry["seq"], check=entry["check"], size_bytes=end, summary=summary
                )
        if not self.head.size_bytes:
            raise DamageError(f"{path.name} is empty")
        self.head = dataclasses.replace(self.head, mtime_ns=status.st_mtime_ns)

    def _save(self, head: Head, *, sync: bool = False) -> None:
        """Write the head. It need not be synced, because ``load`` catches up with the log.

        One page is overwritten in place, because on ext4 replacing a file takes twice as long as the entry's sync.
        """
        path, content = self.directory / HEAD, head.encode()
        if not sync and len(content) == PAGE_BYTES and path.exists() and path.stat().st_size == PAGE_BYTES:
            with path.open("r+b") as file:
                file.write(content)
        else:
            write_atomic(path, content, mode=0o600, sync=sync)
        self.head = head


@contextlib.contextmanager
def open_log(directory: Path) -> Iterator[Log]:
    """Lock the log and find its end.

    Raises:
        StorageError: If the directory cannot be read or written, here or in the block.
    """
    try:
        if not directory.is_dir():
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            sync_directory(directory.parent)
        with locked(directory):
            log = Log(directory)
            log.load()
            yield log
    except (OSError, StorageError) as err:
        cause = err if isinstance(err, OSError) else err.__cause__
        if not isinstance(cause, OSError):
            raise
        raise StorageError(
            storage_error(directory / HEAD, cause).message.replace(str(directory / HEAD), f"the log in {directory}"),
            hint="the site sends nothing until it can write there; free disk space, or check the directory's owner",
        ) from cause


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Hold the log's lock. It is on the directory, so it needs no disk space and no write permission."""
    with open_descriptor(directory, os.O_RDONLY | os.O_DIRECTORY, lock=True):
        yield


def read_head(directory: Path) -> tuple[Head, str]:
    """Return the stored head, or an empty one and what is wrong with the file."""
    for pause_s in (0, 0.005, 0.02):  # a caller without the lock may read while the file is overwritten
        if pause_s:
            time.sleep(pause_s)
        try:
            content = (directory / HEAD).read_bytes()
        except FileNotFoundError:
            return Head(), f"{HEAD} is missing, so entries may have been removed" if segments(directory) else ""
        if not content.strip(b"\0"):  # what a power failure leaves of a new file that was not synced
            return Head(), ""
        if head := Head.decode(content):
            return head, ""
    return Head(), f"{HEAD} is damaged, so entries may have been removed"


def segments(directory: Path) -> list[int]:
    """Return the numbers of the log's files, in order."""
    names = os.listdir(directory) if directory.is_dir() else []
    return sorted(int(found[1]) for name in names if (found := _SEGMENT.fullmatch(name)))


def segment_path(directory: Path, number: int) -> Path:
    """Return the path of one of the log's files."""
    return directory / f"{number:06d}.jsonl"


def ends_with(file: BinaryIO, size_bytes: int, check: str) -> bool:
    """Return whether a line with this checksum ends at this offset of a hash-chained file."""
    ending = f'"{check}"}}\n'.encode()
    return size_bytes >= len(ending) and os.pread(file.fileno(), len(ending), size_bytes - len(ending)) == ending


def read_chain(path: Path, file: BinaryIO, after: Head) -> Iterator[tuple[Entry, int]]:
    """Yield the verified entries that follow a position, each with the offset of its end.

    An incomplete last line is ignored, because a crash interrupted it and its reply was not sent.

    Raises:
        DamageError: At the first line that does not continue the chain.
    """
    seq, check, offset = after.seq, after.check, file.seek(after.size_bytes)
    while (line := file.readline(MAX_LINE_BYTES)).endswith(b"\n") or len(line) == MAX_LINE_BYTES:
        if not offset and (found := re.match(rb'\{"seq":(\d{1,18}),', line)):
            seq = int(found[1]) - 1
        entry = decode_line(line[:-1], seq + 1, check, FULL)
        if entry is None:
            raise DamageError(describe_break(path, _line_number(file, offset), seq + 1))
        seq, check, offset = seq + 1, entry["check"], offset + len(line)
        yield entry, offset


def check_segment(path: Path, expected: Head) -> None:
    """Verify a file from its start to the expected entry.

    Raises:
        DamageError: If the chain breaks, ends earlier, or leads to another checksum.
    """
    last: Entry | None = None
    with path.open("rb") as file:
        for last, _ in read_chain(path, file, Head()):
            if last["seq"] >= expected.seq:
                break
    check_end(path, last, expected)


def check_end(path: Path, last: Entry | None, expected: Head) -> None:
    """Compare the last entry of an intact chain with the expected one.

    Raises:
        DamageError: If they differ.
    """
    if last is None:
        raise DamageError(f"{path.name} is empty; it ended with entry {expected.seq:,}")
    if last["seq"] < expected.seq:
        raise DamageError(
            f"{path.name} is truncated after entry {last['seq']:,} of {last['time']}; "
            f"it ended with entry {expected.seq:,}"
        )
    if last["check"] != expected.check:
        raise DamageError(f"{path.name} was rewritten or replaced: entry {expected.seq:,} has another checksum")


def describe_break(path: Path, line_number: int, seq: int) -> str:
    """Describe the first line of a file that does not continue the chain."""
    return f"{path.name}, line {line_number:,}: entry {seq:,} was changed, removed or moved"


def describe_missing(first: Path, last: Path) -> str:
    """Describe consecutive files that were deleted."""
    return f"{first.name} is missing" if first == last else f"{first.name} to {last.name} are missing"


def _line_number(file: BinaryIO, offset: int) -> int:
    starts = range(0, offset, MAX_LINE_BYTES)
    return 1 + sum(os.pread(file.fileno(), min(MAX_LINE_BYTES, offset - at), at).count(b"\n") for at in starts)


def _encode(before: Head, event: str, fields: Mapping[str, Any]) -> tuple[bytes, Head]:
    """Return the next line, and the head after it."""
    now = datetime.datetime.now(datetime.UTC)
    entry = {"seq": before.seq + 1, "time": f"{now:%Y-%m-%dT%H:%M:%SZ}", "event": event, **fields}
    line, check = encode_line(entry, before.check, FULL)
    assert len(line) < MAX_LINE_BYTES, "callers limit their text"
    summary = before.summary.apply({**entry, "check": check})
    size_bytes = before.size_bytes + len(line)
    return line, dataclasses.replace(before, seq=before.seq + 1, check=check, size_bytes=size_bytes, summary=summary)
