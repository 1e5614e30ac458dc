"""Refuses a new secure run that has too few sites. A stored run with such settings still loads."""

from __future__ import annotations

from fl.config.unmasked import UNMASKED_HINT, UNMASKED_MODEL_HINT
from fl.errors import ConfigError
from fl.runfile import RunConfig
from fl.secagg.parameters import MIN_SITES


def check(config: RunConfig, sites: int, fix: str) -> None:
    """Raise a ``ConfigError`` if the run has masked sums, and ``sites`` are too few for that."""
    if config.has_masked_sums and sites < MIN_SITES:
        is_about_model = config.measure and config.measure.models
        raise ConfigError(
            f"secure aggregation needs at least {MIN_SITES} sites, but only {sites} can take part",
            hint=f"{fix}; or {UNMASKED_MODEL_HINT if is_about_model else UNMASKED_HINT}",
            code="too_few_sites",
            key="secagg",
        )


def check_listed(config: RunConfig) -> None:
    """``check`` the sites of ``round.sites``, in which the centre also stores those with a run's labels and dataset."""
    if config.round.sites:
        check(config, len(set(config.round.sites)), "select more sites with round.sites, the labels or the dataset")
