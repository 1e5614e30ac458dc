"""Opts the sites of a local federation in to serving and analyses: ``fl up --serve-key`` and ``--allow-analysis``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import tomli_w

from fl.config.toml import parse_toml, read_text
from fl.errors import ConfigError
from fl.policy._tolerance import outside
from fl.policy.analyses import AnalysisPolicy
from fl.policy.loader import Policy
from fl.system.files import write_atomic

END = "# End of what fl up wrote.\n"
_FIRST_TABLE = re.compile(r"^(# Written by fl up |\[[A-Za-z])|\Z", re.MULTILINE)
_HEADER = "# This site's policy. Check it with: fl site policy check\n\n[apps]\n"


def allow_serving(path: Path, keys: Sequence[str], models: Sequence[str]) -> None:
    """Replace the ``[serving]`` table of an earlier start in a site's policy. The owner's other settings stay.

    Raises:
        ConfigError: If there are keys, and the owner has written a ``[serving]`` table too.
    """
    table = {"models": list(models), "keys": list(keys), "share_metrics": True}
    _replace(path, "--serve-key", "serving", table if keys else {})


def allow_analyses(path: Path, kinds: Sequence[str]) -> None:
    """As ``allow_serving``, for these kinds of analysis and those that the policy allows by default."""
    table = {}
    if kinds:
        policy = Policy.from_file(path, tolerates=outside("version", "data", "secagg"))
        by_default = AnalysisPolicy().in_force(policy.version, policy.data, policy.secagg).allowed
        table = {"allow": list(dict.fromkeys([*by_default, *kinds]))}
    _replace(path, "--allow-analysis", "analyses", table)


def _replace(path: Path, option: str, name: str, table: Mapping[str, Any]) -> None:
    begin = f"# Written by fl up {option}, and replaced at each start.\n"
    if not table and not (path.exists() and begin.encode() in path.read_bytes()):
        return
    text = read_text(path) if path.exists() else _HEADER
    text = re.sub(f"{re.escape(begin)}.*?{re.escape(END)}", "", text, flags=re.DOTALL)
    if table:
        Policy.from_file(path, tolerates=outside())  # the new table would hide that the file is truncated
        if name in parse_toml(text, str(path)):
            raise ConfigError(f"{path} already has a table [{name}]", hint=f"remove it, or omit {option}")
        block = f"{begin}{tomli_w.dumps({name: table})}{END}"
        # Before the first table, because a policy's last line may mark it as complete.
        text = _FIRST_TABLE.sub(lambda found: block + found[0], text.rstrip("\n") + "\n", count=1)
    write_atomic(path, text, mode=0o600)
