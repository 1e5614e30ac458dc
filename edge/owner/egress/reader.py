"""Reads the egress log in constant memory, while the site may be appending to it, and verifies what it reads.

Reading changes nothing, so it also works on a read-only copy. A line that fails verification is still returned if it
can be parsed, with ``damaged`` set, and reading continues after it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import json
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO

from edge.owner.egress import log
from edge.owner.egress.log import MAX_LINE_BYTES, DamageError
from edge.owner.egress.state import FORMAT, Entry, Head
from fl.errors import ConfigError, StorageError
from fl.system.files.hash_chain import FULL, decode_line

Progress = Callable[[int, int], None]
"""Receives the number of bytes that were read, and the total."""

PROGRESS_EVERY = 10_000
MAX_FINDINGS = 200
"""More gaps than this are reported once the first ones have been accepted."""

_BLOCK_BYTES = 1 << 16
_SEQ = re.compile(rb'\{"seq":(\d{1,18}),')
_DECISION = b'"event":"decision"'
"""No text in an entry matches this, because JSON escapes its quotes."""
_TYPES: dict[str, type | tuple[type, ...]] = {
    **dict.fromkeys(("seq", "bytes", "reply", "format", "more_columns", "more_texts"), int),
    **dict.fromkeys(("rows", "round", "epsilon", "epsilon_total"), (int, float, type(None))),
    **dict.fromkeys(("columns", "findings", "texts", "figures", "selections", "settings", "drift", "analyses"), list),
    "risks": list,
    **dict.fromkeys(("more_figures", "more_selections", "more_settings"), int),
    **dict.fromkeys(("study", "approval", "required_protection"), str),
    **dict.fromkeys(("state", "files"), dict),
    **dict.fromkeys(("time", "event", "outcome", "project", "submitter", "run", "run_id", "purpose", "request"), str),
    **dict.fromkeys(("app", "dataset", "protection", "claimed_protection", "refusal", "error", "reason", "user"), str),
    **dict.fromkeys(("until", "finding", "previous", "sha256", "file", "text", "check"), str),
}


@dataclasses.dataclass(slots=True)
class Finding:
    """A gap or a damaged file."""

    text: str
    """The cause and its location."""
    file: str = ""
    """The damaged file, if it exists."""
    accepted: Entry | None = None
    """The entry in which the owner accepted it."""


class Reader:
    """The log as it is when the reader is created.

    Raises:
        StorageError: If the log cannot be read; also from the methods.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.findings: list[Finding] = []
        """Complete once ``forward`` is exhausted."""
        self.count = 0
        """The number of intact entries that ``forward`` has read."""
        self.last: Entry | None = None
        """The last of them."""
        self._head, self._problem, self._sizes = Head(), "", dict[int, int]()
        with _reading():
            if directory.exists():
                with log.locked(directory):
                    self._head, self._problem = log.read_head(directory)
                    self._sizes = {number: self._path(number).stat().st_size for number in log.segments(directory)}

    @property
    def open_findings(self) -> list[Finding]:
        """The findings that the owner has not accepted."""
        return [finding for finding in self.findings if finding.accepted is None]

    def forward(self, progress: Progress | None = None) -> Iterator[Entry]:
        """Yield all entries, oldest first, and collect the findings.

        Raises:
            ConfigError: If a later release has written a format that this one cannot read.
        """
        done_bytes, total_bytes, previous = 0, sum(self._sizes.values()), 0
        with _reading():
            for number, size_bytes in self._sizes.items():
                self._note_missing(previous, number)
                for entry, offset in self._read(number):
                    if progress and not self.count % PROGRESS_EVERY:
                        progress(done_bytes + offset, total_bytes)
                    yield entry
                done_bytes, previous = done_bytes + size_bytes, number
        self._note_missing(previous, self._head.segment + 1)
        for text in filter(None, (self._problem, self._head.summary.gap)):
            self._note(text, is_new=True)

    def backward(self) -> Iterator[Entry]:
        """Yield all entries, newest first. Each is verified against the line before it."""
        with _reading():
            for number in reversed(self._sizes):
                with self._path(number).open("rb") as file:
                    later = None
                    for line in _lines_backward(file, self._sizes[number]):
                        if later is not None and (entry := _parse(later, _stored_check(line))):
                            yield entry
                        later = line
                    if later is not None and (entry := _parse(later, "")):
                        yield entry

    def decisions(self) -> Iterator[Entry]:
        """Yield the owner's decisions, oldest first. Each is verified against the line before it."""
        with _reading():
            for number in self._sizes:
                with self._path(number).open("rb") as file:
                    previous = b""
                    while line := file.readline(MAX_LINE_BYTES):
                        if _DECISION in line and (entry := _parse(line[:-1], _stored_check(previous[:-1]))):
                            yield entry
                        previous = line

    def is_end_intact(self) -> bool:
        """Return whether the log ends where its head says, without reading it."""
        head = self._head
        if not head.segment or head.segment not in self._sizes:
            return not head.segment
        with self._path(head.segment).open("rb") as file:
            return log.ends_with(file, head.size_bytes, head.check)

    def _read(self, number: int) -> Iterator[tuple[Entry, int]]:
        path, expected = self._path(number), self._expected_end(number)
        seq, check, offset, line_number, last = None, "", 0, 0, None
        first_break = ""
        with path.open("rb") as file:
            while offset < self._sizes[number] and (line := file.readline(MAX_LINE_BYTES)):
                offset += len(line)
                if not line.endswith(b"\n") and len(line) < MAX_LINE_BYTES:
                    break  # a crash interrupted it, so its reply was not sent
                line, line_number = line[:-1], line_number + 1
                entry = _parse(line, check)
                own_seq = entry["seq"] if entry else (seq or 0) + 1
                if entry is None or "damaged" in entry:
                    wanted = own_seq if seq is None else seq + 1
                    first_break = first_break or log.describe_break(path, line_number, wanted)
                else:
                    self._observe(entry)
                    if last is None or expected is None or entry["seq"] <= expected.seq:
                        last = entry
                seq, check = own_seq, _stored_check(line)
                if entry is not None:
                    yield entry, offset
        if first_break:
            self._note(first_break, path.name)
        elif expected is not None:
            self._check_end(path, last, expected, is_extended=number != max(self._sizes) and seq != expected.seq)

    def _check_end(self, path: Path, last: Entry | None, expected: Head, *, is_extended: bool) -> None:
        try:
            log.check_end(path, last, expected)
            if is_extended:
                raise DamageError(f"{path.name} continues after entry {expected.seq:,}, at which it was closed")
        except DamageError as err:
            self._note(str(err), path.name)

    def _expected_end(self, number: int) -> Head | None:
        """Return where a file should end, according to the next file or the head; ``None`` if that is lost."""
        if number + 1 in self._sizes:
            with self._path(number + 1).open("rb") as file:
                first = _parse(file.readline(MAX_LINE_BYTES)[:-1], "")
            is_usable = first is not None and "damaged" not in first and first.get("previous")
            return Head(seq=first["seq"] - 1, check=first["previous"]) if first and is_usable else None
        return self._head if number == self._head.segment else None

    def _observe(self, entry: Entry) -> None:
        self.count, self.last = self.count + 1, entry
        if entry["event"] == "reply":
            return
        if entry.get("format", FORMAT) > FORMAT:
            raise ConfigError(
                f"entry {entry['seq']:,} of the egress log has format {entry['format']}, "
                f"but this release reads up to {FORMAT}",
                hint="upgrade fedfleet at the site",
            )
        if entry["event"] == "gap":
            self._note(entry.get("reason", ""), is_new=True)
        elif entry["event"] == "acceptance":
            pinned = entry.get("files", {})
            for finding in self.open_findings:
                if finding.text in entry.get("findings", ()) and (
                    not finding.file or pinned.get(finding.file) == file_digest(self.directory / finding.file)
                ):
                    finding.accepted = entry

    def _note(self, text: str, file: str = "", *, is_new: bool = False) -> None:
        """Add a finding. The same damage is usually found twice: in its file, and in the entry that recorded it."""
        known = self.open_findings if is_new else self.findings
        if len(self.open_findings) < MAX_FINDINGS and all(finding.text != text for finding in known):
            self.findings.append(Finding(text, file))

    def _note_missing(self, before: int, after: int) -> None:
        if after - before > 1:
            self._note(log.describe_missing(self._path(before + 1), self._path(after - 1)))

    def _path(self, number: int) -> Path:
        return log.segment_path(self.directory, number)


def file_digest(path: Path) -> str:
    """Return the SHA-256 of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _parse(line: bytes, previous: str) -> Entry | None:
    """Return a line's entry, with ``damaged`` if it does not follow from the previous checksum."""
    if not (found := _SEQ.match(line)):
        return None
    try:
        entry = decode_line(line, int(found[1]), previous, FULL) or {**json.loads(line), "damaged": True}
    except (ValueError, RecursionError):
        return None
    return entry if _is_valid(tuple(entry), tuple(map(type, entry.values()))) else None


@functools.lru_cache(maxsize=64)  # most entries have the same keys
def _is_valid(keys: tuple[str, ...], types: tuple[type, ...]) -> bool:
    pairs = zip(keys, types, strict=True)
    return "time" in keys and "event" in keys and all(issubclass(kind, _TYPES.get(key, object)) for key, kind in pairs)


def _stored_check(line: bytes) -> str:
    return line[-FULL - 2 : -2].decode(errors="replace")


def _lines_backward(file: BinaryIO, size_bytes: int) -> Iterator[bytes]:
    """Yield the complete lines without their newlines, last first."""
    rest, is_torn = b"", True
    for end in range(size_bytes, 0, -_BLOCK_BYTES):
        start = max(0, end - _BLOCK_BYTES)
        rest, *lines = (os.pread(file.fileno(), end - start, start) + rest[:MAX_LINE_BYTES]).split(b"\n")
        if lines and is_torn:
            lines, is_torn = lines[:-1], False
        yield from reversed(lines)
    if not is_torn:
        yield rest


@contextlib.contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except OSError as err:
        hint = "run this as the user who runs the site"
        raise StorageError(f"cannot read {err.filename or 'the egress log'}: {err.strerror}", hint=hint) from err
