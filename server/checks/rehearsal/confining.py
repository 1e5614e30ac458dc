"""Confines a rehearsal as a site confines custom code, so that a researcher meets each refusal before submitting."""

from __future__ import annotations

import contextlib
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from fl.projects import script
from fl.runfile import RunConfig
from fl.system.confinement import task_confinement, task_paths
from fl.system.confinement.referred_calls import SHARED_MEMORY
from fl.system.confinement.task_confinement import Access

NOT_CONFINED = (
    "this computer cannot confine the code, so the rehearsal does not show whether it needs the network or other files"
)


@contextlib.contextmanager
def access_for(config: RunConfig, directory: Path, data: Path, scratch: Path) -> Iterator[Access | None]:
    """Yield the rights of the processes that rehearse the run file in ``directory``."""
    if ":" not in config.task["name"] or sys.platform != "linux" or task_confinement.obstacle():
        yield None
        return
    home = scratch / "home"
    home.mkdir()
    has_ranks = bool(config.task.get("torchrun"))
    has_namespaces = task_confinement.has_namespaces()
    software = list(task_paths.installed())
    name = config.task.get("environment") if script.is_script(config.task["name"]) else None
    if interpreter := name and os.environ.get(script.environment_variable(name)):
        software += task_paths.environment_of(interpreter)
    # A site's owner supplies a base model, or the run sends it.
    bases = [
        str(directory / value)
        for key in ("base", "weights")
        if isinstance(value := config.task.get(key), str) and value
    ]
    with tempfile.TemporaryDirectory(prefix="fl-rehearsal-", dir=SHARED_MEMORY) as shared_memory:
        yield Access(
            readable=(*software, *bases, str(data), *task_paths.lend_weights(home)),
            writable=(str(scratch),),
            home=str(home),
            shared_memory=shared_memory,
            has_network=bool(config.code and config.code.network) or (has_ranks and not has_namespaces),
            has_ranks=has_ranks,
            has_namespaces=has_namespaces,
        )
