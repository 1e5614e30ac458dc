"""Chooses the digest under which a site downloads a model: the BLAKE3 of a large one, if its link supports that."""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path

from fl.arrays import ArrayFile
from fl.system._hashes import MIN_BLAKE3_BYTES
from fl.system.digests import Algorithm, _file_digests, file_digest


class ModelNames:
    """The digests of the model that was sent last. See ``GridSites`` for the arguments."""

    def __init__(self, sha256_of: Callable[[Path], str], blake3_of: Callable[[str], str]) -> None:
        self._sha256_of = sha256_of
        self._blake3_of = blake3_of
        self._model: tuple[Path, str] | None = None
        self._digests: dict[Algorithm, str] = {}

    def of(self, model: ArrayFile, *, prefers_blake3: bool) -> str:
        """Return a model's name; raises ``JournalError`` if the file has to be hashed and cannot be read."""
        recorded = self._sha256_of(model.path)
        if self._model != (model.path, recorded):
            self._model = model.path, recorded
            self._digests = {}
        is_large = model.layout.size_bytes >= MIN_BLAKE3_BYTES
        algorithm: Algorithm = "blake3" if prefers_blake3 and is_large else "sha256"
        if algorithm not in self._digests:
            self._digests[algorithm] = self._compute(model.path, algorithm, recorded)
        return self._digests[algorithm]

    def known(self) -> Collection[str]:
        """Return the names that this model has been given."""
        return self._digests.values()

    def _compute(self, path: Path, algorithm: Algorithm, recorded: str) -> str:
        if not recorded:
            return file_digest(path, algorithm)
        if algorithm == "sha256":
            return recorded
        if committed := self._blake3_of(recorded):
            return committed
        # A BLAKE3 of a damaged file would vouch for the damage. Under the journal's digest, the sites refuse it.
        sha256, blake3 = _file_digests(path, ["sha256", "blake3"])
        return blake3 if sha256 == recorded else recorded
