"""Tasks that are Python objects: ``Task.from_datasets`` builds one, and ``reference`` names any for a run."""

from fl.tasks.registry._naming import check_deployable, holds_data, reference, site_names

__all__ = ["check_deployable", "holds_data", "reference", "site_names"]
