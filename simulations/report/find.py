"""Find and read the journals to report on. A directory is either a journal or a sweep with one journal per run."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence
from pathlib import Path

from fl.errors import FLError, JournalError
from fl.journal.event_log import EVENTS
from fl.report.formatting import names, plural
from simulations.report.trial import Trial, read_trial


@dataclasses.dataclass(frozen=True, slots=True)
class Unread:
    """A run of a sweep that has no readable journal.

    Attributes:
        directory: The run's directory.
        why: The reason.
    """

    directory: Path
    why: str


@dataclasses.dataclass(frozen=True, slots=True)
class Found:
    """The runs found in some directories.

    Attributes:
        trials: The readable runs, in the order given, and by name within a sweep.
        unread: Sweep runs that never started or whose journal cannot be read.
    """

    trials: tuple[Trial, ...]
    unread: tuple[Unread, ...]


def find(directories: Path | str | Sequence[Path | str]) -> Found:
    """Read the journals in some directories, ignoring duplicates.

    A damaged journal inside a sweep is reported and skipped. One that is named directly raises an error.

    Raises:
        JournalError: If a directory contains no journal, or is a journal that cannot be read.
    """
    trials: dict[Path, Trial] = {}
    unread: dict[Path, Unread] = {}
    for directory in map(Path, [directories] if isinstance(directories, Path | str) else directories):
        if (directory / EVENTS).exists():
            trials.setdefault(directory.resolve(), read_trial(directory))
            continue
        for child in _run_directories(directory):
            if child.resolve() in trials:
                continue
            if not (child / EVENTS).exists():
                unread[child.resolve()] = Unread(child, "it has no journal: the run failed before its first round")
                continue
            try:
                trials[child.resolve()] = read_trial(child)
            except FLError as err:
                unread[child.resolve()] = Unread(child, err.message)
    if not trials:
        reasons = [f"{run.directory.name}: {run.why}" for run in unread.values()]
        raise JournalError(f"no run can be read: {names(reasons, 2)}", hint="run the sweep again")
    return Found(tuple(trials.values()), tuple(unread.values()))


def _run_directories(directory: Path) -> Iterable[Path]:
    """Return the run directories of a sweep, including those of runs that left no journal.

    Unrelated directories, such as exports, are skipped.

    Raises:
        JournalError: If none of them is a journal.
    """
    if not directory.is_dir():
        cause = "it is a file" if directory.exists() else "no such directory"
        raise JournalError(f"{directory} is not a journal: {cause}", hint="fl sim run prints where a run's journal is")
    inside = sorted(path for path in directory.iterdir() if path.is_dir() and not path.name.startswith("."))
    if not any((path / EVENTS).exists() for path in inside):
        found = plural(len(inside), "directory", "directories")
        raise JournalError(
            f"{directory} is not a journal: it has no {EVENTS}, nor has any of its {found}",
            hint="pass the directory of a run, or of a sweep with one subdirectory per run",
        )
    return [path for path in inside if (path / EVENTS).exists() or _was_meant_for_a_run(path)]


def _was_meant_for_a_run(directory: Path) -> bool:
    return (directory / "config.json").exists() or not any(directory.iterdir())
