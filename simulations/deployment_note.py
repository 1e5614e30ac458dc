"""Says when a centre would refuse a file that a simulation runs unmasked, because deployed runs are masked."""

from __future__ import annotations

from fl.aggregation.variables import check_maskable, check_variables
from fl.errors import ConfigError
from fl.journal.checkpoint import BlockAggregator
from fl.runfile.masking import with_default_masking
from fl.runfile.rules import site_minimum
from simulations.scenario import Scenario


def deployment_note(scenario: Scenario, aggregator: BlockAggregator, num_sites: int) -> str | None:
    """Return the refusal that the scenario's run file would get at a centre with these sites, if any."""
    if scenario.config.secagg is not None or scenario.population.pooled:
        return None
    try:
        masked = with_default_masking(scenario.config)
        if masked.secagg:
            check_variables(aggregator, masked)
            check_maskable(aggregator, masked.strategy["name"])
            site_minimum.check_listed(masked)
            if not scenario.population.include:  # a part of the sites, as for a baseline
                site_minimum.check(masked, num_sites, "deploy at more sites")
    except ConfigError as err:
        return f"a centre would refuse this file, because it masks runs by default: {err.message_with_hint}"
    return None
