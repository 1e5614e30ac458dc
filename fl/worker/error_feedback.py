"""16-bit compression of updates with error feedback: a site adds each round's rounding error to its next update.

The sum of its updates over any number of consecutive rounds is therefore off by only one rounding. Unmasked updates are
rounded to ``round.encoding`` here; masked ones are rounded by the ``packed16`` profile (``fl.updates.quantise``).

``fl.worker.worker`` calls this module. A site stores each round's error as ``<run>/<round>.safetensors``. It reads only
the previous round's, and only if the centre reports that this update was aggregated. A repeated request thus gets the
same reply, and a simulation can reproduce it from the journal. A missing file counts as zero error.

Shape letters: P parameters, B elements of a block.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import shutil
import time
from pathlib import Path

import numpy as np

from fl.arrays import F32, ArrayFile, Arrays, ArrayWriter, Layout, named_blocks
from fl.errors import JournalError
from fl.protocol.rounding import Rounding
from fl.system.files import storage_error
from fl.updates import LocalUpdate
from fl.updates.half_precision import HalfArrays, narrow, widen

DIRECTORY = "rounding"
RETENTION_S = 8 * 86_400.0
"""How long the error files of an idle run are kept: the longest time that a round can stay open."""


def sweep(directory: Path) -> None:
    """Delete the error files of runs that have been idle for ``RETENTION_S``."""
    for run in directory.glob("*"):
        if run.stat().st_mtime < time.time() - RETENTION_S:
            shutil.rmtree(run, ignore_errors=True)


class ErrorFeedback:
    """Applies error feedback to one site's update in one round.

    Args:
        rounding: The centre's instruction.
        directory: The directory of the error files.

    Raises:
        StorageError: From any method, if writing fails.
    """

    def __init__(self, rounding: Rounding, directory: Path) -> None:
        self._rounding = rounding
        run = directory / hashlib.sha256(rounding.run.encode()).hexdigest()[:32]  # hashed against path traversal
        self._previous_path, self._path = (
            run / f"{number}.safetensors" for number in (rounding.round - 1, rounding.round)
        )

    def compress(self, update: Arrays) -> Arrays:
        """Round an unmasked update to 16 bits, and store the rounding error."""
        kind, layout = self._rounding.encoding, Layout.of(update)
        if kind == "packed16":
            return update
        bits_P, start = np.empty(layout.size, np.uint16), 0
        previous = self._previous_error(layout.size)
        with self._writer(layout.size) as errors, np.errstate(invalid="ignore", over="ignore"):
            for _, update_B in named_blocks(update):
                span = slice(start, start := start + update_B.size)
                corrected_B = update_B + previous.vector_P[span] if previous else update_B
                bits_P[span] = narrow(corrected_B, kind)
                errors.write(corrected_B - widen(bits_P[span], kind))
                if previous:
                    previous.release()
            errors.finish()
        return HalfArrays(layout, bits_P, kind)

    def apply_error_feedback(self, update: LocalUpdate) -> LocalUpdate:
        """Add the previous error to an update that will be masked; quantisation then stores the new error."""
        previous = self._previous_error(update.vector_P.size)
        vector_P = update.vector_P + previous.vector_P if previous else update.vector_P
        return dataclasses.replace(update, vector_P=vector_P, keep_error=self._store_error)

    def _store_error(self, error_P: F32) -> None:
        with self._writer(error_P.size) as errors:
            errors.write(error_P)
            errors.finish()

    def _previous_error(self, size: int) -> ArrayFile | None:
        with contextlib.suppress(JournalError):
            if self._rounding.carries and (file := ArrayFile(self._previous_path)).layout.size == size:
                return file
        return None

    def _writer(self, size: int) -> ArrayWriter:
        try:
            self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            for old in set(self._path.parent.iterdir()) - {self._previous_path}:
                old.unlink()
        except OSError as err:
            raise storage_error(self._path, err) from err
        return ArrayWriter(self._path, Layout((("error", (size,)),)), durable=False, algorithm="crc32")
