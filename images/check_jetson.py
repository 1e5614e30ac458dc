"""Check an environment that shares the packages of NVIDIA's base image. package.sh runs this for site-jetson.

Usage: ``python check_jetson.py PIP``, with the environment's Python. PIP is the path of pip's package.
"""

from __future__ import annotations

import importlib.metadata
import re
import subprocess
import sys
import sysconfig


def normalise(name: str) -> str:
    """Return the canonical form of a package's name."""
    return re.sub(r"[-_.]+", "-", name).lower()


def check_requirements(pip: str) -> None:
    """Exit if PyTorch or a package of this environment has an unmet requirement.

    The base's other packages are not used, and many of them conflict with the versions that shadow their dependencies.
    """
    installed = importlib.metadata.distributions(path=[sysconfig.get_path("purelib")])
    used = {"torch", *(normalise(package.name) for package in installed)}
    command = [sys.executable, pip, "check", "--disable-pip-version-check"]
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode and not result.stdout:
        sys.exit("images: error: pip could not check the packages; its message is above")
    # A wheel with an unknown internal tag works; see package.sh.
    unmet = [line for line in result.stdout.splitlines() if not line.endswith(" is not supported on this platform")]
    conflicts = [line for line in unmet if normalise(line.partition(" ")[0]) in used]
    if conflicts:
        sys.exit(f"images: error: {' '.join(conflicts)} Change BASE or REQUIREMENTS.")


def check_numpy() -> None:
    """Exit if the base's PyTorch was compiled for NumPy 1, so that it cannot convert the arrays of NumPy 2."""
    import numpy

    try:
        import torch
    except (ImportError, OSError) as error:
        # Some builds link to libraries that only NVIDIA's container runtime mounts.
        sys.stderr.write(f"images: warning: PyTorch was not checked ({error}); run `fl site selftest` on the device\n")
        return
    try:
        torch.from_numpy(numpy.zeros(1)).numpy()
    except (RuntimeError, TypeError) as error:
        sys.exit(
            f"images: error: the base's PyTorch {torch.__version__} cannot use NumPy {numpy.__version__} ({error}); "
            "set BASE to an image whose PyTorch was built for NumPy 2"
        )


if __name__ == "__main__":
    check_requirements(sys.argv[1])
    check_numpy()
