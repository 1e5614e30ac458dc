"""Chooses the digest under which the sites download a model: the BLAKE3 of a large one, else its SHA-256."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from fl.arrays import ArrayFile
from fl.system.files.digests import Algorithm, file_digest, file_digests
from fl.system.files.hashes import MIN_BLAKE3_BYTES


class ModelNames:
    """The digest of the model that was sent last. See ``GridSites`` for the arguments."""

    def __init__(self, sha256_of: Callable[[Path], str], blake3_of: Callable[[str], str]) -> None:
        self._sha256_of = sha256_of
        self._blake3_of = blake3_of
        self._model: tuple[Path, str] | None = None
        self._digest = ""

    def of(self, model: ArrayFile) -> str:
        """Return a model's name; raises ``JournalError`` if the file has to be hashed and cannot be read."""
        recorded = self._sha256_of(model.path)
        if self._model != (model.path, recorded):
            algorithm: Algorithm = "blake3" if model.layout.size_bytes >= MIN_BLAKE3_BYTES else "sha256"
            self._digest = self._compute(model.path, algorithm, recorded)
            self._model = model.path, recorded
        return self._digest

    def _compute(self, path: Path, algorithm: Algorithm, recorded: str) -> str:
        if not recorded:
            return file_digest(path, algorithm)
        if algorithm == "sha256":
            return recorded
        if committed := self._blake3_of(recorded):
            return committed
        # A BLAKE3 of a damaged file would vouch for the damage. Under the journal's digest, the sites refuse it.
        sha256, blake3 = file_digests(path, ["sha256", "blake3"])
        return blake3 if sha256 == recorded else recorded
