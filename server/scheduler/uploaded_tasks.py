"""The conditions for running uploaded code at this centre, checked at submission and before each start."""

from __future__ import annotations

import logging
import os
from pathlib import Path

from fl.errors import ConfigError
from fl.flower.apps import uploaded
from fl.journal.app_run import BUNDLE, AppRun
from fl.journal.event_log import load_config
from fl.projects import uploads
from fl.runfile import RunConfig
from fl.runfile.ineffective_keys import evaluates_at_centre
from fl.system.confinement import centre_confinement
from server.home import Home
from server.settings.projects import grants_of

log = logging.getLogger(__name__)


def check_confinement(home: Home, kind: str = "task", *, config: RunConfig | None = None) -> None:
    """Require that uploaded code can be kept out of the centre's own processes.

    Args:
        home: The centre's state directory.
        kind: ``task`` or ``app``, for the message.
        config: A task's run. If only the sites run its code, the kernel need not support confinement.

    Raises:
        ConfigError: If it cannot.
    """
    refused = f"uploaded {kind}s"
    hint = f"an admin can review the {kind} and submit it on the centre's host"
    reason = ""
    if home.is_local_federation:
        reason = "the sites of fl up run on its host and under its account, where they could read its keys"
    elif config is None:
        reason = centre_confinement.unavailable_reason(home.path)
    elif evaluates_at_centre(config):
        reason = centre_confinement.unavailable_reason(home.path)
        refused += " with evaluation.centre_every"
        hint = f"set evaluation.centre_every = 0, or {hint}"
    if reason:
        raise ConfigError(f"this centre refuses {refused}: {reason}", hint=hint)


def prepare(home: Home, journal: Path, project: str) -> None:
    """Record the project's current grants for a run with an uploaded task or app; do nothing for any other run.

    Raises:
        ConfigError: If the code cannot be confined, or the grants cannot be read.
    """
    # An app without a journal has only its bundle, and is never an upload.
    app = AppRun.load(journal) if (journal / BUNDLE).exists() and (journal / "config.json").exists() else None
    is_app = app is not None and app.is_confined
    if not is_app and not (journal / uploads.FILE).exists():
        return
    from fl.workflows.confined import save_cpu_limit, save_grants, save_secagg_directory

    if is_app:
        check_confinement(home, "app")
    else:
        check_confinement(home, config=RunConfig.from_dict(load_config(journal)))
    try:
        granted = grants_of(home.config().projects, project)
    except ConfigError as err:  # its message may name other projects and their paths
        log.error("cannot read the grants of project %s: %s", project, err.message)
        raise ConfigError("the centre's server.toml is invalid; the control plane's log has the cause") from None
    # Landlock cannot exclude a subdirectory, so a grant that contains the centre's keys or all results is dropped.
    shared = [folder.resolve() for folder in (home.path, home.runs, home.models)]
    paths = [Path(os.path.realpath(home.path.resolve() / path)) for path in granted.paths]
    save_grants(journal, [path for path in paths if not any(folder.is_relative_to(path) for folder in shared)])
    save_cpu_limit(journal, granted.cpu_limit_s)
    if is_app:
        save_secagg_directory(journal, home.secagg.resolve())
        uploaded.mark(home.run_folders, journal / BUNDLE)


def log_refusals(home: Home) -> None:
    """Warn, when the centre starts, of the uploads that this machine makes it refuse."""
    if home.is_local_federation:  # it refuses uploads on every machine
        return
    if reason := centre_confinement.unavailable_reason(home.path):
        log.warning("this centre refuses uploaded apps, and uploaded tasks with evaluation.centre_every: %s", reason)
