"""Assign sites to rollout waves, and select sites for the ``--site`` and ``--label`` options."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from edge.fleet.config import WaveConfig
from edge.fleet.site_config import Site
from fl.errors import ConfigError

LAST = WaveConfig(name="others")
"""The final wave, for sites that no other wave selects."""


def waves_of(waves: Sequence[WaveConfig], sites: Sequence[Site]) -> list[tuple[WaveConfig, list[str]]]:
    """The waves with their sites; each site is in one, and a wave without sites is left out.

    Guarantees:
        The assignment is deterministic, so a resumed rollout has the same waves.
    """
    left = list(sites)
    found = []
    for wave in [*waves, LAST]:
        most = math.ceil(wave.share * len(sites) - 1e-9)
        taken = [site for site in left if has_labels(site, wave.select)][:most]
        if taken:
            found.append((wave, [site.id for site in taken]))
            left = [site for site in left if site not in taken]
    return found


def has_labels(site: Site, wanted: Mapping[str, str]) -> bool:
    """Whether a site has all these labels."""
    return site.has_labels(wanted)


def chosen(sites: Sequence[Site], names: Sequence[str], labels: Sequence[str]) -> list[Site]:
    """Select sites by id and ``key=value`` labels. Without either, select all.

    Raises:
        ConfigError: If a label is malformed or no site matches.
    """
    wanted = {}
    for label in labels:
        key, equals, value = label.partition("=")
        if not equals:
            raise ConfigError(f"--label is {label!r}, must be key=value")
        wanted[key] = value
    for key, value in wanted.items():
        if not any(site.has_labels({key: value}) for site in sites):
            raise ConfigError(f"no site matches: none has {key}={value}", hint="fl fleet status lists them")
    found = [site for site in sites if (not names or site.id in names) and site.has_labels(wanted)]
    if not found:
        raise ConfigError("no site matches", hint="fl fleet status lists them")
    return found
