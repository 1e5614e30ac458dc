"""Operations for files on a host. Small files are sent on standard input; large ones use resumable uploads."""

from __future__ import annotations

import hashlib
import re
import shlex
from collections.abc import Mapping
from pathlib import PurePosixPath

from pyinfra.api.command import FunctionCommand
from pyinfra.api.operation import operation
from pyinfra.context import host

from edge.fleet import tools
from edge.fleet.facts.release import Blobs
from edge.fleet.facts.system import FileOf
from edge.fleet.operations import owner_files
from edge.fleet.operations.command import Commands, command, read_fact
from edge.fleet.transfer import send


@operation()
def text(path: str, content: str, mode: str = "644") -> Commands:
    """Ensure that a file has this content and mode, replacing it atomically. An owner's file is copied first.

    Args:
        path: Path on the host.
        content: The text, with a final newline.
        mode: Permissions, in octal.
    """
    state = read_fact(FileOf, path=path)
    if state and state.sha256 == hashlib.sha256(content.encode()).hexdigest() and state.mode == mode:
        host.noop(f"{path} is up to date")
        return
    file, part = shlex.quote(path), shlex.quote(f"{path}.part")
    folder = shlex.quote(str(PurePosixPath(path).parent))
    written = f"umask 077 && mkdir -p -m 755 {folder} && cat > {part} && chmod {mode} {part} && sync {part}"
    line = owner_files.writing([path, f"{path}.part"], f"{written} && mv {part} {file}")
    yield command(line, timeout_s=60, stdin=content)


@operation()
def absent(path: str) -> Commands:
    """Ensure that a file or directory does not exist. The owner's files are copied first."""
    if read_fact(FileOf, path=path) is None:
        host.noop(f"{path} is not there")
        return
    yield command(owner_files.keep([path]), f"&& rm -rf {shlex.quote(path)}", timeout_s=120)


@operation()
def blobs(sources: Mapping[str, tuple[str, int]]) -> Commands:
    """Upload the bundle files that the host lacks, each named by its digest. Partial uploads are resumed.

    Args:
        sources: Local path and size, by digest. The host verifies the digest after the upload.
    """
    existing = read_fact(Blobs)
    missing = [sha256 for sha256, (_, size_bytes) in sources.items() if existing.get(sha256) != size_bytes]
    if not missing:
        host.noop("all files of the bundle are there")
        return
    yield command(f"mkdir -p -m 755 {tools.BLOBS}", timeout_s=30)
    for sha256 in missing:
        source, size_bytes = sources[sha256]
        yield FunctionCommand(send, (source, sha256, size_bytes), {})


@operation()
def pruned(keep: tuple[str, ...]) -> Commands:
    """Delete all complete and partial blobs except those in ``keep``."""
    names = [name for name in read_fact(Blobs) if re.fullmatch(r"[0-9a-f]{64}(\.part)?", name)]
    unused = sorted(name for name in names if name.partition(".")[0] not in keep)
    if not unused:
        host.noop("no blob is left over")
        return
    yield command(f"cd {tools.BLOBS} && rm -f -- {' '.join(map(shlex.quote, unused))}", timeout_s=120)
