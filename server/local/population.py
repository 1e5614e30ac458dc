"""Gives the sites of ``fl up`` the names and data that a simulation of the same file gives them."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from fl.config import load
from fl.config.names import SITE
from fl.data.partitioning import SplitConfig
from fl.data.site_naming import site_names
from fl.errors import ConfigError, FaultError
from fl.runfile.population import Population, PopulationConfig, site_paths
from fl.system.text import counted
from fl.tasks.base import Site
from fl.tasks.data.shared_dataset import SharedDataset
from fl.tasks.shards import partition
from server.local import shards
from server.local.federation import MAX_SITES

MAX_UNCONFIRMED_SITES = 32
"""Each site is several processes, so a larger ``population.sites`` could exhaust the memory."""

_SOURCES = ("data", "column", "examples", "label_alpha")


def with_sites(
    config: shards.ShardsConfig,
    tables: Mapping[str, Any],
    seed: int,
    given: Mapping[str, Any],
    say: Callable[[str], None],
) -> shards.ShardsConfig:
    """Add the sites that ``[population]``, ``[split]`` or a directory of site directories describe, if there is one.

    Args:
        config: What the command's options alone describe.
        tables: The tables of the run file, if any.
        seed: The run's seed.
        given: The options that the user gave, by name. They take precedence over the file.
        say: Called with each note.

    Raises:
        ConfigError, TaskError: If the data cannot be assigned to the sites, or there are too many.
    """
    may_hold_sites = config.source and config.source.is_dir() and not given.keys() & {"split", "site_column"}
    has_tables = "population" in tables or "split" in tables
    if not (may_hold_sites or has_tables):
        return config
    dataset = shards.shared_dataset(config)
    has_folders = bool(may_hold_sites) and _holds_sites(dataset, ":" in config.task, say)
    if not (has_folders or has_tables):
        return config
    wanted, split = _settings(config, tables, given, has_folders, say)
    if wanted.is_numbered and wanted.sites > MAX_UNCONFIRMED_SITES and "sites" not in given:
        raise ConfigError(
            f"population.sites is {wanted.sites:,}, and fl up starts several processes for each site",
            hint="choose their number with --num-sites, or some of them with population.include",
        )
    source = None if wanted.data else config.source
    population = Population(wanted, split, dataset.task, seed, dataset.holdout.as_split(), source=source)
    if len(population) > MAX_SITES:
        raise ConfigError(
            f"there are {counted(len(population), 'site')}, and fl up starts at most {MAX_SITES}",
            hint="choose some with population.include, or use fl sim run",
        )
    sites, valid = list[Site](), site_names(population.names)
    for site in map(population.site, population.names):
        name, examples = site.id if SITE.pattern.fullmatch(site.id) else valid[site.id], site.examples
        if name != site.id:
            say(f"note: {site.id!r} is not valid as a site's name, so the site is {name}")
        if source and examples is None:
            examples = partition(len(dataset.labels()), site, groups=dataset.groups())
        sites.append(dataclasses.replace(site, id=name, examples=examples))
    return dataclasses.replace(config, source=source, sites=tuple(sites))


def _settings(
    config: shards.ShardsConfig,
    tables: Mapping[str, Any],
    given: Mapping[str, Any],
    has_folders: bool,
    say: Callable[[str], None],
) -> tuple[PopulationConfig, SplitConfig | None]:
    """Combine the file's tables with the options, and report the settings that are not used."""
    for name in ("population", "split"):
        if not isinstance(tables.get(name, {}), Mapping):
            raise ConfigError(f"{name} is {tables[name]!r}, must be a table", hint=f"[{name}]")
    written, shape = tables.get("population", {}), dict(tables.get("split", {}))
    is_replaced = has_folders or given.keys() & {"split", "site_column"}
    dropped = ["pooled", *(_SOURCES if is_replaced else ["data"] if config.source else [])]
    keys = {key: value for key, value in written.items() if key not in dropped}
    keys |= {key.removeprefix("site_"): given[key] for key in ("sites", "seed", "site_column") if key in given}
    if has_folders and config.source:
        keys["data"] = str(config.source.resolve())
    wanted, base = load(PopulationConfig, keys, table="population"), config.search_path or Path()
    data, fleet = (path and str((base / path).resolve()) for path in (wanted.data, wanted.fleet))
    shape |= {key: given[option] for key, option in (("kind", "split"), ("alpha", "alpha")) if option in given}
    split = load(SplitConfig, shape, table="split") if "split" in tables or "split" in given else None
    unused = [f"population.{key}" for key in written if key not in keys]
    if split and (data or wanted.column or wanted.examples):
        split, unused = None, [*unused, "[split]"]
    if "sites" in keys and (data or fleet or wanted.column):
        unused.append("--num-sites" if "sites" in given else "population.sites")
    if "alpha" in given and not (split and split.kind == "dirichlet"):
        unused.append("--alpha")
    if "seed" in given and not (split or wanted.examples or fleet):
        unused.append("--seed")
    if unused:
        say(f"note: these sites do not use {', '.join(unused)}")
    return dataclasses.replace(wanted, data=data, fleet=fleet), split


def _holds_sites(dataset: SharedDataset, is_custom: bool, say: Callable[[str], None]) -> bool:
    """Whether each site has a directory or table. What the task reads as one dataset, like image classes, stays one."""
    assert dataset.source is not None
    try:
        paths = list(site_paths(dataset.source).values())
    except ConfigError:
        return False
    parts = (
        (path / "site.toml").is_file() or _is_readable(dataclasses.replace(dataset, source=path)) for path in paths
    )
    if not paths[0].is_dir():
        has_tables = len(paths) > 1 and not dataset.holdout.entry and not _is_readable(dataset) and any(parts)
        if has_tables:
            say(f"note: each table in {dataset.source} is a site; if one is the test set, name it in holdout.file")
        return has_tables
    if not _is_readable(dataset):
        return is_custom or any(parts)
    if not dataset.holdout.entry and all(parts):
        say(f"note: {dataset.source} is partitioned as one dataset; population.data makes each directory a site")
    return False


def _is_readable(dataset: SharedDataset) -> bool:
    try:
        return len(dataset.labels()) > 0
    except FaultError:  # the layout fits, and the run reports the fault
        return True
    except Exception:  # a custom task may raise anything for a layout that it does not expect
        return False
