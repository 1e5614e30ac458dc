"""Prepare the inputs of an image's dependencies: ``python inputs.py CONTEXT CHECKSUM``, in the Containerfile.

Reduces CONTEXT/pyproject.toml to its requirements, and writes a digest of the files in CONTEXT to CHECKSUM.
"""

import hashlib
import importlib.util
import json
import os
import sys
from pathlib import Path

MIN_PYTHON = (3, 11)
HOST_PIP = Path("/run/host-python/pip")
"""Mounted by build.sh."""


def reduce_project(path: Path) -> None:
    """Keep only the requirements that an image can have."""
    import tomllib

    project = tomllib.loads(path.read_text(encoding="utf-8"))["project"]
    lines = ["[project]", f"dependencies = {json.dumps(project['dependencies'])}", "[project.optional-dependencies]"]
    for extra, requirements in project["optional-dependencies"].items():
        if extra != "dev":
            lines.append(f"{extra} = {json.dumps(requirements)}")
    path.write_text("\n".join(lines), encoding="utf-8")


def main() -> None:
    """Check the base image, and prepare the inputs."""
    has_pip = importlib.util.find_spec("pip") or (HOST_PIP / "__main__.py").exists()
    if sys.version_info < MIN_PYTHON or not has_pip:
        sys.exit("images: error: the base image must have Python 3.11 or later and pip")
    context, checksum = map(Path, sys.argv[1:])
    reduce_project(context / "pyproject.toml")
    digest = hashlib.sha256()
    for name in ("pyproject.toml", "constraints.txt", "requirements.txt", "install.sh", "wheels.py"):
        digest.update(hashlib.sha256((context / name).read_bytes()).digest())
    checksum.write_text(f"{digest.hexdigest()}\n", encoding="utf-8")
    checksum.chmod(0o644)
    os.utime(checksum, (0, 0))


if __name__ == "__main__":
    main()
