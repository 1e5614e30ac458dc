"""The Helm values files that name pushed images. Pushing an image changes only that image's entries."""

from __future__ import annotations

import copy
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from fl.config.yaml import dump_yaml, read_yaml
from fl.errors import ConfigError
from fl.system.files import write_atomic

SERVER_FILE = "fl-server-images.yaml"
SITE_FILE = "fl-site-images.yaml"
GPU_FILES = {name: f"fl-{name}-images.yaml" for name in ("site-cuda", "site-cuda12", "site-jetson")}
"""A site with a GPU uses one of these instead of ``SITE_FILE``."""


def read(directory: Path) -> dict[str, dict[str, Any]]:
    """Return the values of the existing files, by name."""
    files = {}
    for name in (SERVER_FILE, SITE_FILE, *GPU_FILES.values()):
        path = directory / name
        if not path.exists():
            continue
        files[name] = read_yaml(path)
        for key in ("tasks", "serving"):
            if not isinstance(files[name].get(key, {}), dict):
                raise ConfigError(f"{key} in {path} must be a mapping", hint="correct or remove the file")
    return files


def update(directory: Path, images: Mapping[str, Mapping[str, str]]) -> list[Path]:
    """Record each image's repository, tag and digest, and return the files that name one of them."""
    files = read(directory)
    written = set()
    for name, image in images.items():
        if name in GPU_FILES and GPU_FILES[name] not in files:
            files[GPU_FILES[name]] = copy.deepcopy(files.get(SITE_FILE, {}))
        targets, key = _location(name, files)
        for target in targets:
            values = files.setdefault(target, {})
            if key:
                values = values.setdefault(key, {})
            previous = values.get("image")
            values["image"] = {**previous, **image} if isinstance(previous, dict) else dict(image)
            written.add(target)
    for target in written:
        write_atomic(directory / target, dump_yaml(files[target]))
    return [directory / target for target in sorted(written)]


def _location(name: str, existing: Collection[str]) -> tuple[list[str], str]:
    """Return the files that name an image, and the key above its ``image``."""
    if name == "server":
        return [SERVER_FILE], ""
    if name in ("site", "serving"):
        targets = [SITE_FILE, *(file for file in GPU_FILES.values() if file in existing)]
        return targets, "serving" if name == "serving" else ""
    return [GPU_FILES.get(name, SITE_FILE)], "tasks"
