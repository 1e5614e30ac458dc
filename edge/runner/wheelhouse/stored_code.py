"""Lets an owner's command run a study's stored code as a task would: with its files and the wheelhouse's packages."""

from __future__ import annotations

import contextlib
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from edge.home import Home
from edge.owner.approvals import store, study_code
from edge.runner.wheelhouse.requirements_review import stored_app
from edge.runner.wheelhouse.supply import Supply
from fl.errors import RefusedError
from fl.policy import reloading
from fl.projects import plugins


@contextlib.contextmanager
def unpacked(home: Home, study: str, task: str) -> Iterator[Path]:
    """Yield a temporary copy of a study's code, which is the working directory meanwhile.

    Raises:
        ConfigError: If there is no such study, or its code is damaged.
        RefusedError: If it has another task, or the site has not admitted it.
    """
    entry = store.find(home, study)
    hint = "fl site study list shows each study's code and state"
    if entry.scope.kind != "custom task" or entry.name != task:
        raise RefusedError(f"study {entry.id} does not have the code of the model's task", hint=hint)
    is_listed = entry.scope.app in reloading.current(home.policy).apps.digests
    is_admitted = entry.decision.verdict == "approved" if entry.decision else entry.standing == "allowed" or is_listed
    if not is_admitted:
        raise RefusedError(f"study {entry.id} is not approved, so its code may not run", hint=hint)
    site = home.site()
    with tempfile.TemporaryDirectory(prefix="fedfleet-code-") as work:
        directory = Path(work, "code")
        plugins.write_files(study_code.read_code(home, entry.scope.app), directory)
        supply = Supply(site.wheelhouse, Path(work, "packages"), site.wheelhouse_mib, say=lambda _: None)
        if packages := supply.directory(stored_app(home, entry), lambda: None):
            sys.path.append(str(packages))
        with contextlib.chdir(directory):
            yield directory
