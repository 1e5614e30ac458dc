"""Checks the base model that a submitted run sends; see ``fl.tasks.weights.sent_base``."""

from __future__ import annotations

from fl.runfile import RunConfig
from fl.system.files.file_errors import reading
from fl.tasks.weights import sent_base
from fl.tasks.weights.sent_base import archive
from fl.tasks.weights.sent_base.description import invalid
from server.home import Home
from server.store import uploaded_files

HINT = "submit the run file with fl run start, on the computer that has the base model"


def check_base(home: Home, project: str, config: RunConfig) -> None:
    """Raise ``ConfigError`` unless the run's own project has uploaded the base, and it has only allowed files."""
    digest = sent_base.digest_of(config.task)
    if not digest:
        if config.run.send_base:
            raise invalid("was not uploaded, although run.send_base is true", HINT)
        return
    path = uploaded_files.path_of(home.models, project, digest)
    if not path.is_file():
        raise invalid(f"is the base model {digest[:16]}, which was not uploaded to the project {project}", HINT)
    with reading("the uploaded base model"):
        archive.templates_of(archive.members_of(path))
