"""Links the owner's policy and datasets, which the Helm chart mounts from ConfigMaps, into the state directory.

The chart renders the same manifests for an installation and an upgrade, so only ``fl site enrol`` can tell a new site
from an enrolled one. It therefore writes the initial policy, once, and the identity Secret keeps the text. That policy
applies until the owner's ConfigMap has one.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from edge.home import Home
from fl.config.toml import parse_toml, read_toml
from fl.errors import ConfigError
from fl.policy import loss
from fl.system.files import write_atomic
from fl.system.files.file_errors import writing

MOUNTED_POLICY = Path("/etc/fedfleet/policy/policy.toml")
"""The policy in the owner's ConfigMap; see ``helm/CONTRACT.md``."""

INITIAL_POLICY = "initial-policy.toml"
"""The name of the initial policy, in the state directory and in the Secret."""


def with_serving(policy: str, path: Path) -> str:
    """Return the text of an initial policy with the ``[serving]`` table of a file.

    Raises:
        ConfigError: If the file is invalid or has other tables.
    """
    tables = read_toml(path)
    if set(tables) != {"serving"}:
        raise ConfigError(f"{path} must have the table [serving] and nothing else")
    return _extend(policy, tables)


def with_analyses(policy: str, kinds: Sequence[str]) -> str:
    """Return the text of an initial policy that also allows these kinds of analysis.

    Raises:
        ConfigError: If a kind is unknown.
    """
    return _extend(policy, {"analyses": {"allow": list(kinds)}})


def _extend(policy: str, tables: Mapping[str, Any]) -> str:
    import tomli_w  # not at the top, because the process that syncs the Secret needs no policy

    from fl.policy.loader import Policy
    from fl.policy.templates import END_LINE

    Policy.from_tables(tables)
    if repeated := tables.keys() & parse_toml(policy, INITIAL_POLICY).keys():
        raise ConfigError(f"the initial policy already has [{min(repeated)}]", hint="use --initial-policy strict")
    return policy.replace(END_LINE, f"{tomli_w.dumps(tables)}\n{END_LINE}")


def has_serving_of(home: Home, policy: str) -> bool:
    """Return whether the site's policy has the same ``[serving]`` table as the text of another policy."""
    try:
        return read_toml(home.policy).get("serving") == parse_toml(policy, INITIAL_POLICY).get("serving")
    except ConfigError:  # a missing or invalid policy, which the site reports once it runs
        return False


def link_policy(home: Home) -> None:
    """Point ``policy.toml`` at the owner's ConfigMap if that has a policy, and otherwise at the initial policy, if any.

    A policy that the site wrote for itself becomes the initial one, so that the identity Secret keeps it.

    Raises:
        StorageError: If the state directory cannot be written.
    """
    initial = home.path.resolve() / INITIAL_POLICY
    if MOUNTED_POLICY.exists():
        link(home.policy, MOUNTED_POLICY)
        loss.remember(home.policy)
        if loss.is_required(home.policy):
            with writing(initial):  # it may allow more than the owner's, so it must not replace a lost ConfigMap
                initial.unlink(missing_ok=True)
        return
    if home.policy.is_file() and not home.policy.is_symlink() and not initial.exists():
        with writing(initial):
            write_atomic(initial, home.policy.read_bytes(), mode=0o600)
    if initial.exists():
        link(home.policy, initial)


def link(path: Path, target: Path) -> None:
    """Make ``path`` a symbolic link, atomically, because the site refuses work while its policy is missing.

    Raises:
        StorageError: If the directory cannot be written.
    """
    if path.is_symlink() and path.readlink() == target:
        return
    part = path.with_name(f".{path.name}.link")
    with writing(path):
        part.unlink(missing_ok=True)
        part.symlink_to(target)
        os.replace(part, path)
