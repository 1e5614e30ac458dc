"""Prepares a base for submission, and finds it again for commands that build a run's model outside a site."""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from fl.errors import ConfigError
from fl.system.files import write_atomic
from fl.system.files.file_errors import reading, writing
from fl.tasks.weights import sent_base, user_cache
from fl.tasks.weights.sent_base import archive
from fl.tasks.weights.sent_base.cache import Cache
from fl.tasks.weights.sent_base.description import Description, invalid


def with_source(table: Mapping[str, Any], directory: Path) -> dict[str, Any]:
    """Return the ``[task]`` of a run with ``run.send_base``, with the absolute path of a base that can be sent.

    Raises:
        ConfigError: If it has no such base.
    """
    if sent_base.digest_of(table):
        return dict(table)
    if not isinstance(table.get("base"), str | Path):
        raise ConfigError(
            "run.send_base is true, but task.base is not set",
            hint="name the base model there; a custom task declares base: Path, and loads it in model()",
            key="run.send_base",
        )
    source = Path(os.path.abspath(directory / table["base"]))
    if not (os.path.isdir(source) or (os.path.isfile(source) and source.suffix == ".safetensors")):
        raise invalid(
            f"is {source}, which is neither a folder nor a .safetensors file on this computer",
            "check the path; save other weights with safetensors.torch.save_model, because no pickle is sent",
        )
    if source.is_file() and ":" not in table["name"]:
        raise invalid(f"is {source}, but the task {table['name']} needs a folder", "name the model's folder")
    with reading(f"task.base in {source}"):
        archive.templates_of(archive.select(source))
    return {**table, "base": str(source)}


@contextlib.contextmanager
def packed(source: Path) -> Iterator[tuple[Path, Description]]:
    """Yield a temporary archive of a base, and remember its source for ``with_local_base``."""
    directory = _directory()
    with contextlib.ExitStack() as stack:
        with writing(directory):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            # Not in the system's temporary directory, which may be in memory.
            path = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)), "base.tar")
            with path.open("wb") as file:
                description = archive.describe(archive.select(source), file.write)
        write_atomic(directory / f"{description.digest}.source", os.fsencode(source))
        user_cache.note_use(directory / description.digest)
        yield path, description


def uploaded_archives(inside: Path, digest: str) -> list[Path]:
    """Return the copies of an archive at the centre to which a journal or model file belongs.

    Any project's copy will do, because the submission has checked that the run's own project has one.
    """
    return [path for home in inside.resolve().parents[:5] for path in home.glob(f"models/uploads/*/{digest}")]


def with_local_base(table: Mapping[str, Any], inside: Path | None = None) -> dict[str, Any]:
    """Replace a reference in ``[task]`` with the base that this user submitted, or with a copy of the centre's.

    Args:
        table: Any ``[task]`` table.
        inside: The run's journal or model file, which may be at a centre.

    Raises:
        ConfigError: If this computer has neither.
    """
    digest = sent_base.digest_of(table)
    if not digest:
        return dict(table)
    with contextlib.suppress(OSError, ConfigError):  # the source was moved or changed
        source = Path(os.fsdecode((_directory() / f"{digest}.source").read_bytes()))
        if archive.describe(archive.select(source)).digest == digest:
            return {**table, "base": str(source)} if source.is_file() else sent_base.with_folder(table, source)
    cache = Cache(_directory())
    user_cache.note_use(cache.directory / digest)
    if cache.find(digest) is None:
        archives = uploaded_archives(inside, digest) if inside else []
        if not archives:
            raise invalid(
                f"is the uploaded base model {digest[:16]}, which is not on this computer",
                "name a copy of it: fl model export MODEL --base DIR",
            )
        cache.add(digest, partial(archive.unpack, archives[0]))
    return sent_base.with_folder(table, cache.directory / digest)


def _directory() -> Path:
    return user_cache.directory("bases")
