"""What a site knows about a request before any of the app's code runs."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Mapping
from pathlib import Path

from fl.errors import ConfigError
from fl.flower.records import RunFileJob
from fl.projects import manifest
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
    asks_for_network: bool = False
    """Whether the bundle asks for the network."""
    has_ranks: bool = False
    """Whether its confined code trains in several processes."""
    lacks_loopback: bool = False
    """Whether those can reach each other only through the site's own network."""
    confinement_obstacle: str = ""
    """Why this machine cannot confine its code."""
    job: RunFileJob | None = None
    """The request and the run file's ``[task]`` and ``[training]`` tables, if the app is a run file's."""


@dataclasses.dataclass(frozen=True, slots=True)
class Asked:
    """What a bundle asks a site for."""

    work_directory: bool = False
    network: bool = False


@functools.lru_cache(maxsize=2)
def asked_by(bundle: bytes, *, is_run_file: bool) -> Asked:
    """Read a bundle's manifest, or a Flower app's settings. Flower runs an app with invalid ones too."""
    from fl.flower import app_settings, signing  # task processes do not need them

    with contextlib.suppress(ConfigError, ValueError):
        files = signing.read_bundle(bundle)
        if not is_run_file:
            project = signing.project_of(files)
            return Asked(app_settings.work_directory(project), app_settings.network(project))
        if described := manifest.of_files(files):
            return Asked(described.work_directory, described.network)
    return Asked()
