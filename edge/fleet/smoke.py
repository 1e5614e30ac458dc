"""Prepare the run file for a rollout's smoke test, which trains on the canary sites only."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import tomli_w

from edge.fleet import smoke_data
from fl.errors import ConfigError
from fl.runfile import RunConfig


def text_for(run_file: Path, sites: Sequence[str]) -> str:
    """Return the run file's text, restricted to these sites.

    Site counts above the number of canaries are reduced to that number, so that all canaries must then reply. A run
    on the synthetic dataset is unmasked unless its file says otherwise, so that one canary is enough.

    Args:
        run_file: The fleet file's ``rollout.smoke``.
        sites: The canaries.

    Raises:
        ConfigError: If the file cannot be used, or names sites of which none is a canary.

    Example::

        text = text_for(Path("smoke.toml"), ["berlin", "lyon"])
    """
    config = RunConfig.from_file(run_file)
    chosen = tuple(site for site in sites if not config.round.sites or site in config.round.sites)
    if not chosen:
        raise ConfigError(
            f"round.sites of {run_file} has none of the sites that were upgraded, {', '.join(sites[:3])}",
            hint="remove round.sites: the rollout selects the sites itself",
        )
    rounds = dataclasses.replace(
        config.round,
        sites=chosen,
        min_online=min(config.round.min_online, len(chosen)),
        cohort=_at_most(config.round.cohort, len(chosen)),
        quorum=_at_most(config.round.quorum, len(chosen)),
    )
    tables = _without_none(dataclasses.replace(config, round=rounds).to_dict())
    if config.run.dataset == smoke_data.NAME:
        tables.setdefault("secagg", False)
    return tomli_w.dumps(tables)


def _at_most(requested: int | float, count: int) -> int | float:
    """Cap a count. A fraction is returned unchanged."""
    return min(requested, count) if isinstance(requested, int) else requested


def _without_none(table: dict[str, Any]) -> dict[str, Any]:
    """Remove ``None`` values, because TOML has no null."""
    return {
        key: _without_none(value) if isinstance(value, dict) else value
        for key, value in table.items()
        if value is not None
    }
