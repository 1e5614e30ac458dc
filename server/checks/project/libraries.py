"""Decides which modules a site has: those of every task image, and those of the declared requirements."""

from __future__ import annotations

import functools
import importlib.metadata
from collections.abc import Iterable, Mapping

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from fl.projects.limits import RESERVED_MODULES

SITE_INSTALLATION = "fedfleet[torch]"
SITE_MODULES = RESERVED_MODULES | {"PIL", "pyarrow", "safetensors", "scipy", "sklearn", "yaml"}
"""The usual modules of ``SITE_INSTALLATION``, which the submitter need not have installed."""


class Libraries:
    """Relates modules to distributions, by the metadata of those that are installed on this machine."""

    def __init__(self, requirements: Iterable[str]) -> None:
        self._declared = [Requirement(text) for text in requirements]

    @functools.cached_property
    def absent(self) -> list[str]:
        """The declared libraries that this machine lacks, and whose modules are therefore unknown."""
        from fl.flower.apps import environment

        applying = filter(environment.applies, self._declared)
        return [found.name for found in applying if environment.installed(found.name) is None]

    def provide(self, module: str) -> bool:
        """Return whether a top-level module is known to be at a site that meets the requirements."""
        if module in SITE_MODULES:
            return True
        names = [module, *self._distributions.get(module, ())]
        return any(canonicalize_name(name) in self._available for name in names)

    def installed_name(self, module: str) -> str:
        """Return the name under which a module is installed here, such as ``scikit-image``; empty if it is not."""
        return next(iter(self._distributions.get(module, ())), "")

    @functools.cached_property
    def _distributions(self) -> Mapping[str, list[str]]:
        found = importlib.metadata.packages_distributions()
        return {module: list(filter(None, names)) for module, names in found.items()}  # a damaged one has no name

    @functools.cached_property
    def _available(self) -> set[str]:
        from fl.flower.apps import environment

        pending = [Requirement(SITE_INSTALLATION), *self._declared]
        seen: set[tuple[str, frozenset[str]]] = set()
        while pending:
            requirement = pending.pop()
            key = (canonicalize_name(requirement.name), frozenset(requirement.extras))
            if key in seen:
                continue
            seen.add(key)
            if distribution := environment.installed(requirement.name):
                pending += distribution.dependencies(["", *requirement.extras])
        return {name for name, _ in seen}
