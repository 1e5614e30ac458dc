"""Writes a site's backup to a stream, while the site may be running. It holds no lock while it writes.

Files that belong together are captured at one instant: all are opened, and that is repeated if any has changed
meanwhile. The site replaces such files atomically, so an open file stays as it was. The egress log and the privacy
ledgers only grow. They come last and in that order, each head before its file, so that neither is behind its witness.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import json
import os
import stat
import tarfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import BinaryIO

from edge.backup import contents
from edge.enrolment.first_policy import is_enrolled
from edge.home import Home
from edge.owner.egress import HEAD, log
from edge.site_file import SiteFile
from fl import __version__
from fl.errors import BusyError, ConfigError, StorageError
from fl.privacy.ledger import is_ledger_file, ledger_paths
from fl.system.files import archives

_TRIES = 50
_IN_MEMORY_BYTES = 64 << 10
"""Smaller files are read at once, because a site has more of them than a process may keep open."""
_BY_CHILD = {"site-state": "*/*", "app-state": "*", "bases": "*", "data-versions": "*"}
"""The directories whose parts are independent, with the pattern of those parts."""
_SERVING = ("serving", "models")


@dataclasses.dataclass(frozen=True, slots=True)
class _Captured:
    path: Path
    file: BinaryIO
    size_bytes: int
    mtime_s: float


def check(home: Home) -> SiteFile:
    """Return the configuration of a site that can be backed up.

    Raises:
        ConfigError: If the site has not joined, or a restore is unfinished.
    """
    home.check_not_restoring()
    site = home.site()
    if not is_enrolled(home):
        raise ConfigError(f"{site.id} has not joined, so it has no state: {home.chain} is missing", hint="check --home")
    return site


def write(home: Home, stream: BinaryIO) -> None:
    """Write a backup.

    Raises:
        ConfigError: As ``check``.
        BusyError: If some files keep changing.
        StorageError: If a file cannot be read.
        OSError: If the stream cannot be written.
    """
    site = check(home)
    facts = {"format": contents.FORMAT, "fedfleet": __version__, "site": site.id, "at_s": int(time.time())}
    with archives.packing(stream) as tar:
        archives.add_bytes(tar, contents.METADATA, json.dumps(facts, indent=2).encode())
        for roots in _groups(home, site):
            with contextlib.ExitStack() as stack:
                _add(tar, home, _capture(home, roots, stack))
        for capture in (_capture_log, _capture_ledgers):
            with contextlib.ExitStack() as stack:
                with _reading(home):
                    files = capture(home, stack)
                _add(tar, home, files)
        archives.add_bytes(tar, contents.END, b"")


def left_out(home: Home) -> list[str]:
    """Return the entries that are neither the site's own nor named by ``site.toml``, and any output of tasks."""
    named = {path.relative_to(home.path).parts[0] for path in _named_files(home, home.site())}
    names = [Path(name) for name in sorted(os.listdir(home.path)) if name not in named]
    unknown = [str(name) for name in names if not (contents.is_included(name) or contents.is_excluded(name))]
    has_output = any(files for _, _, files in os.walk(home.path / "runs"))
    return [*unknown, "runs"] if has_output else unknown


def _groups(home: Home, site: SiteFile) -> Iterator[list[Path]]:
    """Yield the roots of the files that must be of one instant."""
    with _reading(home):
        included = [path for path in sorted(home.path.iterdir()) if contents.is_included(Path(path.name))]
    separate = (*_BY_CHILD, *_SERVING, home.egress.name)
    yield [path for path in included if path.name not in separate] + _named_files(home, site)
    yield [path for path in included if path.name in _SERVING]
    for name, pattern in _BY_CHILD.items():
        for part in sorted((home.path / name).glob(pattern)):
            yield [part]


def _named_files(home: Home, site: SiteFile) -> list[Path]:
    """Return the owner's files that ``site.toml`` names in the state directory, outside its known entries."""
    settings = (
        site.proxy_credentials_file,
        site.pods,
        site.serving.token_file,
        site.serving.tls_cert,
        site.serving.tls_key,
        site.console.tls_cert,
        site.console.tls_key,
    )
    root = home.path.resolve()
    paths = {Path(os.path.normpath(root / setting)) for setting in settings if setting}
    inside = [path.relative_to(root) for path in sorted(paths) if path.is_relative_to(root) and path.is_file()]
    return [home.path / path for path in inside if not contents.is_included(path)]


def _capture(home: Home, roots: Sequence[Path], stack: contextlib.ExitStack) -> list[_Captured]:
    for _ in range(_TRIES):
        with _reading(home), contextlib.ExitStack() as attempt, contextlib.suppress(FileNotFoundError):
            before = _stamps(home, roots)
            files = [_open(path, attempt) for path in before]
            if _stamps(home, roots) == before:
                stack.push(attempt.pop_all())
                return files
        time.sleep(0.02)
    raise BusyError(f"the files in {roots[0].parent} keep changing", hint="repeat the backup, or fl site pause first")


def _stamps(home: Home, roots: Sequence[Path]) -> dict[Path, tuple[int, int, int]]:
    """Identify the version of each file. Links are followed only among the owner's own files."""
    stamps = {}
    pending = [(root, root.parent == home.path or root.is_file()) for root in roots]
    while pending:
        path, may_be_link = pending.pop()
        relative = path.relative_to(home.path)
        is_ledger = path.parent == home.secagg and is_ledger_file(path.name)
        if contents.is_excluded(relative) or is_ledger or not path.exists():
            continue
        status = path.stat() if may_be_link and relative.parts[0] not in _BY_CHILD else path.lstat()
        if stat.S_ISDIR(status.st_mode):
            has_own_files = relative.parts[0] in ("keys", "secrets", "console")
            pending += [(child, has_own_files and child.is_file()) for child in path.iterdir()]
        elif stat.S_ISREG(status.st_mode):
            stamps[path] = status.st_ino, status.st_size, status.st_mtime_ns
    return stamps


def _capture_log(home: Home, stack: contextlib.ExitStack) -> list[_Captured]:
    if not home.egress.is_dir():
        return []
    with log.locked(home.egress):
        paths = [home.egress / HEAD, *(log.segment_path(home.egress, number) for number in log.segments(home.egress))]
        files = [_open(path, stack) for path in paths if path.exists()]
        return [*files[:-1], *map(_whole_lines, files[-1:])]


def _capture_ledgers(home: Home, stack: contextlib.ExitStack) -> list[_Captured]:
    paths = [path for ledger in ledger_paths(home.secagg).values() for path in (ledger.with_suffix(".head"), ledger)]
    return [_whole_lines(_open(path, stack)) for path in paths if path.exists()]


def _whole_lines(captured: _Captured) -> _Captured:
    """Leave out an incomplete last line, which the site's next write removes."""
    if captured.path.suffix != ".jsonl":
        return captured
    start = captured.file.seek(max(0, captured.size_bytes - log.MAX_LINE_BYTES))
    tail = captured.file.read(captured.size_bytes - start)
    captured.file.seek(0)
    return dataclasses.replace(captured, size_bytes=start + tail.rfind(b"\n") + 1)


def _open(path: Path, stack: contextlib.ExitStack) -> _Captured:
    file = stack.enter_context(path.open("rb"))
    status = os.fstat(file.fileno())
    if status.st_size > _IN_MEMORY_BYTES:
        return _Captured(path, file, status.st_size, status.st_mtime)
    with file:
        content = file.read()
    return _Captured(path, io.BytesIO(content), len(content), status.st_mtime)


def _add(tar: tarfile.TarFile, home: Home, files: Sequence[_Captured]) -> None:
    for captured in files:
        member = tarfile.TarInfo(str(captured.path.relative_to(home.path)))
        member.size = captured.size_bytes
        member.mode = 0o600
        member.mtime = int(captured.mtime_s)
        tar.addfile(member, captured.file)


@contextlib.contextmanager
def _reading(home: Home) -> Iterator[None]:
    try:
        yield
    except OSError as err:
        message = f"cannot read {err.filename or home.path}: {err.strerror}"
        raise StorageError(message, hint="run this command as the site's account") from err
