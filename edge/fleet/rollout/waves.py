"""Assign sites to rollout waves, and select sites for the ``--site`` and ``--label`` options."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from edge.fleet.config import WaveConfig
from edge.fleet.config.site_config import Site
from fl.errors import ConfigError

FINAL_WAVE = WaveConfig(name="others")
"""The final wave, for sites that no other wave selects."""


def waves_of(waves: Sequence[WaveConfig], sites: Sequence[Site]) -> list[tuple[WaveConfig, list[str]]]:
    """The waves with their sites; each site is in one, and a wave without sites is left out.

    Guarantees:
        The assignment is deterministic, so a resumed rollout has the same waves.
    """
    left = list(sites)
    found = []
    for wave in [*waves, FINAL_WAVE]:
        max_sites = math.ceil(wave.share * len(sites) - 1e-9)
        selected = [site for site in left if has_labels(site, wave.select)][:max_sites]
        if selected:
            found.append((wave, [site.id for site in selected]))
            left = [site for site in left if site not in selected]
    return found


def has_labels(site: Site, wanted: Mapping[str, str]) -> bool:
    """Whether a site has all these labels."""
    return site.has_labels(wanted)


def select_sites(sites: Sequence[Site], names: Sequence[str], labels: Sequence[str]) -> list[Site]:
    """Select sites by id and ``key=value`` labels. Without either, select all.

    Raises:
        ConfigError: If a label is malformed or no site matches.
    """
    selector = {}
    for label in labels:
        key, equals, value = label.partition("=")
        if not equals:
            raise ConfigError(f"--label is {label!r}, must be key=value")
        selector[key] = value
    for key, value in selector.items():
        if not any(site.has_labels({key: value}) for site in sites):
            raise ConfigError(f"no site matches: none has {key}={value}", hint="fl fleet status lists them")
    found = [site for site in sites if (not names or site.id in names) and site.has_labels(selector)]
    if not found:
        raise ConfigError("no site matches", hint="fl fleet status lists them")
    return found
