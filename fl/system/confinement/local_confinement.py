"""Confines custom code on a researcher's computer as a site would, for a rehearsal or an export."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import pickle
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NoReturn

from fl.system.confinement import task_confinement, task_paths
from fl.system.confinement.task_confinement import Access
from fl.system.machine.portable import SHARED_MEMORY

_BOOTSTRAP = f"import sys; sys.path.append(sys.argv.pop(1)); import {__name__} as it; it._main()"


@contextlib.contextmanager
def site_access(
    project: Path,
    scratch: Path,
    readable: Iterable[Path],
    *,
    interpreter: str | None,
    has_network: bool,
    has_ranks: bool,
    with_sources: bool,
) -> Iterator[Access]:
    """Yield the rights that custom code has at a site.

    Args:
        project: The code's directory. It is hidden even if it is in ``sys.path``, because the code runs in a copy.
        scratch: The directory that the code may write.
        readable: Its data, and any pretrained model.
        interpreter: That of a script's own environment.
        has_network: Whether the run asks for it.
        has_ranks: Whether torchrun starts the code.
        with_sources: Whether it may read all of ``sys.path``, and the sources of editable installations.
    """
    home = scratch / "home"
    home.mkdir(exist_ok=True)
    has_namespaces = task_confinement.has_namespaces()
    software = task_paths.installed(with_sources=with_sources)
    if interpreter:
        software += task_paths.environment_of(interpreter, with_sources=with_sources)
    hidden = {os.path.realpath(project)}
    if not with_sources:
        hidden |= {os.getcwd(), "/usr/src"}  # a container's working directory is often below /usr
    hidden -= {os.path.realpath(sys.prefix), os.path.realpath(sys.base_prefix)}
    with tempfile.TemporaryDirectory(prefix="fl-confined-", dir=SHARED_MEMORY) as shared_memory:
        yield Access(
            readable=(*task_paths.without(software, hidden), *map(str, readable), *task_paths.lend_weights(home)),
            writable=(str(scratch),),
            home=str(home),
            shared_memory=shared_memory,
            has_network=has_network or (has_ranks and not has_namespaces),
            has_ranks=has_ranks,
            has_namespaces=has_namespaces,
        )


def wrapper(access: Access, file: Path) -> tuple[str, ...]:
    """Store the rights in a file, and return the words that confine the command after them. It may write ``TMPDIR``."""
    file.write_bytes(pickle.dumps(access))
    return sys.executable, "-E", "-P", "-c", _BOOTSTRAP, str(Path(__file__).parents[3]), str(file)


def _main() -> NoReturn:
    access: Access = pickle.loads(Path(sys.argv[1]).read_bytes())  # noqa: S301  # from the parent
    task_confinement.enter(dataclasses.replace(access, writable=(*access.writable, os.environ["TMPDIR"])))
    os.execv(sys.argv[2], sys.argv[2:])  # noqa: S606
