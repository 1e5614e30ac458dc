"""Refuses a new secure run whose sites are fixed and too few. A stored run with such settings still loads."""

from __future__ import annotations

from fl.errors import ConfigError
from fl.runfile import RunConfig
from fl.secagg.parameters import MIN_SITES


def shortfall(sites: int) -> str:
    """Describe why this many sites are too few."""
    return f"secure aggregation needs at least {MIN_SITES} sites, but only {sites} can take part"


def check(config: RunConfig, sites: int, fix: str) -> None:
    """Raise a ``ConfigError`` if the run's rounds are secure, and ``sites`` are too few for that."""
    if config.secagg and config.kind.has_rounds and sites < MIN_SITES:
        hint = f"{fix}; or leave out [secagg], which shows each site's update to the centre"
        raise ConfigError(shortfall(sites), hint=hint, code="too_few_sites", key="secagg")


def check_listed(config: RunConfig) -> None:
    """``check`` the sites of ``round.sites``, in which the centre also stores those with a run's labels and dataset."""
    if config.round.sites:
        check(config, len(set(config.round.sites)), "select more sites with round.sites, the labels or the dataset")
