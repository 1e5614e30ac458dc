"""16-bit compression of updates with error feedback: a site adds each round's rounding error to its next update.

The sum of its updates over any number of consecutive rounds is therefore off by only one rounding. Unmasked updates are
rounded to ``round.encoding`` here; masked ones are rounded by the ``packed16`` profile (``fl.updates.quantise``).

``fl.worker.worker`` calls this module. Each round's error is the file ``<round>.safetensors`` in the site's store.
It is as large as the model, so it is written block by block instead of being staged with the task's state. A site reads
only the previous round's, and only if the centre reports that this update was aggregated. A repeated request thus gets
the same reply, and a simulation can reproduce it from the journal. A missing file counts as zero error, with a warning.

Shape letters: P parameters, B elements of a block.
"""

from __future__ import annotations

import dataclasses
import itertools
import mmap
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np

from fl.arrays import F32, Arrays, Layout, file_header, named_blocks
from fl.data import data_warnings
from fl.protocol.rounding import Rounding
from fl.updates import LocalUpdate
from fl.updates.half_precision import HalfArrays, narrow, widen
from fl.worker.state_store import Content, DirectoryStore, StateStore, run_key

DIRECTORY = "rounding"
"""Holds the error files where there is no state store."""
RETENTION_S = 8 * 86_400.0
"""How long the error files of an idle run are kept: the longest time that a round can stay open."""
FILE = re.compile(r"[0-9]+\.safetensors")
MISSING = "the rounding error of its previous update is missing or damaged, so it is not added to the next update"


def previous_key(rounding: Rounding) -> str:
    """Return the key of the only file that a request reads."""
    return f"{run_key(rounding.run)}/{max(0, rounding.round - 1)}.safetensors"


class ErrorFeedback:
    """Applies error feedback to one site's update in one round.

    Args:
        rounding: The centre's instruction.
        directory: The site's state store, or a directory for the error files, whose writes are not synced.

    Raises:
        StorageError: From any method, if writing fails.
    """

    def __init__(self, rounding: Rounding, directory: StateStore | Path) -> None:
        self._rounding = rounding
        self._store = DirectoryStore(directory, durable=False) if isinstance(directory, Path) else directory

    def compress(self, update: Arrays) -> Arrays:
        """Round an unmasked update to 16 bits, and store the rounding error."""
        kind, layout = self._rounding.encoding, Layout.of(update)
        if kind == "packed16":
            return update
        bits_P = np.empty(layout.size, np.uint16)
        content, previous_P = self._previous_error(layout.size)

        def errors() -> Iterator[F32]:
            start = 0
            for _, update_B in named_blocks(update):
                span = slice(start, start := start + update_B.size)
                corrected_B = update_B if previous_P is None else update_B + previous_P[span]
                bits_P[span] = narrow(corrected_B, kind)
                yield corrected_B - widen(bits_P[span], kind)
                if isinstance(content, mmap.mmap) and hasattr(mmap, "MADV_DONTNEED"):
                    content.madvise(mmap.MADV_DONTNEED)

        with np.errstate(invalid="ignore", over="ignore"):
            self._write(layout.size, errors())
        return HalfArrays(layout, bits_P, kind)

    def apply_error_feedback(self, update: LocalUpdate) -> LocalUpdate:
        """Add the previous error to an update that will be masked; quantisation then stores the new error."""
        _, previous_P = self._previous_error(update.vector_P.size)
        vector_P = update.vector_P if previous_P is None else update.vector_P + previous_P
        return dataclasses.replace(
            update, vector_P=vector_P, keep_error=lambda error_P: self._write(error_P.size, [error_P])
        )

    def _previous_error(self, size: int) -> tuple[Content | None, F32 | None]:
        """Return the previous round's file and its vector, if the error is fed back."""
        if not self._rounding.carries:
            return None, None
        content, header = self._store.read(previous_key(self._rounding)), _header(size)
        if content is None or len(content) != len(header) + 4 * size or content[: len(header)] != header:
            data_warnings.warn(MISSING, public=MISSING)
            return None, None
        return content, np.frombuffer(content, "<f4", size, len(header))

    def _write(self, size: int, blocks: Iterable[F32]) -> None:
        prefix = run_key(self._rounding.run)
        for key in self._store.keys(prefix):  # first, so that two files are the most that the disk must hold
            if FILE.fullmatch(key.partition("/")[2]) and key != previous_key(self._rounding):
                self._store.delete(key)
        chunks = (np.ascontiguousarray(block, "<f4").view(np.uint8).data for block in blocks)
        self._store.write(f"{prefix}/{self._rounding.round}.safetensors", itertools.chain([_header(size)], chunks))


def _header(size: int) -> bytes:
    return file_header(Layout((("error", (size,)),)))
