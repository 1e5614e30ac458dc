"""Out-of-memory recovery for the training loop: split the batch into micro-batches and accumulate gradients.

The effective batch is unchanged, because the micro-batch gradients, weighted by their share of the examples, add up to
the batch gradient. Layers that use batch statistics, such as batch normalisation, see the micro-batches instead. Prefer
group normalisation, which also works better in federated training.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import re
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from fl.errors import TaskError

if TYPE_CHECKING:
    import torch

log = logging.getLogger(__name__)

# The allocators of the CPU, oneDNN, Apple GPUs, cuBLAS and cuDNN raise a plain RuntimeError with one of these messages.
_OOM_MESSAGES = (
    "can't allocate memory",
    "out of memory",
    "bad_alloc",
    "could not create a memory object",
    "_status_alloc_failed",  # after CUBLAS, CUDNN, CUSOLVER, CUSPARSE or HIPBLAS
    "cudnn_status_internal_error_device_allocation_failed",
    "cufft_alloc_failed",
)
# After a failed allocation, PyTorch asks NVML for the details of its error message. MIG instances and Jetson refuse.
_NVML_ASSERT = re.compile(r"nvml_success == r internal assert failed at .*cudacachingallocator\.cpp")


class MicroBatches:
    """Runs batches as micro-batches of at most ``size`` examples, and halves ``size`` whenever memory runs out.

    Attributes:
        size: The micro-batch size; it never grows again.
        halvings: The number of out-of-memory errors.
        allow_single: Whether a micro-batch may have one example. If not, it joins the previous one.
    """

    def __init__(self, size: int, device: torch.device) -> None:
        self.size = size
        self.halvings = 0
        self.allow_single = True
        self._device = device

    def run(self, num_examples: int, *, start: Callable[[], None], piece: Callable[[int, int], None]) -> None:
        """Run one batch.

        Args:
            num_examples: The size of the batch.
            start: Called before the first micro-batch, and after an out-of-memory error, to reset partial results.
            piece: Processes the examples from ``start`` to ``stop`` of the batch.

        Raises:
            TaskError: If one example does not fit in memory.
        """
        while True:
            start()
            problem = self._attempt(num_examples, piece)
            if problem is None:
                return
            self._halve(min(self.size, num_examples), problem)

    def _attempt(self, num_examples: int, piece: Callable[[int, int], None]) -> str | None:
        """Run the micro-batches, and return the out-of-memory message if one fails.

        Only the message is returned, because the exception would keep the failed micro-batch's activations alive.
        """
        try:
            firsts = list(range(0, num_examples, self.size))
            if not self.allow_single and len(firsts) > 1 and firsts[-1] == num_examples - 1:
                firsts.pop()
            for first, stop in itertools.pairwise([*firsts, num_examples]):
                piece(first, stop)
        except (RuntimeError, MemoryError) as err:
            if not is_out_of_memory(err):
                raise
            return str(err).split("\n", 1)[0] or "out of memory"
        return None

    def _halve(self, failed: int, problem: str) -> None:
        import torch

        if failed == 1:
            raise TaskError(
                f"out of memory on {self._device.type} with one example at a time: {problem}",
                hint="use a smaller model or smaller inputs, or a machine with more memory",
                public=f"out of memory on {self._device.type} with one example at a time: use a smaller model",
            )
        self.size = failed // 2
        self.halvings += 1
        log.warning(
            "out of memory on %s with %d examples at once: continuing with %d, the gradient stays the same",
            self._device.type,
            failed,
            self.size,
        )
        if self._device.type != "cpu":
            getattr(torch, self._device.type).empty_cache()


@contextlib.contextmanager
def explain_out_of_memory(device: torch.device) -> Iterator[None]:
    """Convert out-of-memory errors that smaller micro-batches cannot fix into a ``TaskError`` with a hint.

    Raises:
        TaskError: In place of an allocator's exception.
    """
    try:
        yield
    except (RuntimeError, MemoryError) as err:
        if not is_out_of_memory(err):
            raise
        reason = str(err).split("\n", 1)[0] or "out of memory"
        raise TaskError(
            f"the model, its gradients and its optimiser do not fit into the memory of {device.type}: {reason}",
            hint="use a smaller model, an optimiser with less state, or a machine with more memory",
            public=f"the model, its gradients and its optimiser do not fit into the memory of {device.type}",
        ) from err


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an exception is an out-of-memory error."""
    import torch

    if isinstance(error, (MemoryError, torch.OutOfMemoryError)):
        return True
    if not isinstance(error, RuntimeError):
        return False
    text = str(error).lower()
    return any(words in text for words in _OOM_MESSAGES) or bool(_NVML_ASSERT.search(text))
