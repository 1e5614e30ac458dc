"""Refuses a submitted run whose base model, roster or models cannot serve it. Called by ``runs``."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from pathlib import Path

from fl.aggregation import data_checks
from fl.arrays import ArrayFile
from fl.errors import ConfigError, JournalError
from fl.runfile import RunConfig
from fl.secagg.errors import RosterExpiredError
from fl.secagg.parameters import MIN_SITES
from fl.system.files.file_errors import reading
from fl.tasks.weights import sent_base
from fl.tasks.weights.frozen import check_complete
from fl.tasks.weights.sent_base import archive
from fl.tasks.weights.sent_base.description import invalid
from server.home import Home
from server.registry.roster import SIGN_COMMAND, Rosters, describe_unsigned
from server.store import uploaded_files

_BASE_HINT = "submit the run file with fl run start, on the computer that has the base model"


def check_base(home: Home, project: str, config: RunConfig) -> None:
    """Raise ``ConfigError`` unless the run's own project has uploaded the base, and it has only allowed files.

    See ``fl.tasks.weights.sent_base``.
    """
    digest = sent_base.digest_of(config.task)
    if not digest:
        if config.run.send_base:
            raise invalid("was not uploaded, although run.send_base is true", _BASE_HINT)
        return
    path = uploaded_files.path_of(home.models, project, digest)
    if not path.is_file():
        raise invalid(f"is the base model {digest[:16]}, which was not uploaded to the project {project}", _BASE_HINT)
    with reading("the uploaded base model"):
        archive.templates_of(archive.members_of(path))


def check_roster(rosters: Rosters, sites: Collection[str], *, needed: int, now_s: float) -> None:
    """Refuse a masked run that the signed roster cannot serve, because only a person can sign the next one.

    A run that has enough sites without the unsigned ones is accepted.

    Args:
        rosters: The centre's rosters.
        sites: The enrolled sites that the run is meant for.
        needed: The number of sites that the run file asks for.
        now_s: The current Unix time.

    Raises:
        ConfigError: If the roster has expired, or too few of the sites are in it.
    """
    if rosters.signs_here:
        return
    unsigned = rosters.unsigned().intersection(sites)
    if unsigned and len(sites) - len(unsigned) < max(needed, MIN_SITES):
        message = f"the run cannot be masked yet: {describe_unsigned(unsigned)}"
        raise ConfigError(message, hint=SIGN_COMMAND, code="roster_unsigned")
    if roster := rosters.current():
        try:
            roster.check_time(now_s)
        except RosterExpiredError as error:
            message = f"the run cannot be masked: {error.message}"
            raise ConfigError(message, hint=SIGN_COMMAND, code="roster_unsigned") from error


def check_models_are_complete(config: RunConfig) -> None:
    """Refuse to evaluate a global model whose local tensors stayed at the sites, or to train an analysis's."""
    if config.run.initial_model and config.kind.has_rounds:
        with contextlib.suppress(JournalError):
            data_checks.check_initial_model(config.run.initial_model)
    for path in config.measure.models if config.measure else ():
        with contextlib.suppress(JournalError), ArrayFile(Path(path)) as file:  # the run reports an unreadable file
            check_complete(dict(file.layout.entries), "evaluated")
