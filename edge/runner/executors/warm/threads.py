"""Limits compute libraries to one thread before a fork, which threads do not survive, and restores them after it."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from fl.system.machine import portable

try:
    import threadpoolctl
except ImportError:  # installed with scikit-learn; without it, NumPy stays at one thread
    threadpoolctl = None

SINGLE_THREAD_ENV = {
    **dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS"), "1"),
    # Otherwise pyarrow's allocator, which pandas uses too, starts a background thread to release memory.
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
}
"""Environment variables that keep libraries single-threaded when they are loaded."""


def limit_to_one() -> dict[str, str]:
    """Keep libraries loaded from now on single-threaded, and return the variables' original values."""
    original = {name: os.environ[name] for name in SINGLE_THREAD_ENV if name in os.environ}
    os.environ.update(SINGLE_THREAD_ENV)
    return original


def thread_count(original: Mapping[str, str], threads: int | None) -> int:
    """Return the number of compute threads: ``threads``, else ``OMP_NUM_THREADS``, else the cores within the quota."""
    if threads:
        return threads
    configured = original.get("OMP_NUM_THREADS", "").partition(",")[0]
    if configured.isdecimal() and int(configured):
        return int(configured)
    return portable.cpu_count()


def restore(original: Mapping[str, str], number: int) -> None:
    """After a fork, set the number of threads for loaded libraries and for those loaded later."""
    for name in SINGLE_THREAD_ENV:
        os.environ.pop(name, None)
    os.environ.update({"OMP_NUM_THREADS": str(number)} | dict(original))
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(number)
    if threadpoolctl is not None and number > 1:  # skip the slow library scan for one thread
        threadpoolctl.threadpool_limits(number)
