"""Cached native kernels: compiled once, called without Numba, and only with arrays of the right type."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from torch import nn

from fl.errors import TaskError
from simulations.engine.vectorised import machine_code
from simulations.engine.vectorised import network as networks
from simulations.engine.vectorised.network import network_of

DRAW = """
import sys
import numpy as np
from simulations.engine.vectorised.machine_code import functions
from simulations.engine.vectorised.target import WORDS
order = np.empty(5, np.int64)
assert functions()["draw"](np.array([1, 1, 5]), np.array([7]), np.empty(WORDS, np.int64), order)
print(sorted(order.tolist()), "numba" in sys.modules)
"""


@pytest.mark.extended
def test_cached_kernels_are_called_without_numba() -> None:
    machine_code.functions()
    done = subprocess.run([sys.executable, "-c", DRAW], capture_output=True, text=True, check=True)
    assert done.stdout == "[0, 1, 2, 3, 4] False\n"


def test_a_truncated_cache_file_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "cache" / "native.o"
    machine_code._write_cache(path, b"code of a function")
    assert machine_code._read(path) == b"code of a function"
    path.write_bytes(path.read_bytes()[:-1])
    assert machine_code._read(path) is None
    path.write_bytes(b"")
    assert machine_code._read(path) is None


def test_an_unwritable_cache_is_skipped(tmp_path: Path) -> None:
    (tmp_path / "cache").write_text("no directory")
    for path in (tmp_path / "cache" / "native.o", None):
        machine_code._write_cache(path, b"code")
        assert machine_code._read(path) is None


@pytest.mark.parametrize("wrong", [np.zeros(4), np.zeros(8, np.int64)[::2]], ids=["numbers", "gaps"])
def test_a_kernel_rejects_arrays_of_the_wrong_type(wrong: Any) -> None:
    with pytest.raises(TypeError, match="takes a contiguous int64 array"):
        machine_code.functions()["draw"](np.array([1, 1, 4]), wrong, wrong, wrong)


def test_an_unusable_numba_is_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    network = network_of([nn.Linear(6, 3)])
    assert network
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(networks, "functions", machine_code.functions.__wrapped__)
    monkeypatch.delitem(sys.modules, "simulations.engine.vectorised.native", raising=False)
    monkeypatch.delattr("simulations.engine.vectorised.native", raising=False)
    monkeypatch.setitem(sys.modules, "numba", None)
    with pytest.raises(TaskError, match="Numba cannot be used: ModuleNotFoundError"):
        network.compile()
