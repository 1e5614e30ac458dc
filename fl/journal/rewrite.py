"""Replaces several files of a simulation's journal as one step.

The new files are written below ``STAGED``. Renaming it to ``READY`` commits them, and ``finish`` moves them into place,
also after a crash. The caller holds the journal's lock.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from fl.journal import event_log, events
from fl.journal.state import Record
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing

STAGED = "rewrite.part"
READY = "rewrite"


@contextlib.contextmanager
def staging(directory: Path) -> Iterator[Path]:
    """Yield a directory whose files replace the journal's if the block succeeds."""
    staged = directory / STAGED
    shutil.rmtree(staged, ignore_errors=True)
    try:
        with writing(staged):
            staged.mkdir()
            yield staged
            staged.rename(directory / READY)
    finally:
        shutil.rmtree(staged, ignore_errors=True)
        finish(directory)


def is_pending(directory: Path) -> bool:
    """Whether a journal has committed files that are not in place yet."""
    return (directory / READY).is_dir() and (directory / event_log.EVENTS).is_file()


def finish(directory: Path) -> None:
    """Move the committed files into place."""
    if not is_pending(directory):
        return
    ready = directory / READY
    with writing(directory):
        for path in sorted(ready.rglob("*")):
            if path.is_file():
                path.replace(directory / path.relative_to(ready))
        shutil.rmtree(ready)


def stage_rounds(directory: Path, staged: Path, records: Sequence[Record], rounds: int) -> None:
    """Write the configuration and the records as those of a run that was created with this number of rounds."""
    config = json.loads((directory / "config.json").read_bytes())
    config["run"]["rounds"] = rounds
    text = json.dumps(config, indent=2, sort_keys=True) + "\n"
    first = records[0]
    assert isinstance(first.event, events.RunCreated)
    created = dataclasses.replace(first.event, rounds=rounds, config_digest=hashlib.sha256(text.encode()).hexdigest())
    lines = []
    check = ""
    for record in (Record(first.seq, first.time, first.clock_s, created), *records[1:]):
        line, check = event_log.encode(record, check)
        lines.append(line)
    write_atomic(staged / "config.json", text)
    write_atomic(staged / event_log.EVENTS, b"".join(lines))
