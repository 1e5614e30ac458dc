"""The checks of ``site-jetson``, with the real pip in an environment on top of a stand-in for NVIDIA's packages."""

import importlib.metadata
import subprocess
import venv
from pathlib import Path

import numpy as np
import pytest

from images import check_jetson

# Importing pip would disable setuptools' distutils, and with it torch.compile in later tests.
PIP = importlib.metadata.distribution("pip").locate_file("pip")

TORCH = "import types\ndef from_numpy(array): return types.SimpleNamespace(numpy=lambda: array)"
TORCH_FOR_NUMPY_1 = "__version__ = '2.8'\ndef from_numpy(array): raise RuntimeError('Numpy is not available')"


def add_package(directory, name, requirement):
    metadata = directory / f"{name}-1.0.dist-info" / "METADATA"
    metadata.parent.mkdir(parents=True)
    metadata.write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\nRequires-Dist: {requirement}\n")


@pytest.mark.parametrize(
    ("torch", "requirement", "status", "message"),
    [
        (TORCH, "cudf", 0, ""),
        (TORCH, "cudf>=2", 1, "has requirement cudf>=2"),
        (TORCH_FOR_NUMPY_1, "cudf", 1, "set BASE to an image whose PyTorch was built for NumPy 2"),
        ("raise ImportError('libcuda.so.1')", "cudf", 0, "warning: PyTorch was not checked (libcuda.so.1)"),
    ],
    ids=["conflict in the base", "own conflict", "NumPy 1", "no driver"],
)
def test_only_what_tasks_use_can_fail_the_build(tmp_path, torch, requirement, status, message):
    base = tmp_path / "base"
    add_package(base, "cudf", "absent")
    (base / "torch.py").write_text(torch)
    (base / "pip").symlink_to(PIP)
    (base / "numpy").symlink_to(Path(np.__file__).parent)
    venv.create(tmp_path / "image", symlinks=True)
    (own,) = tmp_path.glob("image/lib/python*/site-packages")
    (own / "base.pth").write_text(str(base))
    add_package(own, "Own_Package", requirement)
    command = [tmp_path / "image/bin/python", "-I", check_jetson.__file__, base / "pip"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == status, result.stderr
    assert message in result.stderr
    assert "absent" not in result.stderr
