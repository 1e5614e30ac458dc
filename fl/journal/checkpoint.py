"""Commits a round: aggregates its updates into the next model's files, then journals ``round_committed``.

The training workflow also calls this module to open, verify and prune these checkpoints.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Literal, Protocol

import numpy as np

from fl.arrays import BLOCK, F32, ArrayFile, ArrayWriter, Layout, file_header, write_arrays
from fl.causes import Cause
from fl.errors import JournalError, RunError
from fl.journal import events, spool
from fl.journal.event_log import Journal, round_directory
from fl.metrics.combining import mean_of_sites
from fl.strategies.base import Strategy, Update
from fl.strategies.blockwise import AggregatedBlock, aggregate
from fl.strategies.statistics import find_running_statistics
from fl.strategies.variables import initial_values, next_values
from fl.system.files.digests import DIGESTS, file_digest, is_intact
from fl.system.files.hashes import MIN_BLAKE3_BYTES
from fl.tasks.weights import integer_header
from fl.updates.difference import DifferenceWriter, writing_difference
from fl.updates.variables import Variable, layout_of

MODEL = "model.safetensors"

VARIABLES = "site.variables"
"""The name under which the strategy's variables are stored beside its state vectors."""

BROADCAST = "broadcast.safetensors"
"""The model followed by the variables, as sites receive them. It is derived from the checkpoint, and not part of it."""

DIFFERENCE = "model.difference"
"""In a thin run: turns the previous model into the one beside it. It is not part of the checkpoint either."""


class BlockAggregator(Protocol):
    """The interface through which the training workflow uses a strategy."""

    @property
    def needs(self) -> Literal["mean", "updates"]:
        """Whether the weighted mean of the updates is enough, or each update is needed."""
        ...

    def minimum_updates(self) -> int:
        """Return the minimum number of updates that can be aggregated."""
        ...

    def site_options(self) -> Mapping[str, float]:
        """Return the options that sites need for local training."""
        ...

    def fold(
        self,
        layout: Layout,
        model_P: F32,
        updates: Sequence[Update],
        state: Mapping[str, F32],
        *,
        round: int,
        integers: Collection[str] = (),
    ) -> Iterator[AggregatedBlock]:
        """Yield the next model and state in consecutive blocks; every block has the same state vector names.

        The arrays that ``integers`` names get whole values.
        """
        ...


class StreamingAggregator:
    """Applies a ``Strategy`` block by block, so that memory use does not grow with the number of sites."""

    def __init__(self, strategy: Strategy) -> None:
        self.strategy = strategy
        self.needs = strategy.needs
        self.minimum_updates = strategy.minimum_updates
        self.site_options = strategy.site_options

    def fold(
        self,
        layout: Layout,
        model_P: F32,
        updates: Sequence[Update],
        state: Mapping[str, F32],
        *,
        round: int,
        integers: Collection[str] = (),
    ) -> Iterator[AggregatedBlock]:
        """See ``fl.strategies.aggregate``."""
        return aggregate(
            self.strategy, model_P, updates, state, round=round, statistics=find_running_statistics(layout, integers)
        )


def strategy_of(aggregator: BlockAggregator) -> Strategy | None:
    """Return the ``Strategy`` behind an aggregator; ``None`` for one of Flower's."""
    return aggregator.strategy if isinstance(aggregator, StreamingAggregator) else None


def commit(
    journal: Journal,
    number: int,
    strategy: BlockAggregator,
    metrics: Mapping[str, float] | None = None,
    *,
    header: Mapping[str, str] | None = None,
) -> None:
    """Aggregate the updates of a closed round's survivors and commit the new model.

    The commit is atomic: afterwards either ``round_committed`` and all its files are on disk, or the round is not
    committed and the call can be repeated.

    Args:
        journal: The run's journal.
        number: The round number.
        strategy: Computes the next model and state.
        metrics: The round's metrics; by default the weighted means of the sites' training metrics.
        header: The fields of the model's header that differ from those of the previous model.

    Raises:
        StorageError: If the disk is full or a write fails.
        JournalError: If the last model or the strategy's state is damaged.
        RunError: If the next model or state is not finite.
    """
    started = time.perf_counter()
    directory = journal.round_directory(number)
    received = spool.survivors(journal, number)
    with contextlib.ExitStack() as stack:
        model = stack.enter_context(open_model(journal))
        state = {name: stack.enter_context(file) for name, file in open_state(journal).items()}
        updates = spool.open_updates(journal, number, received, stack)
        writers: dict[str, ArrayWriter] = {}
        is_transferred = journal.durable and model.layout.size_bytes >= MIN_BLAKE3_BYTES  # unlike a simulation's
        blake3 = DIGESTS["blake3"]() if is_transferred else None
        if (own := strategy_of(strategy)) and (variables := own.site_variables()):
            state.pop(VARIABLES, None)
            path = directory / file_name(VARIABLES)
            layout = layout_of(variables, model.layout)
            writers[VARIABLES] = stack.enter_context(ArrayWriter(path, layout, durable=journal.durable))
            writers[VARIABLES].write(_next_variables(journal, number, own, model.layout, updates))
            updates = [dataclasses.replace(each, vector_P=each.vector_P[: model.layout.size]) for each in updates]
        metadata = {**model.metadata, **(header or {})}
        difference = _open_difference(journal, number, model.layout, metadata, stack)
        stack.enter_context(np.errstate(over="ignore", invalid="ignore"))  # the check below reports the result
        blocks = strategy.fold(
            model.layout,
            model.vector_P,
            updates,
            {name: file.vector_P for name, file in state.items()},
            round=number,
            integers=integer_header.names_in(model.metadata),
        )
        for block in blocks:
            if difference:
                difference.round(model.vector_P[block.start : block.start + block.model.size], block.model)
            for name, part in {MODEL: block.model, **block.state}.items():
                if not spool.is_finite(part):
                    last_model = model.path.relative_to(journal.directory)
                    raise RunError(
                        f"round {number} was not committed: {_not_finite(name)}; {_describe_largest_update(updates)}",
                        hint="lower the learning rates, leave out a faulty site or use a robust strategy; a new run "
                        f"can start from the journal's {last_model} as run.initial_model",
                        code="not_finite",
                        cause=Cause.NOT_FINITE,
                    )
                if name not in writers:
                    path = directory / file_name(name)
                    writer = ArrayWriter(
                        path,
                        model.layout,
                        metadata=metadata if name == MODEL else None,
                        durable=journal.durable,
                        second_digest=blake3 if name == MODEL else None,
                    )
                    writers[name] = stack.enter_context(writer)
                writers[name].write(part)
            for mapped in (model, *state.values()):
                mapped.release()  # so that the old model is not resident together with the new one
        digests = {name: writer.finish() for name, writer in writers.items()}
        if difference:
            old_digest = journal.state.model_digest or ""
            if blake3:
                old_digest = journal.blake3_of.get(old_digest) or file_digest(model.path, "blake3")
            difference.finish(old_digest, blake3.hexdigest() if blake3 else digests[MODEL])
    if metrics is None:
        metrics = mean_of_sites((update.num_examples, update.metrics) for update in received)
    model_digest = digests.pop(MODEL)
    journal.blake3_of = {model_digest: blake3.hexdigest()} if blake3 else {}
    journal.append(
        events.RoundCommitted(
            round=number,
            model_digest=model_digest,
            state_digests=digests,
            num_examples=sum(update.num_examples for update in received),
            metrics=dict(metrics),
            fold_s=round(time.perf_counter() - started, 3),
        )
    )


def _open_difference(
    journal: Journal, number: int, layout: Layout, metadata: Mapping[str, str], stack: contextlib.ExitStack
) -> DifferenceWriter | None:
    """Return the writer that rounds the next model of a thin run; ``None`` for any other."""
    total = journal.state.round(number).sum
    if total is None or total.thin is None:
        return None
    places = [statistic.where for statistic in find_running_statistics(layout, integer_header.names_in(metadata))]
    statistics = (index for index, span in enumerate(layout.spans().values()) if span in places)
    path = journal.round_directory(number) / DIFFERENCE
    exact = {*total.thin.buffers, *statistics}
    return stack.enter_context(writing_difference(path, file_header(layout, metadata), layout, exact))


def _not_finite(name: str) -> str:
    """Describe the fault of a checkpoint's vector."""
    subject = "the global model" if name == MODEL else f"the strategy's {name}"
    return f"{subject} has non-finite values"


def check_finite(journal: Journal) -> None:
    """Raise a ``RunError`` if the newest checkpoint is not finite, before any site trains from it."""
    number = journal.state.committed_rounds
    committed = journal.state.round(number).committed if number else None
    if committed is None or number in journal.state.completed_models:  # frozen parameters may be infinite
        return
    for name in (MODEL, *committed.state_digests):
        with ArrayFile(round_directory(journal.directory, number) / file_name(name)) as file:
            if not _is_finite(file):
                raise RunError(
                    f"cannot resume after round {number}: {_not_finite(name)}",
                    hint="start a new run, with lower learning rates or a robust strategy",
                    code="not_finite",
                    cause=Cause.NOT_FINITE,
                )


def _is_finite(file: ArrayFile) -> bool:
    """Return whether all values in a file are finite. Each update is, but a sum or a square of them can overflow."""
    return all(np.isfinite(block).all() for block in _blocks(file.vector_P, file.release))


def _describe_largest_update(updates: Sequence[Update]) -> str:
    """Name the update with the largest absolute value, which is the likely cause of an overflow."""
    magnitudes = {
        update.site: max(float(np.abs(block).max()) for block in _blocks(update.vector_P, update.release))
        for update in updates
    }
    site = max(magnitudes, key=magnitudes.__getitem__)
    subject = "the aggregated update" if site == spool.SUM else f"the largest update, from {site},"
    return f"{subject} has values up to {magnitudes[site]:.2g}"


def _blocks(vector_P: F32, release: Callable[[], None]) -> Iterator[F32]:
    for start in range(0, len(vector_P), BLOCK):
        yield vector_P[start : start + BLOCK]
        release()


def _next_variables(journal: Journal, number: int, strategy: Strategy, model: Layout, updates: Sequence[Update]) -> F32:
    entry = journal.state.round(number)
    assert entry.closed
    return next_values(
        strategy,
        model,
        _read_variables(journal, strategy.site_variables(), model),
        updates,
        round=number,
        num_survivors=len(entry.closed.survivors),
        num_sites=max(entry.opened[0].online, len(journal.state.training.contributed)),
    )


def _read_variables(journal: Journal, variables: Sequence[Variable], model: Layout) -> F32:
    """Return the variables' values after the latest committed round."""
    if not (number := journal.state.committed_rounds):
        return initial_values(variables, model)
    with ArrayFile(round_directory(journal.directory, number) / file_name(VARIABLES)) as file:
        if difference := layout_of(variables, model).difference(file.layout):
            raise JournalError(
                f"the strategy's variables differ from those in {file.path}: {difference}",
                hint="restore the strategy's code, or start a new run",
                code="variables_differ",
            )
        return file.vector_P


def write_broadcast(journal: Journal, variables: Sequence[Variable], path: Path) -> None:
    """Write the latest committed model, followed by the values of the variables, to one file."""
    with open_model(journal) as model:
        layout = Layout(model.layout.entries + layout_of(variables, model.layout).entries)
        blocks = model.vector_P, _read_variables(journal, variables, model.layout)
        write_arrays(path, layout, blocks, metadata=model.metadata, durable=False, algorithm="crc32")


def open_model(journal: Journal) -> ArrayFile:
    """Open the latest committed model. A small one is cached, because it is needed several times per round."""
    path = model_path(journal.directory, journal.state.committed_rounds)
    if journal.model is not None and journal.model.path == path:
        return journal.model
    file = ArrayFile(path)
    journal.model = None if file.is_mapped else file
    return file


def open_state(journal: Journal) -> dict[str, ArrayFile]:
    """Open the strategy's state after the latest committed round; it is empty before the first round."""
    number = journal.state.committed_rounds
    committed = journal.state.round(number).committed if number else None
    directory = round_directory(journal.directory, number)
    return {name: ArrayFile(directory / file_name(name)) for name in (committed.state_digests if committed else ())}


def verify(journal: Journal) -> None:
    """Compare the newest model and state with the digests in the journal.

    Raises:
        JournalError: Naming the file that is missing or damaged, and an older model to start from.
    """
    state, number = journal.state, journal.state.committed_rounds
    committed = state.round(number).committed if number else None
    expected = {MODEL: state.model_digest} if state.model_digest else {}
    if committed:
        expected |= {file_name(name): digest for name, digest in committed.state_digests.items()}
    for name, digest in expected.items():
        path = round_directory(journal.directory, number) / name
        if not path.exists() or not is_intact(path, digest):
            what = "its digest does not match the journal" if path.exists() else "it is missing"
            raise JournalError(
                f"the checkpoint {path} is damaged: {what}",
                hint=f"restore that file, or start a new run with run.initial_model set to {_older_model(journal)}",
                code="checkpoint_damaged",
            )


def prune(
    journal: Journal,
    *,
    keep_updates: bool,
    keep_models: int,
    whole: bool = False,
    keep: int | None = None,
    keep_initial: bool = False,
) -> None:
    """Remove what the configuration does not ask to keep: updates of committed rounds, old models and states.

    Args:
        journal: The run's journal.
        keep_updates: See ``JournalConfig``.
        keep_models: See ``JournalConfig``.
        whole: Check all rounds, not only those that the latest commit has expired.
        keep: A round whose model is retained regardless of its age.
        keep_initial: Whether the initial model is retained too.
    """
    newest = journal.state.committed_rounds
    following = journal.state.rounds.get(newest + 1)
    is_broadcasting = bool(following and following.opened)
    journal.held.clear()
    for number in range(0 if whole else max(0, newest - keep_models), newest + 1):
        path = round_directory(journal.directory, number)
        try:
            names = os.listdir(path)
        except FileNotFoundError:
            continue
        is_old = number <= newest - keep_models and number != keep and not (keep_initial and number == 0)
        is_retained = False
        if updates := [path / name for name in names if spool.is_update(name) and not keep_updates]:
            journal.recycle(updates)
        for name in names:
            if (
                (name == MODEL and is_old)
                or (spool.is_update(name) and not keep_updates)
                or (name.startswith("state-") and number < newest)
                or (name == DIFFERENCE and number < newest)
                or name.startswith("secagg-")
                or (name == BROADCAST and not (number == newest and is_broadcasting))
            ):
                (path / name).unlink(missing_ok=True)
            else:
                is_retained = True
        if is_old and not is_retained:
            _recycle(path, journal)


def _recycle(path: Path, journal: Journal) -> None:
    """Remove an empty round directory. A non-durable journal renames it for the next round, which is faster."""
    state = journal.state
    following = round_directory(journal.directory, state.committed_rounds + 1)
    is_last = state.created is None or state.committed_rounds >= state.created.rounds
    if journal.durable or is_last or following.exists():
        path.rmdir()
    else:
        path.rename(following)


def model_path(directory: Path, number: int) -> Path:
    """Return the path of the model after a round."""
    return round_directory(directory, number) / MODEL


def file_name(name: str) -> str:
    """Return the file name of the model or of one of the strategy's state vectors."""
    return name if name == MODEL else f"state-{name}.safetensors"


def _older_model(journal: Journal) -> str:
    for number in range(journal.state.committed_rounds - 1, -1, -1):
        path = model_path(journal.directory, number)
        if path.exists():
            return str(path)
    return "a backup of the model"
