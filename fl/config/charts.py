"""Packages the Helm charts that are distributed with fedfleet, without Helm. Used for bundles and invitations."""

from __future__ import annotations

import fnmatch
import gzip
import io
import tarfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from fl.config.yaml import read_yaml
from fl.system.files import write_atomic
from fl.system.installation import resources


def directory(name: str) -> Path:
    """Return the directory of ``fl-site`` or ``fl-server``."""
    return resources.folder("helm") / name


def version(name: str) -> str:
    """Return a chart's version."""
    return str(read_yaml(directory(name) / "Chart.yaml")["version"])


def package(name: str, out: Path) -> Path:
    """Write ``NAME-VERSION.tgz`` into the directory ``out``, and return its path.

    The archive has no times or owners, so that an unchanged chart keeps its digest and upgrades no site.
    """
    chart = directory(name)
    ignored = (chart / ".helmignore").read_text(encoding="utf-8").split()
    buffer = io.BytesIO()
    with gzip.GzipFile(fileobj=buffer, mode="wb", mtime=0) as stream, tarfile.open(fileobj=stream, mode="w") as archive:
        for path in _files(chart, ignored):
            content = path.read_bytes()
            member = tarfile.TarInfo(f"{name}/{path.relative_to(chart).as_posix()}")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    target = out / f"{name}-{version(name)}.tgz"
    write_atomic(target, buffer.getvalue())
    return target


def _files(parent: Path, ignored: Sequence[str]) -> Iterator[Path]:
    """Yield the files that are neither hidden nor ignored. Our patterns match base names only."""
    for path in sorted(parent.iterdir()):
        name = f"{path.name}/" if path.is_dir() else path.name
        if any(fnmatch.fnmatchcase(name, pattern) for pattern in (".*", *ignored)):
            continue
        if path.is_dir():
            yield from _files(path, ignored)
        else:
            yield path
