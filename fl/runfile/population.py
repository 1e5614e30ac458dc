"""The sites and their data (``[population]``), for simulations and ``fl up``. Sites are created lazily.

There are four sources of data. The task's dataset can be partitioned with each example at one site, either at random,
IID or non-IID (``[split]``), or by a column (``population.column``). Each site can sample its own examples from it
(``population.examples``), which allows any number of sites and overlap between them. Or each site can have its own
directory or file (``population.data``).
"""

from __future__ import annotations

import dataclasses
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, ClassVar, TypeVar

import numpy as np
import numpy.typing as npt

from fl import seeding
from fl.arrays import I64
from fl.config import as_typed, located, unknown
from fl.config.bounds import NonNegativeInt, Positive, PositiveInt, Range, check_bounds
from fl.data.column_mapping import SiteTask
from fl.data.groups import Groups
from fl.data.holdout import holdout_of
from fl.data.partitioning import SplitConfig
from fl.errors import ConfigError, TaskError
from fl.protocol.site_names import NumberedSiteNames
from fl.queries.evaluation import SelfEvaluating
from fl.system.files.file_errors import reading
from fl.system.text import counted
from fl.tasks.base import Site, Task
from fl.tasks.data import holdout_marks
from fl.tasks.data.loading import loaders
from fl.tasks.data.shared_dataset import SharedDataset
from fl.tasks.interface import site_hooks
from fl.tasks.registry import naming

T = TypeVar("T")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PopulationConfig:
    """The ``[population]`` table: the simulated sites."""

    TABLE: ClassVar[str] = "population"

    sites: Annotated[int, Range(at_least=1, at_most=100_000_000)] = 10
    """Number of sites, named ``site-01`` and so on."""

    examples: PositiveInt | None = None
    """Number of examples that each site samples from the task's dataset. If unset, ``[split]`` partitions it."""

    label_alpha: Positive | None = None
    """With ``examples``: Dirichlet concentration of each site's label distribution, for non-IID data. If unset, labels
    have the same frequencies as in the dataset."""

    fleet: str | None = None
    """A fleet file (YAML) whose ``sites`` are simulated under their ``id``; it replaces ``sites``. Each entry may also
    set ``examples``, ``device`` and ``link``."""

    data: str | None = None
    """A directory with one data directory per site, or else one table per site, named after the site. It replaces the
    task's dataset and, without a fleet, ``sites``. A ``site.toml`` in a site's directory supplies that site's
    ``[task]`` table."""

    column: str | None = None
    """A column of the task's dataset that holds each example's site. Sites are named after its values; it replaces
    ``sites`` and ``[split]``."""

    include: tuple[str, ...] | None = None
    """The names of the sites to simulate; unset: all. Each has the same examples as in the whole population."""

    pooled: bool | None = None
    """Merge the sites' training sets into one site, as ``fl sim baselines`` does. It needs ``round.min_online = 1``."""

    seed: NonNegativeInt | None = None
    """Seed for assigning examples, devices, links and attacks to sites. Defaults to the seed in ``[run]``."""

    def __post_init__(self) -> None:
        check_bounds(self, "population.")
        if self.label_alpha is not None and self.examples is None:
            raise ConfigError(
                "population.label_alpha requires population.examples",
                hint='set population.examples, or [split] kind = "dirichlet" to partition the data',
            )
        if self.data and self.examples:
            raise ConfigError("population.data and population.examples are mutually exclusive")
        if self.column is not None and (other := "data" if self.data else "examples" if self.examples else None):
            raise ConfigError(f"population.column and population.{other} are mutually exclusive")
        if self.column is not None and not self.column.strip():
            raise ConfigError("population.column is empty", hint='column = "site"')
        if self.include == ():
            raise ConfigError("population.include is empty", hint="name at least one site, or leave it out")

    @property
    def is_numbered(self) -> bool:
        """Whether ``sites`` is the number of sites, so that it is known without reading any file."""
        return not (self.fleet or self.data or self.column or self.include)


class Population:
    """The sites of a simulation.

    Memory use is 8 bytes per example for a partition, or the size of the labels if sites sample, so it is the same for
    ten sites as for a million. Only the sites of a fleet file are stored by name.

    Args:
        config: The ``[population]`` table.
        split: How the dataset is partitioned, unless sites sample from it. With ``None`` each site takes an equal part,
            like a deployed site that has no data of its own.
        task: Provides the dataset. A task without ``Task.labels`` gets ``partition_id`` and ``num_partitions``, as in a
            Flower simulation, and partitions its data itself.
        seed: The run's seed.
        evaluation_split: The train/evaluation split of every site; see ``Site.split``.
        source: A dataset in place of the task's own. The caller then writes each site's examples as a shard.

    Raises:
        ConfigError: If a site would get too few examples, or the fleet file or data directory is invalid.
        TaskError: If ``[split]`` or ``population.examples`` is set, but the task's data cannot be partitioned.
    """

    def __init__(
        self,
        config: PopulationConfig,
        split: SplitConfig | None,
        task: Task,
        seed: int,
        evaluation_split: str = "hash",
        *,
        source: Path | None = None,
    ) -> None:
        self.config, self.task, self.evaluation_split = config, task, evaluation_split
        self.seed = seed if config.seed is None else config.seed
        self.entries: Mapping[str, Mapping[str, Any]] = {}
        self.names: Sequence[str] = NumberedSiteNames(config.sites)
        if config.fleet:
            self.entries = read_fleet(Path(config.fleet))
            self.names = sorted(self.entries)
        self._dataset = SharedDataset(task, source, holdout=holdout_of(evaluation_split))
        self._parts: Sequence[I64] | None = None
        self._sampler: _Sampler | None = None
        self._paths: Mapping[str, Path] = {}
        self._site_tasks: Mapping[str, SiteTask] = {}
        split = split or getattr(task, "_held_split", None)
        if config.data and getattr(task, "_held_data", {}).get("training") is not None:
            raise ConfigError("the task holds its data, so population.data cannot apply", hint="leave it out")
        if own_names := naming.site_names(task):
            if split or config.column or config.examples:
                key = "[split]" if split else "population.column" if config.column else "population.examples"
                raise ConfigError(f"{key} divides one dataset, but the task has one per site", hint="leave it out")
            self._name_sites(dict.fromkeys(own_names), "the task has no data for site")
        elif config.data:
            self._paths = self._name_sites(
                site_paths(Path(config.data)), f"population.data: {config.data} has no directory"
            )
            files = {name: path / "site.toml" for name, path in self._paths.items()}
            self._site_tasks = {name: SiteTask.from_file(file) for name, file in files.items() if file.is_file()}
        elif config.column:
            self._parts = self._partition_by_column(config.column, split)
        elif config.examples is not None or any("examples" in entry for entry in self.entries.values()):
            self._sampler = _Sampler(self._labels(), config.label_alpha)
            for name in ("", *self.entries):
                self._sampler.check(self._sample_size(name), name)
        elif split is not None:
            self._parts = self._partition(split)
        else:
            self._check_parts()
        del self._dataset  # it caches the labels
        self._all_names = self.names
        if config.include:
            if (name := next((name for name in config.include if name not in self.names), None)) is not None:
                raise unknown("site in population.include", name, list(self.names[:1000]))
            self.names = sorted(set(config.include))
        is_builtin = type(task).__module__.startswith("fl.tasks.builtin.") or isinstance(task, SelfEvaluating)
        if not (holdout_of(evaluation_split).is_default or source or is_builtin):
            site = self.site(self.names[0])
            with holdout_marks.require_applied(task, site), site_hooks.entered(site):
                loaders.read(task, site, "evaluation")

    def __len__(self) -> int:
        return len(self.names)

    def number(self, name: str) -> int:
        """Return a site's index in ``names``, from 0.

        Raises:
            ValueError: If there is no such site.
        """
        return _index(self.names, name)

    def site(self, name: str) -> Site:
        """Return a site with its examples. The result does not depend on the order of calls.

        Raises:
            ValueError: If there is no such site.
        """
        place, examples = _index(self._all_names, name), None
        if self._sampler is not None:
            examples = self._sampler(seeding.generator(self.seed, "examples", name), self._sample_size(name))
        elif self._parts is not None:
            examples = self._parts[place]
        return Site(
            name,
            self._paths.get(name),
            partition_id=place,
            num_partitions=len(self._all_names),
            examples=examples,
            task=self._site_tasks.get(name) or SiteTask(),
            split=self.evaluation_split,
        )

    def examples_of(self, name: str) -> int:
        """Return a site's number of examples, reading its data only if necessary."""
        if self._sampler is not None:
            return self._sample_size(name)
        if self._parts is not None:
            return len(self._parts[_index(self._all_names, name)])
        from fl.tasks.trainer.selection import trainer_of

        site = self.site(name)
        if isinstance(self.task, SelfEvaluating):  # an analysis has no datasets
            summary = self.task.data_summary(site)
            return summary.training + summary.evaluation
        with site_hooks.entered(site):
            if stated := trainer_of(self.task).stated_count(site):
                return stated
            return sum(len(loaders.read(self.task, site, part)) for part in ("training", "evaluation"))

    def _sample_size(self, name: str) -> int:
        return int(self.entries.get(name, {}).get("examples") or self.config.examples or 1)

    def _partition(self, split: SplitConfig) -> Sequence[I64]:
        """Partition the dataset as a local federation does, so that the same seed gives each site the same examples."""
        labels, number = self._labels(), len(self.names)
        if number * split.minimum > len(labels):
            raise ConfigError(
                f"{counted(len(labels), 'example is', 'examples are')} too "
                f"few for {number} sites with at least {split.minimum} each",
                hint=f"set population.examples = {max(1, len(labels) // 100)}, so that each site samples its own",
            )
        return split.split(labels, number, self.seed, self.names, self._dataset.groups())

    def _partition_by_column(self, column: str, split: SplitConfig | None) -> Sequence[I64]:
        if split is not None:
            raise ConfigError("population.column and [split] are mutually exclusive", hint="leave [split] out")
        parts = self._name_sites(self._dataset.partition_by(column), f"population.column: {column} has no value")
        return [parts[name] for name in self.names]

    def _name_sites(self, found: Mapping[str, T], problem: str) -> Mapping[str, T]:
        """Name the sites after the data; with a fleet file, check that each of its sites has data."""
        if not self.entries:
            self.names = sorted(found)
        elif missing := next((name for name in self.names if name not in found), None):
            raise ConfigError(f"{problem} {missing}", hint="each site of population.fleet needs data under its ID")
        return {name: found[name] for name in self.names}

    def _labels(self) -> npt.NDArray[Any]:
        if not len(labels := self._dataset.labels()):
            raise TaskError(f"the task {type(self.task).__name__} has no dataset to partition")
        return labels

    def _check_parts(self) -> None:
        """Check that there are no more sites than examples, if the task reports their number."""
        try:
            number, groups = len(self._labels()), self._dataset.groups()
        except TaskError:
            return  # the task partitions its data itself
        if groups is not None:
            number = len(Groups(groups))
        if len(self.names) > number:
            what = "examples" if groups is None else "groups"
            raise ConfigError(
                f"{number} {what} are too few for {len(self.names)} sites: {self.names[number]} would have none",
                hint=f"set population.examples = {max(1, number // 100)}, so that each site samples its own",
            )


class _Sampler:
    """Samples a site's examples from the task's dataset.

    Args:
        labels: The dataset's labels, shape ``(N,)``.
        alpha: Dirichlet concentration of each site's label distribution (Hsu et al. 2019); ``None`` samples uniformly.
    """

    def __init__(self, labels: npt.NDArray[Any], alpha: float | None) -> None:
        self._total, self._alpha = len(labels), alpha
        if alpha is not None:
            if labels.dtype.kind == "f":
                raise ConfigError(
                    "population.label_alpha needs class labels, but the targets are floats", hint="remove it"
                )
            _, numbers, sizes = np.unique(labels, return_inverse=True, return_counts=True)
            self._by_label = np.split(np.argsort(numbers, kind="stable"), np.cumsum(sizes)[:-1])
            self._sizes = sizes

    def check(self, number: int, name: str) -> None:
        """Check that the dataset has at least this many examples.

        Raises:
            ConfigError: If it does not. The message names the site if it comes from a fleet file.
        """
        if number > self._total:
            key = f"site {name}: examples" if name else "population.examples"
            raise ConfigError(
                f"{key} is {number}, but the dataset has only {counted(self._total, 'example')}",
                hint=f"examples = {self._total} gives a site all of them",
            )

    def __call__(self, random: np.random.Generator, number: int) -> I64:
        """Sample distinct example indices, in ascending order."""
        if self._alpha is None:
            return np.sort(random.choice(self._total, number, replace=False, shuffle=False))
        shares = np.nan_to_num(random.dirichlet(self._alpha * self._sizes / self._sizes.mean()))
        if shares.sum() == 0:  # a tiny alpha underflows: give all weight to one label
            shares[random.integers(len(shares))] = 1
        counts = np.minimum(random.multinomial(number, shares / shares.sum()), self._sizes)
        while (missing := number - counts.sum()) > 0:  # a label has too few examples: fill up from the others
            capacity = self._sizes - counts
            counts = np.minimum(counts + random.multinomial(missing, capacity / capacity.sum()), self._sizes)
        drawn = [
            examples[random.choice(len(examples), count, replace=False, shuffle=False)]
            for examples, count in zip(self._by_label, counts, strict=True)
        ]
        return np.sort(np.concatenate(drawn))


def read_fleet(path: Path) -> dict[str, dict[str, Any]]:
    """Return a fleet file's site entries by ID. Simulations use their ``examples``, ``device`` and ``link``.

    Raises:
        ConfigError: If the file cannot be read, has no sites, repeats an ID, or has an invalid example count.
    """
    from fl.config.yaml import read_yaml

    sites = read_yaml(path).get("sites")
    if not isinstance(sites, list) or not sites:
        raise ConfigError(f"{path} has no sites", hint="sites:\n  - id: hospital-a")
    entries: dict[str, dict[str, Any]] = {}
    for number, entry in enumerate(sites, start=1):
        name = as_typed(str, entry.get("id"), f"{path}: id") if isinstance(entry, dict) else None
        if not isinstance(name, str) or not name:
            raise ConfigError(f"{path}: site {number} has no id")
        if name in entries:
            raise ConfigError(f"{path}: {name} is listed twice")
        examples = as_typed(int, entry.get("examples", 1), f"{path}: examples of {name}")
        if type(examples) is not int or examples < 1:
            raise ConfigError(f"{path}: {name} has examples {examples!r}, must be a positive integer")
        entries[name] = {**entry, "examples": examples} if "examples" in entry else entry
    return entries


def site_paths(directory: Path) -> dict[str, Path]:
    """Return each site's data directory by name or, if there is none, each site's table.

    Raises:
        ConfigError: If there is neither, or two tables give the same name.
    """
    with located("population.data"), reading(directory):
        folders = [entry for entry in directory.iterdir() if entry.is_dir() and not entry.name.startswith(".")]
    if folders := [folder for folder in folders if folder.name != "__MACOSX"]:
        return {folder.name: folder for folder in sorted(folders)}
    from fl.data.site_naming import site_names
    from fl.data.tables import files

    tables = [path for path in files.list_tables(directory) if not files.is_note(path)]
    stems = {path: Path(path.name.lower().removesuffix(".gz")).stem for path in tables}
    names, paths = site_names(stems.values()), dict[str, Path]()
    for path, stem in stems.items():
        if (other := paths.setdefault(names[stem], path)) != path:
            raise ConfigError(
                f"population.data: {other.name} and {path.name} in {directory} are both the site {names[stem]}",
                hint="keep one table per site",
            )
    if not paths:
        raise ConfigError(
            f"population.data: {directory} has no directories and no tables",
            hint="create one directory or one table per site, named after the site",
        )
    return paths


def _index(names: Sequence[str], name: str) -> int:
    if not isinstance(names, list):
        return names.index(name)
    place = bisect_left(names, name)
    if place == len(names) or names[place] != name:
        raise ValueError(f"{name} is not a site of the population")
    return place
