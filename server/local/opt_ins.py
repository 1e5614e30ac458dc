"""The policies of a local federation's sites: the preset ``open``, and what the options of ``fl up`` add to it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import tomli_w

from fl.config.toml import parse_toml, read_text
from fl.errors import ConfigError
from fl.policy import upgrade
from fl.policy.loader import Policy
from fl.policy.templates import PRESETS
from fl.system.files import write_atomic

LOCAL_POLICY = re.sub(
    "(?m)^confinement = .*$", 'confinement = "off"'.ljust(49) + "# run custom code as yourself", PRESETS["open"]
)
END = "# End of what fl up wrote.\n"
_FIRST_TABLE = re.compile(r"^(# Written by fl up |\[[A-Za-z])|\Z", re.MULTILINE)


def open_site(path: Path) -> None:
    """Give a site the preset ``open``, because its records are the user's own. A policy that the user wrote stays.

    The code is the user's own too, and may read that user's files and download data, as in a simulation.
    """
    if not path.exists() or upgrade.is_placeholder(_without_blocks(read_text(path))):
        write_atomic(path, LOCAL_POLICY, mode=0o600)


def allow_serving(path: Path, keys: Sequence[str], models: Sequence[str]) -> None:
    """Replace the ``[serving]`` table of an earlier start in a site's policy. The owner's other settings stay.

    Raises:
        ConfigError: If there are keys, and the owner has written a ``[serving]`` table too.
    """
    table = {"models": list(models), "keys": list(keys), "share_metrics": True}
    _replace(path, "--serve-key", "serving", table if keys else {})


def allow_analyses(path: Path, kinds: Sequence[str]) -> None:
    """As ``allow_serving``, for the kinds of analysis that the policy does not allow already."""
    _replace(path, "--allow-analysis", "analyses", {})
    is_allowed = not kinds or set(kinds) <= set(Policy.from_file(path).analyses.allow)
    table = {} if is_allowed else {"allow": list(dict.fromkeys(kinds))}
    _replace(path, "--allow-analysis", "analyses", table)


def _replace(path: Path, option: str, name: str, table: Mapping[str, Any]) -> None:
    begin = f"# Written by fl up {option}, and replaced at each start.\n"
    if not table and begin.encode() not in path.read_bytes():
        return
    text = _without_blocks(read_text(path), begin)
    if table:
        Policy.from_file(path)  # the new table would hide that the file is truncated
        if name in parse_toml(text, str(path)):
            raise ConfigError(f"{path} already has a table [{name}]", hint=f"remove it, or omit {option}")
        block = f"{begin}{tomli_w.dumps({name: table})}{END}"
        # Before the first table, because a policy's last line may mark it as complete.
        text = _FIRST_TABLE.sub(lambda found: block + found[0], text.rstrip("\n") + "\n", count=1)
    write_atomic(path, text, mode=0o600)


def _without_blocks(text: str, begin: str = "# Written by fl up ") -> str:
    return re.sub(f"{re.escape(begin)}.*?{re.escape(END)}", "", text, flags=re.DOTALL)
