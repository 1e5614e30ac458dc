"""Read models for the API, dashboard, metrics and commands: frozen dataclasses, with one query module per subject.

Start at ``run``, ``site`` or ``model``; ``health`` summarises them.
Queries only read the store. Status texts and suggested commands are generated here, so that all interfaces agree.

``visible`` holds the projects that the user may see, or ``None`` for all. Runs of other projects appear not to exist.
"""

import importlib
from typing import TYPE_CHECKING

__all__ = [
    "datasets",
    "fleet",
    "health",
    "history",
    "model_card",
    "models",
    "page",
    "pipelines",
    "projects",
    "queue",
    "releases",
    "retention",
    "rounds",
    "run_comparison",
    "run_list",
    "run_results",
    "run_tags",
    "runs",
    "usage",
]
_SUBPACKAGES = {
    "site": ("datasets", "fleet", "history"),
    "model": ("model_card", "models", "releases"),
    "run": ("queue", "rounds", "run_comparison", "run_list", "run_results", "run_tags", "runs"),
}

if TYPE_CHECKING:
    from server.views import health, page, pipelines, projects, retention, usage
    from server.views.model import model_card, models, releases
    from server.views.run import queue, rounds, run_comparison, run_list, run_results, run_tags, runs
    from server.views.site import datasets, fleet, history
else:

    def __getattr__(name: str) -> object:
        """Import a submodule on first use, because importing the store's tables takes half a second."""
        if name not in __all__:
            raise AttributeError(name)
        subpackage = [key for key, modules in _SUBPACKAGES.items() if name in modules]
        return importlib.import_module(".".join([__name__, *subpackage, name]))
