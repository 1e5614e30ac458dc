"""``population.pooled``: one site that has the examples of all sites, for the baselines of ``fl sim baselines``.

Each site's examples are read and split exactly as in the federation, and only then concatenated. The pooled site
therefore trains on the federation's training examples and on no others.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

import numpy as np

from fl.runfile.population import Population
from fl.tasks.base import Site, Task
from fl.tasks.data.loading import loaders
from fl.tasks.data.survey import Survey
from fl.tasks.interface.site import use_site

if TYPE_CHECKING:
    from torch.utils.data import Dataset

POOLED = "pooled"
"""The name of the merged site. A pool of one site keeps that site's name."""


class PooledPopulation(Population):
    """A population of one site, whose data ``PooledTask`` reads from the sites in ``members``."""

    def __init__(self, population: Population) -> None:
        self.config, self.task, self.seed = population.config, population.task, population.seed
        self.evaluation_split, self.entries, self._population = population.evaluation_split, {}, population
        self.members = tuple(population.site(name) for name in population.names)
        self.names = [self.members[0].id if len(self.members) == 1 else POOLED]

    def site(self, name: str) -> Site:
        """Return the only site."""
        return self.members[0] if len(self.members) == 1 else Site(POOLED, split=self.evaluation_split)

    def examples_of(self, name: str) -> int:
        """Return the number of examples of all members."""
        return sum(self._population.examples_of(member.id) for member in self.members)


@dataclasses.dataclass(frozen=True)
class PooledTask(Task):
    """Wraps a task so that any site has the data of all ``members``, and delegates everything else."""

    inner: Task
    """The wrapped task."""

    members: tuple[Site, ...]
    """The sites whose data is merged."""

    def __getattribute__(self, name: str) -> Any:
        """Delegate everything except the data to the wrapped task."""
        own = ("inner", "members", "train_data", "evaluation_data", "has_stable_split", "survey", "_concatenate")
        if name in own or name.startswith("__"):
            return object.__getattribute__(self, name)
        return getattr(object.__getattribute__(self, "inner"), name)

    def model(self) -> Any:
        """Never reached, because the attribute is the wrapped task's; it is abstract in the base class."""
        return self.inner.model()

    def train_data(self, site: Site) -> Dataset[Any]:
        """Return the members' training sets, in the order of their names."""
        return self._concatenate("training", site)

    def evaluation_data(self, site: Site) -> Dataset[Any]:
        """Return the members' evaluation sets, in the order of their names."""
        return self._concatenate("evaluation", site)

    def has_stable_split(self, site: Site) -> bool:
        """Whether the split of every member is stable."""
        return all(map(self.inner.has_stable_split, self.members))

    def survey(self, site: Site) -> Survey:
        """Return the members' columns, from which ``[data]`` computes the standardisation."""
        surveys = [self.inner.survey(member) for member in self.members]
        if refused := next((survey for survey in surveys if survey.refused or survey.unreadable), None):
            return refused
        return Survey(
            rows=sum(survey.rows for survey in surveys),
            columns=surveys[0].columns,
            values={name: np.concatenate([survey.values[name] for survey in surveys]) for name in surveys[0].values},
        )

    def _concatenate(self, purpose: str, site: Site) -> Dataset[Any]:

        parts = []
        for member in self.members:
            asked = dataclasses.replace(
                member, split=site.split, round=site.round, num_rounds=site.num_rounds, state=site.state
            )
            with use_site(asked):
                parts.append(loaders.read(self.inner, asked, purpose))
        parts = [part for part in parts if len(part)] or parts[:1]
        pooled: Dataset[Any] = parts[0] if len(parts) == 1 else loaders.concatenate(parts)
        return pooled
