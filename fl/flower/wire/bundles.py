"""Builds and unpacks Flower App Bundles (FABs), for the control plane and the runner.

This is separate from ``apps``, because the modules behind ``flwr build`` are slow to import.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import io
import os
import re
import shutil
import zipfile
from collections.abc import Mapping
from pathlib import Path

import click
from flwr.cli.build import build_fab_from_files, write_to_zip
from flwr.cli.config_utils import load_and_validate
from flwr.cli.install import install_from_fab
from flwr.cli.utils import collect_files
from flwr.common.config import get_fab_config

from fl.flower.wire.apps import reasons


def pack(files: Mapping[str, bytes] | Mapping[str, Path]) -> bytes:
    """Build a bundle from a mapping of paths within the app to file contents or source paths.

    Raises:
        ValueError: If Flower finds no app in them.
    """
    bundle, _ = build_fab_from_files(files)
    return bundle


def pack_every_file(files: Mapping[str, bytes]) -> bytes:
    """As ``pack``, but also with the files that Flower's fixed patterns drop, such as ``lib/`` and ``*.txt``.

    Flower 1.41 and 1.42 apply the patterns only when they build a bundle, and install any file that its list names.
    """
    with zipfile.ZipFile(io.BytesIO(pack({"pyproject.toml": files["pyproject.toml"]}))) as minimal:
        members = {"pyproject.toml": minimal.read("pyproject.toml")}
    members |= {path: files[path] for path in sorted(files) if path not in members}
    listed = [f"{path},{hashlib.sha256(content).hexdigest()},{len(content) * 8}" for path, content in members.items()]
    bundle = io.BytesIO()
    with zipfile.ZipFile(bundle, "w") as archive:
        for path, content in members.items():
            write_to_zip(archive, path, content)
        write_to_zip(archive, ".info/CONTENT", "\n".join(listed))
    return bundle.getvalue()


def pack_directory(directory: Path) -> bytes:
    """Build a bundle from an app directory, as ``flwr build`` does, but without the journals of simulations in it.

    Raises:
        ValueError: If Flower finds no app in it, with its reasons.
    """
    try:
        load_and_validate(directory / "pyproject.toml", check_module=False)
        return pack(_without_journals(collect_files(directory.resolve())))
    except ValueError as err:
        raise ValueError(reasons(err)) from err


def _without_journals(files: Mapping[str, Path]) -> dict[str, Path]:
    """Drop the directories that ``fl sim run .`` leaves, which would be sent to the sites and change the digest."""
    candidates = (name.removesuffix("events.jsonl") for name in files if name.endswith("/events.jsonl"))
    journals = tuple(prefix for prefix in candidates if f"{prefix}environment.json" in files)
    return {name: path for name, path in files.items() if not name.startswith(journals)}


def validate(content: bytes) -> None:
    """Check a bundle's ``pyproject.toml`` as SuperLink does, without importing the app.

    Raises:
        ValueError: If Flower rejects it, with its reasons.
        KeyError: If the bundle has none.
    """
    try:
        get_fab_config(content)
    except ValueError as err:
        raise ValueError("; ".join(err.args[0]) if isinstance(err.args[0], list) else str(err)) from err


def unpack(content: bytes, into: Path) -> Path:
    """Unpack a bundle.

    Returns:
        The directory that Flower created for the app.

    Raises:
        ValueError: If the content is not a valid bundle.
        OSError: If a write fails.
    """
    try:
        with contextlib.redirect_stdout(io.StringIO()):
            return install_from_fab(content, install_dir=into, skip_prompt=True)
    except (click.ClickException, zipfile.BadZipFile, KeyError) as err:
        raise ValueError(str(getattr(err, "message", err))) from err
    except shutil.Error as err:
        # shutil.Error contains each file's error as text; use the first errno.
        found = re.search(r"\[Errno (\d+)\]", str(err))
        number = int(found[1]) if found else errno.EIO
        raise OSError(number, os.strerror(number)) from err
