"""Compilation target of the native kernels: the CPU, and the state size of torch's generator. Avoids Numba imports."""

from __future__ import annotations

import os

WORDS = 624
"""Number of words in the state of torch's Mersenne Twister."""


def processor() -> tuple[str, str]:
    """Return the CPU's name and features, or Numba's overrides from the environment."""
    import llvmlite.binding as llvm

    name = os.environ.get("NUMBA_CPU_NAME") or llvm.get_host_cpu_name()
    return name, os.environ.get("NUMBA_CPU_FEATURES") or llvm.get_host_cpu_features().flatten()
