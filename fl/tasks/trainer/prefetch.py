"""Loads batches for a CUDA device in a background thread, into pinned memory, so that the GPU does not wait for them.

A dataset stays in the training thread if it draws from the global random generators, as random augmentation does,
because the order of its draws and the model's would otherwise depend on timing. Loading then still overlaps with the
kernels that are queued on the GPU. The same holds for a dataset that fails in another thread, as SQLite does.
"""

from __future__ import annotations

import contextvars
import itertools
from collections import deque
from collections.abc import Generator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

from fl.tasks.data import batches
from fl.tasks.runtime import memory
from fl.tasks.user_code import seeds

if TYPE_CHECKING:
    from torch import Tensor
    from torch.utils.data import Dataset

DEPTH = 2
"""The number of batches that are loaded in advance."""

THREAD_NAME = "fedfleet-prefetch"


def prefetch(dataset: Dataset[Any], index_batches: Sequence[Tensor], *, pin_memory: bool) -> Generator[tuple[Any, Any]]:
    """Yield the same batches as ``batches.batches``. The thread has ended once the generator is exhausted or closed."""
    import torch
    from torch.utils.data import DataLoader, TensorDataset

    if not index_batches:
        return
    if type(dataset) is not TensorDataset:
        iter(DataLoader(dataset))  # draws one seed from the global generator, as an epoch on a CPU does
    is_grad_enabled = torch.is_grad_enabled()

    def load(indices: Tensor) -> tuple[Any, Any]:
        with torch.set_grad_enabled(is_grad_enabled):  # the mode is thread-local
            batch = batches.load(dataset, indices)
        return batches.map_only_tensors(batch, pinned) if pin_memory else batch

    before = seeds.global_states()
    first = load(index_batches[0])
    if len(index_batches) == 1 or seeds.global_states() != before:
        yield first
        yield from map(load, index_batches[1:])
        return
    done, context = 1, contextvars.copy_context()  # for data warnings
    # A new thread starts on GPU 0, and pinning memory would create a context there.
    thread = ThreadPoolExecutor(1, THREAD_NAME, torch.cuda.set_device, (torch.cuda.current_device(),))
    try:
        futures = (thread.submit(context.run, load, indices) for indices in index_batches[1:])
        pending: deque[Future[tuple[Any, Any]]] = deque(itertools.islice(futures, DEPTH))
        yield first
        del first
        while pending and pending[0].exception() is None:
            pending.extend(itertools.islice(futures, 1))
            done += 1
            yield pending.popleft().result()
    finally:
        thread.shutdown(cancel_futures=True)
    yield from map(load, index_batches[done:])  # after a failure; an error in the data is raised again here


def pinned(tensor: Tensor) -> Tensor:
    """Copy a tensor into pinned memory, unless it is sparse or on the GPU already, or that memory is exhausted."""
    if not tensor.is_cpu or tensor.is_sparse:
        return tensor
    try:
        return tensor.pin_memory()
    except RuntimeError as err:
        if not memory.is_out_of_memory(err):
            raise
        return tensor
