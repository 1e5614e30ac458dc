"""The configuration in the journal of a Flower app's run, which takes the place of a run file."""

from __future__ import annotations

import dataclasses
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.config.run_kinds import APP
from fl.journal.event_log import Journal, load_config

KEY = APP.table
"""The table of ``config.json`` that only a Flower app's journal has."""
BUNDLE = "app.fab"
"""File name of the app bundle in the journal's directory."""
FILES = "files"
"""Subdirectory in which the ServerApp runs and writes its output."""
EARLIER_FILES, RETAINED_FILES = "files.earlier", "files.kept"
"""Its name until a restarted app has caught up in a new directory, and the home of files that were not rewritten."""
REPLAY = "replay"
"""Subdirectory with the secret seed and the recorded Grid calls. No API, report, export or backup includes it."""
SEED, CALLS, ORIGINS = "seed", "calls", "origins.json"
"""File names of the seed, the recorded calls and the origins of the sites' states in that subdirectory."""
DEFAULT_REPLAY_LIMIT_BYTES = 4 * 1024**3


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AppRun:
    """The settings of a Flower app's run.

    Attributes:
        app: The app's publisher and name.
        run_config: The run config with its overrides.
        sites: The sites that the app may use; ``None`` for all.
        is_confined: Whether the app was uploaded, so that its ServerApp must run in a confined process.
        replay_limit_bytes: Limit of the recorded replies.
    """

    app: str
    run_config: dict[str, bool | int | float | str] = dataclasses.field(default_factory=dict)
    sites: tuple[str, ...] | None = None
    is_confined: bool = False
    replay_limit_bytes: int = DEFAULT_REPLAY_LIMIT_BYTES

    def create_journal(self, directory: Path, *, durable: bool = True) -> Journal:
        """Create the run's journal. The number of rounds is not known yet, and the seed is not part of it."""
        run = {"name": self.app.rpartition("/")[2], "rounds": 0, "seed": 0}
        return Journal.create(directory, {"run": run, KEY: dataclasses.asdict(self)}, durable=durable)

    @classmethod
    def of(cls, config: Mapping[str, Any]) -> AppRun | None:
        """Return the settings in a journal's configuration; ``None`` for a run file."""
        if KEY not in config:
            return None
        sites = config[KEY]["sites"]
        return cls(**{**config[KEY], "sites": None if sites is None else tuple(sites)})

    @classmethod
    def load(cls, directory: Path) -> AppRun | None:
        """Return the settings of a journal; ``None`` for a run file.

        Raises:
            JournalError: If the directory is not a journal.
        """
        return cls.of(load_config(directory))


def discard_replay(directory: Path) -> None:
    """Delete a journal's seed and recorded calls, which only a run that may still be resumed needs."""
    shutil.rmtree(directory / REPLAY, ignore_errors=True)


def output_directory(directory: Path) -> Path:
    """Return the directory with a run's most advanced files, which an unfinished replay has set aside."""
    return directory / (EARLIER_FILES if (directory / EARLIER_FILES).is_dir() else FILES)
