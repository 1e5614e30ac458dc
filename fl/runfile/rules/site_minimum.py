"""Refuses a new run that has too few sites ever to start. A stored run with such settings still loads."""

from __future__ import annotations

from fl.config.unmasked import UNMASKED_HINT, UNMASKED_MODEL_HINT
from fl.errors import ConfigError
from fl.runfile import RunConfig
from fl.secagg.parameters import MIN_SITES
from fl.system.text import counted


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
    """Raise a ``ConfigError`` if ``round.sites`` has too few sites for masked sums, or for ``[round]``.

    The centre also stores the sites with a run's labels and dataset there, and no other site can join later.
    """
    num_listed = len(set(config.round.sites).difference(config.evaluation.external_sites or ()))
    if not num_listed:
        return
    fix = "select more sites with round.sites, the labels or the dataset"
    check(config, num_listed, fix)
    waits_as_a_round = config.kind.has_rounds or bool(config.measure and config.measure.wait_for_sites)
    needed = config.round.min_sites(num_listed)
    if waits_as_a_round and needed > num_listed:
        key = "round.min_online" if config.round.min_online > num_listed else "round.quorum"
        raise ConfigError(
            f"the run could never start: {key} needs {counted(needed, 'site')}, but only {num_listed} can take part",
            hint=f"{fix}; or lower {key}",
            code="too_few_sites",
            key=key,
        )
