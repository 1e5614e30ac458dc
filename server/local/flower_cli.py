"""Connects Flower's CLI to ``fl up``, through a ``FLWR_HOME`` of its own, so that the user's stays as it is."""

from __future__ import annotations

import base64
import contextlib
import json
import re
from collections.abc import Callable
from pathlib import Path

import tomli_w

from fl.system.files import write_atomic
from fl.system.files.file_errors import writing

DIRECTORY, CONFIG, CREDENTIALS = "flwr", "config.toml", "credentials.yaml"


def log_in(directory: Path, centre: Path) -> None:
    """Write a default connection to a running centre, and what ``flwr login`` would store for its local operator."""
    control = json.loads((centre / "control.json").read_bytes())
    address = control["url"].removeprefix("https://")
    connection = {"address": address, "root-certificates": control["ca"]}
    login = {"authn-type": "oidc", "oidc-access-token": control["token"], "oidc-refresh-token": "none"}
    stored = {f"flower.account-auth.{address}.{key}": base64.b64encode(login[key].encode()).decode() for key in login}
    with writing(directory):
        directory.mkdir(mode=0o700, exist_ok=True)
    write_atomic(directory / CONFIG, tomli_w.dumps({"superlink": {"default": "fedfleet", "fedfleet": connection}}))
    write_atomic(directory / CREDENTIALS, json.dumps(stored), mode=0o600)


def exclude_from_app(home: Path, say: Callable[[str], None]) -> None:
    """Keep the state directory out of the bundle of an app that contains it. Flower reads only the top .gitignore."""
    for app in home.parents:
        with contextlib.suppress(OSError):  # the centre refuses a bundle that has the directory
            if re.search(rb"^\[tool\.flwr\.app", (app / "pyproject.toml").read_bytes(), re.MULTILINE):
                pattern = re.sub(r"[][*?\\]", r"\\\g<0>", str(home.relative_to(app)))
                with (app / ".gitignore").open("a+", encoding="utf-8", errors="surrogateescape") as file:
                    file.seek(0)
                    if pattern not in (line.strip("/ \n") for line in file.readlines()):
                        file.write(f"\n/{pattern}/\n")
                        say(f"added /{pattern}/ to {file.name}, to keep it out of the app's bundle")
