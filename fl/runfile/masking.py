"""Gives a run for deployed sites secure aggregation, unless its file has the key ``secagg``.

Simulations and stored runs never pass through here, so an unwritten key leaves them unmasked.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from fl.config.fields import field_values
from fl.config.unmasked import UNMASKED_HINT
from fl.errors import ConfigError
from fl.runfile import RunConfig, defaults
from fl.runfile.sections import SecAggSection
from fl.runfile.written import written_of


def with_default_masking(config: RunConfig) -> RunConfig:
    """Return the configuration that the same file has with an empty ``[secagg]``, if it does not write the key.

    Raises:
        ConfigError: If a setting needs a site's own results. The hint has the line that allows them.
    """
    is_central = config.privacy is not None and config.privacy.mode == "central"  # which no centre accepts
    if config.secagg is not None or is_central:
        return config
    _check_no_results_by_site(config)
    selected = defaults.selected(field_values(config) | {"secagg": SecAggSection()}, written=())
    section = SecAggSection(count_rows=selected.get("secagg.count_rows"))
    masked = dataclasses.replace(config, secagg=section)
    object.__setattr__(masked, "_written", written_of(config))
    return masked


def _check_no_results_by_site(config: RunConfig) -> None:
    """Refuse the settings that a written ``[secagg]`` accepts, although they ask for what masks are meant to hide."""
    if config.journal.keep_updates and config.kind.has_rounds:
        raise ConfigError(
            "journal.keep_updates needs each site's update, which secure aggregation hides",
            hint=f"leave it out, or {UNMASKED_HINT}",
            code="conflict",
            key="journal.keep_updates",
        )
    if config.kind.has_estimates and _has_estimates_by_site(config.task):
        raise ConfigError(
            "task.by_site shows the centre each site's own estimate, but a deployed run hides results by site",
            hint="leave it out, or write secagg = true on the run file's first line, which masks all other sums; "
            "secagg = false masks none",
            code="conflict",
            key="task.by_site",
        )


def _has_estimates_by_site(task: Mapping[str, Any]) -> bool:
    if ":" in task["name"]:  # the option means something else there
        return False
    parts = task.get("analyses")
    tables = [task, *parts] if isinstance(parts, list | tuple) else [task]
    return any(isinstance(table, Mapping) and table.get("by_site") for table in tables)
