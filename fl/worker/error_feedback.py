"""16-bit compression of updates with error feedback: a site adds each round's rounding error to its next update.

The sum of its updates over any number of consecutive rounds is therefore off by only one rounding. Unmasked updates are
rounded to ``round.encoding`` here; masked ones are rounded by the ``packed16`` profile (``fl.updates.quantise``),
or by ``thin`` (``fl.secagg.thin_encoding``).

``fl.worker.worker`` calls this module. Each round's error is the file ``<round>.safetensors`` in the site's store.
It is as large as the model, so it is written block by block instead of being staged with the task's state. A site reads
only the previous round's, and only if the centre reports that this update was aggregated. A repeated request thus gets
the same reply, and a simulation can reproduce it from the journal. After a restore it follows the rules of
``fl.worker.state_versions``: a deployed site keeps older files within the same budget, a file of another history counts
as missing, and a missing file fails the request.

Shape letters: P parameters, B elements of a block.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import mmap
import re
from collections.abc import Iterable, Iterator
from functools import partial

import numpy as np

from fl.arrays import F32, Arrays, Layout, file_header, named_blocks
from fl.protocol.rounding import Rounding
from fl.updates import LocalUpdate
from fl.updates.base import Carried
from fl.updates.half_precision import HalfArrays, narrow, widen
from fl.worker import state_space
from fl.worker.state_store import Content, StateStore, reset_warning, run_key

FILE = re.compile(r"([0-9]+)\.safetensors")
_HISTORY = "history"
"""The key in a file's metadata with ``StateRef.present_history``, unless that is 0."""
_EXAMPLES = "examples"
"""The key with the update's number of examples, in a thin run."""
_MAX_HEADER_BYTES = 1024


def previous_key(rounding: Rounding) -> str:
    """Return the key of the only file that a request reads."""
    return f"{run_key(rounding.run)}/{rounding.previous.round}.safetensors"


def round_of(key: str) -> int | None:
    """Return the round whose error a key or file name has; ``None`` for any other file."""
    match = FILE.fullmatch(key.rpartition("/")[2])
    return int(match[1]) if match else None


class ErrorFeedback:
    """Applies error feedback to one site's update in one round.

    Args:
        rounding: The centre's instruction.
        store: The site's state store.
        keeps_history: Whether older errors stay if they are small, because the centre may be restored from a backup.

    Raises:
        StorageError: From any method, if writing fails.
    """

    def __init__(self, rounding: Rounding, store: StateStore, *, keeps_history: bool = False) -> None:
        self._rounding = rounding
        self._store = store
        self._keeps_history = keeps_history

    def check(self) -> str:
        """Before a training, return a warning for the centre if the previous error is missing and may be reset.

        Raises:
            TaskError: If it may not.
        """
        previous = self._rounding.previous
        if not previous.round or self._previous_error()[1] is not None:
            return ""
        return reset_warning(previous)

    def compress(self, update: Arrays) -> Arrays:
        """Round an unmasked update to 16 bits, and store the rounding error."""
        kind, layout = self._rounding.encoding, Layout.of(update)
        if kind == "packed16" or kind == "thin":  # narrows the type
            return update
        bits_P = np.empty(layout.size, np.uint16)
        content, previous_P = self._previous_error()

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
        content, previous_P = self._previous_error()
        size = update.vector_P.size
        if self._rounding.encoding == "thin":
            carried = Carried(error_P=previous_P, num_examples=_examples_in(content) if content else 0)
            keep_error = partial(self._write, size, num_examples=update.num_examples)
            return dataclasses.replace(update, carried=carried, keep_error=keep_error)
        vector_P = update.vector_P if previous_P is None else update.vector_P + previous_P
        return dataclasses.replace(update, vector_P=vector_P, keep_error=partial(self._write, size))

    def _previous_error(self) -> tuple[Content | None, F32 | None]:
        """Return the previous round's file and its vector, if the error is fed back and intact."""
        previous = self._rounding.previous
        content = self._store.read(previous_key(self._rounding)) if previous.round else None
        if content is None:
            return None, None
        header_bytes = 8 + int.from_bytes(content[:8], "little")
        size = max(0, len(content) - header_bytes) // 4
        num_examples = _examples_in(content)
        if content[:header_bytes] not in [_header(size, history, num_examples) for history in (previous.history, 0)]:
            return None, None
        return content, np.frombuffer(content, "<f4", size, header_bytes)

    def _write(self, size: int, blocks: Iterable[F32], *, num_examples: int = 0) -> None:
        rounding = self._rounding
        prefix = run_key(rounding.run)
        num_earlier = 1  # a repetition of this request reads the previous round's file again
        if self._keeps_history:
            num_earlier = max(num_earlier, state_space.history_length(self._store, 4 * size))
        # First, so that the disk holds one file fewer. Later files stay, because the request may be a delayed one.
        for key in self._store.keys(prefix):
            number = round_of(key)
            if number is not None and number < rounding.round - num_earlier:
                self._store.delete(key)
        header = _header(size, rounding.previous.present_history, num_examples)
        chunks = (np.ascontiguousarray(block, "<f4").view(np.uint8).data for block in blocks)
        self._store.write(f"{prefix}/{rounding.round}.safetensors", itertools.chain([header], chunks))


def _header(size: int, history: int, num_examples: int) -> bytes:
    values = {_HISTORY: history, _EXAMPLES: num_examples}
    return file_header(Layout((("error", (size,)),)), {key: str(value) for key, value in values.items() if value})


def _examples_in(content: Content) -> int:
    """Return the number of examples in a file's header; 0 if it has none, or is damaged."""
    header_bytes = min(int.from_bytes(content[:8], "little"), _MAX_HEADER_BYTES)
    with contextlib.suppress(ValueError, KeyError, TypeError):
        return int(json.loads(bytes(content[8 : 8 + header_bytes]))["__metadata__"][_EXAMPLES])
    return 0
