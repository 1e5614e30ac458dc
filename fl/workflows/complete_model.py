"""Complete model files for tasks with frozen parameters.

Rounds exchange only trained tensors (``fl.tasks.weights.frozen``). So that the final model still loads strictly into
the task's model, one site sends all tensors once at the start, and they are merged into the model files that remain at
the end. The header of such a file names the trained tensors, so that warm starts and evaluations send only those.
"""

from __future__ import annotations

import contextlib
import json
import logging
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np

from fl.aggregation.exchange import Exchange
from fl.aggregation.waiting.reply_window import ReplyWindow
from fl.arrays import F32, ArrayFile, Arrays, Layout, LazyArrays
from fl.errors import JournalError
from fl.journal import checkpoint, events, spool
from fl.journal.event_log import Journal
from fl.protocol.operations import FetchBase
from fl.protocol.port import Reply
from fl.system.files import sync_directory
from fl.system.files.file_errors import writing
from fl.tasks.weights.frozen import FrozenBase, base_of

log = logging.getLogger(__name__)

HEADER = "fedfleet.trained"
"""Key in the header of a complete file: the names of the trained tensors and the entry of the base, as JSON."""

BASE_FILE = "base.safetensors"
"""In the journal until the run completes: a fresh model with all its tensors."""

PENDING = "complete.safetensors"
"""A complete file that has not yet replaced the round's checkpoint."""

MAX_SITES_ASKED = 5

INCOMPLETE = (
    "no site sent the frozen parameters, so the model files contain only the trained ones; "
    "load them with fl.tasks.trainer.parameters.load_model"
)


def store_base(journal: Journal, arrays: Arrays, base: FrozenBase, trained: Layout) -> None:
    """Keep a fresh model with all its tensors until the run completes.

    Raises:
        UnusableError: If it lacks a trained tensor, or is not finite.
    """
    shapes = dict(Layout.of(arrays).entries)
    if any(shapes.get(name) != shape for name, shape in trained.entries if name != base.entry):
        raise spool.UnusableError("wrong_shape", "the whole model lacks a trained tensor")
    spool.spool(journal.directory / BASE_FILE, arrays, None)


def fetch_base(
    exchange: Exchange, base: FrozenBase, trained: Layout, seed: int, deadline_s: float, *, first: str = ""
) -> None:
    """Store one site's copy of all tensors in the journal, unless the task's own roles keep them at the sites.

    Args:
        exchange: The connection to the sites.
        base: The base of the run's model.
        trained: The layout of the run's model.
        seed: The seed of the run's request for initial parameters.
        deadline_s: How long to wait for each site.
        first: The site to ask first.
    """
    request = FetchBase(entry=base.entry).request(round=0, attempt=2, seed=seed)

    def store(reply: Reply) -> bool:
        if reply.arrays and not base_of(reply.arrays):  # otherwise the task overrides ``role`` or ``is_shared``
            store_base(exchange.journal, reply.arrays, base, trained)
        return True

    online = exchange.await_sites("the frozen parameters")
    for site in list(dict.fromkeys([*filter(None, [first]), *online[:MAX_SITES_ASKED]])):
        exchange.sites.ask([site], request, None)
        for reply, waited_s in ReplyWindow(exchange, deadline_s).replies(request, {site}):
            if exchange.process_reply(reply, waited_s, store):
                return
    exchange.warn(INCOMPLETE)


def complete(journal: Journal, rounds: Iterable[int]) -> None:
    """Add the journal's frozen tensors and threshold to the model files of these rounds. Safe to repeat after a crash.

    Raises:
        StorageError: If writing fails.
    """
    base_path = journal.directory / BASE_FILE
    chosen = journal.state.threshold
    for number in rounds:
        path = checkpoint.model_path(journal.directory, number)
        point = chosen.operating_point if chosen and chosen.round == number else None
        if number in journal.state.completed_models or not (path.is_file() and (point or base_path.is_file())):
            continue
        with ArrayFile(path) as model, contextlib.ExitStack() as stack:
            arrays, layout = model.arrays(), model.layout
            header = {**model.metadata, **(point.as_header() if point else {})}
            if base_path.is_file():
                base = stack.enter_context(ArrayFile(base_path))
                arrays, layout = base.arrays() | arrays, base.layout
                header[HEADER] = json.dumps([name for name, _ in model.layout.entries])
            all_arrays = LazyArrays(layout, arrays.__getitem__)
            _, digest = spool.spool(path.with_name(PENDING), all_arrays, None, metadata=header)
            del arrays, all_arrays
        journal.append(events.ModelCompleted(round=number, model_digest=digest))
        install_pending(journal)
    base_path.unlink(missing_ok=True)


def install_pending(journal: Journal) -> None:
    """Move the complete files that the journal names into place."""
    for number in journal.state.completed_models:
        path = checkpoint.model_path(journal.directory, number)
        if path.with_name(PENDING).is_file():
            with writing(path):
                path.with_name(PENDING).replace(path)
                sync_directory(path.parent)
            journal.model = None


def trained_arrays(model: ArrayFile) -> Arrays | None:
    """Return the part of a complete file that rounds exchange; ``None`` for any other file.

    Raises:
        JournalError: If the header names tensors that the file lacks.
    """
    if HEADER not in model.metadata:
        return None
    arrays = model.arrays()
    try:
        found: dict[str, F32] = {
            name: np.empty(0, np.float32) if base_of([name]) else arrays[name]
            for name in json.loads(model.metadata[HEADER])
        }
    except (ValueError, TypeError, KeyError, RecursionError) as err:
        raise JournalError(f"{model.path}: {HEADER} in its header is damaged", hint="fl model download") from err
    return found


@contextlib.contextmanager
def trained_file(path: Path, directory: Path) -> Iterator[Path]:
    """Yield a model file to send to sites: the original, or a temporary one in ``directory`` without frozen tensors."""
    with ArrayFile(path) as model, contextlib.ExitStack() as stack:
        if (arrays := trained_arrays(model)) is not None:
            path = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)), checkpoint.MODEL)
            spool.spool(path, arrays, None, durable=False)
        yield path
