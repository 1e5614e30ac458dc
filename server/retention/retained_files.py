"""Move what a run's registered models need out of its directory, before the run is deleted.

Every function is idempotent, and its result is harmless if the deletion does not follow.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Iterable
from pathlib import Path

from fl.aggregation import ancestry
from fl.aggregation.data_checks import Lineage
from fl.journal import snapshot
from fl.journal.checkpoint import MODEL, model_path
from fl.system.files import sync_directory, write_atomic
from fl.system.files.digests import is_intact
from server.home import Home
from server.store.tables import Model


def model_copy(home: Home, number: int) -> Path:
    """Return the path of a model's file in the registry."""
    return home.models / f"{number}.safetensors"


def model_files(home: Home, number: int) -> list[Path]:
    """Return the paths of a model's file in the registry, of its data lineage, and of its privacy guarantee."""
    copy = model_copy(home, number)
    return [copy, ancestry.sidecar(copy), ancestry.guarantee_file(copy)]


def retained_code(home: Home, run: str) -> Path:
    """Return the directory with the custom task of a run that was deleted, or restored without its journal."""
    return home.retained_code / run


def code_files(journal: Path) -> list[Path]:
    """Return the files of a run's custom code, with which sites evaluate its models."""
    return snapshot.code_files(journal)


def keep_models(home: Home, run: str, models: Collection[Model]) -> None:
    """Store a run's models in the registry's directory, durably, with their data lineage and their task's code.

    Raises:
        OSError: If a file cannot be read or written.
        StorageError: If the disk is full.
    """
    if not models:
        return
    journal = home.runs / run
    home.models.mkdir(mode=0o700, exist_ok=True)
    for model in models:
        source, target = model_path(journal, model.round), model_copy(home, model.number)
        if source.is_file() and not (target.is_file() and is_intact(target, model.digest)):
            Lineage.of(source).save(target)
            ancestry.keep(ancestry.of_model(source), target)
            _link(source, target)
        if target.is_file():
            with target.open("rb") as file:
                os.fsync(file.fileno())
    for source in code_files(journal):
        target = retained_code(home, run) / source.relative_to(journal)
        target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomic(target, source.read_bytes(), mode=0o600)
    for directory in (*retained_code(home, run).glob("**/"), retained_code(home, run).parent, home.models, home.path):
        if directory.is_dir():
            sync_directory(directory)


def keep_lineage(home: Home, runs: Iterable[str]) -> None:
    """Store the data lineage of these runs' checkpoints, which is otherwise read from their ancestors' files."""
    for run in runs:
        lineage = None
        for checkpoint in (home.runs / run).glob(f"rounds/*/{MODEL}"):
            lineage = lineage or Lineage.of(checkpoint)
            lineage.save(checkpoint)
            ancestry.keep(ancestry.of_model(checkpoint), checkpoint)


def _link(source: Path, target: Path) -> None:
    """Use a hard link if possible, because it needs no space and runs are deleted when space is short."""
    part = target.with_name(f".{target.stem}.part")
    part.unlink(missing_ok=True)
    try:
        try:
            os.link(source, part)
        except OSError:  # another file system, or one without hard links
            shutil.copyfile(source, part)
        part.replace(target)
    finally:
        part.unlink(missing_ok=True)
