"""What a site knows about a request before any of the app's code runs."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path

from fl.flower.records import Job
from fl.protocol.study import Study


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteRequest:
    """One message, with its run's study and app."""

    study: Study
    """The centre's claims."""
    run_id: int
    """Flower's id of the run, which changes when the run is resumed."""
    message_type: str
    """Flower's message type, such as ``train``."""
    app_digest: str
    """The SHA-256 of the app's bundle, verified at the site."""
    app_directory: Path | None = None
    """The unpacked bundle; ``None`` if the request was refused before it was unpacked."""
    bundle: bytes = dataclasses.field(default=b"", repr=False, compare=False)
    """The bundle as received; empty if the request was refused before it was unpacked."""
    is_run_file: bool = False
    """Whether the ClientApp is fedfleet's request pipeline. A custom task's code also runs in that process."""
    is_builtin: bool = False
    """Whether only installed fedfleet code runs: the bundle contains no code, and the job names a built-in task."""
    run_config: Mapping[str, bool | int | float | str] = dataclasses.field(default_factory=dict, hash=False)
    """The app's run config, with the centre's overrides."""
    split: str = "hash"
    """The job's split method, with its holdout."""
    min_cell: int | None = None
    """The run file's ``analysis.min_cell``, if the centre states it."""
    keep_loaded: bool | None = None
    """The run file's ``run.keep_loaded``."""
    sent_base: str = dataclasses.field(default="", repr=False)
    """The centre's description of the base model that the run sends, if any."""
    needs_work_directory: bool = False
    """Whether the bundle asks for a work directory."""
    job: Job | None = None
    """The request and the run file's ``[task]`` and ``[training]`` tables, if the app is a run file's."""
