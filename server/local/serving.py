"""Opts the sites of a local federation in to serving, for ``fl up --serve-key``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import tomli_w

from fl.config.toml import parse_toml, read_text
from fl.errors import ConfigError
from fl.system.files import write_atomic

BEGIN, END = "# Written by fl up --serve-key, and replaced at each start.\n", "# End of what fl up wrote.\n"
_BLOCK = re.compile(f"{re.escape(BEGIN)}.*?{re.escape(END)}", re.DOTALL)
_FIRST_TABLE = re.compile(r"^\[[A-Za-z]|\Z", re.MULTILINE)
_HEADER = "# This site's policy. Check it with: fl site policy check\n\n[apps]\n"


def write_policy(path: Path, keys: Sequence[str], models: Sequence[str]) -> None:
    """Replace the ``[serving]`` table of an earlier start in a site's policy. The owner's other settings stay.

    Raises:
        ConfigError: If there are keys, and the owner has written a ``[serving]`` table too.
    """
    if not keys and not (path.exists() and BEGIN.encode() in path.read_bytes()):
        return
    text = _BLOCK.sub("", read_text(path) if path.exists() else _HEADER)
    if keys:
        if "serving" in parse_toml(text, str(path)):
            raise ConfigError(f"{path} already has a [serving] table", hint="remove it, or omit --serve-key")
        table = tomli_w.dumps({"serving": {"models": list(models), "keys": list(keys), "share_metrics": True}})
        # Before the first table, because a policy's last line may mark it as complete.
        text = _FIRST_TABLE.sub(lambda found: f"{BEGIN}{table}{END}{found[0]}", text.rstrip("\n") + "\n", count=1)
    write_atomic(path, text, mode=0o600)
