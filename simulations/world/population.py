"""The simulated sites and their data. The library defines them, because ``fl up`` starts the same sites."""

from fl.runfile.population import Population, PopulationConfig, T, read_fleet, site_paths

__all__ = ["Population", "PopulationConfig", "T", "read_fleet", "site_paths"]
