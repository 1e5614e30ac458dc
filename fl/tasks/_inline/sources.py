"""The data of ``Task.from_datasets``: which site has which examples, and which of them are held out."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from torch.utils.data import DataLoader, Dataset

from fl.config import load, names
from fl.data.partitioning import SplitConfig
from fl.data.site_naming import partition_by_value
from fl.errors import TaskError
from fl.tasks import shards
from fl.tasks._inline import examples, methods
from fl.tasks._user_code import seeds
from fl.tasks.data import batches
from fl.tasks.data._loading import batch_keys, data_modules
from fl.tasks.interface.site import Site


def _is_function(data: Any) -> bool:
    """Whether an argument reads a site's data, instead of being data."""
    return callable(data) and (isinstance(data, type) or not hasattr(data, "__getitem__"))


def members(train: Any, evaluation: Any, split: Any, target: Any, columns: Any, classes: Any) -> dict[str, Any]:
    """Validate the data, and return the attributes and methods with which a task provides it.

    Raises:
        TaskError, ConfigError: If the data or the split is invalid.
    """
    given = {"training": _by_site(train)} | ({} if evaluation is None else {"evaluation": _by_site(evaluation)})
    given = _with_loaders(given)
    train, target, columns = given["training"], _names(target), _names(columns)
    is_shared = not (_is_function(train) or isinstance(train, dict))
    if split is not None and not is_shared:
        raise TaskError("split divides one dataset, but train has separate data for each site", hint="leave it out")
    site_column = split if isinstance(split, str) and examples.is_frame(train) and split in train.columns else None
    if not columns:
        tables = train.values() if isinstance(train, dict) else [train]
        frames = filter(examples.is_frame, (it[0] if isinstance(it, tuple) and it else it for it in tables))
        columns = tuple({name: 0 for frame in frames for name in frame.columns if name not in (*target, site_column)})
    elif len(target) == 1 and target[0] in columns:
        raise TaskError(f"the target {target[0]} is also in columns", hint="leave it out of columns")
    reader = examples.Reader(target, columns, _names(classes))
    held = {part: _read(reader, data, part) for part, data in given.items() if not _is_function(data)}
    config, read = None, [part for part in given if part not in held]
    if isinstance(split, str | Mapping) and site_column is None:
        config = load(SplitConfig, {"kind": split} if isinstance(split, str) else split, table="split")
    elif split is not None:
        values = np.asarray(split if site_column is None else train[site_column], object)
        if values.shape != (len(examples.dataset_of(held["training"])),):
            raise TaskError("split does not name one site for each example", hint='or pass a kind, such as "dirichlet"')
        parts = partition_by_value(values.tolist(), site_column or "split")
        held["training"] = {name: examples.subset(held["training"], part) for name, part in parts.items()}
    sites = {part: tuple(sorted(data)) for part, data in held.items() if isinstance(data, dict)}
    if "evaluation" in sites and sites["evaluation"] != sites.get("training"):
        raise TaskError(
            f"evaluation has the sites {', '.join(sites['evaluation'])}, "
            f"but train has {', '.join(sites.get('training', ['none']))}",
            hint="give both the same sites, or evaluate on one dataset",
        )
    return {
        "_reader": reader,
        "_settings": repr((reader, config)),  # for the digest of the task's code
        "_parts": tuple(given),
        "_held_data": held,
        "_held_sites": sites.get("training", ()),
        "_held_split": config,
        **{f"_read_{part}": staticmethod(methods.checked(f"the {part} data", given[part], "site")) for part in read},
        **({"labels": _labels} if is_shared and not sites else {}),
        "train_data": _train_data,
        "evaluation_data": _evaluation_data,
        "source_rows": _source_rows,
    }


def _with_loaders(given: dict[str, Any]) -> dict[str, Any]:
    """Replace the data modules among the arguments with their loaders."""
    train = given["training"]
    validates = list(map(data_modules.has_validation, train.values() if isinstance(train, dict) else [train]))
    if any(validates) and "evaluation" not in given:
        if not all(validates):
            problem = "only some sites have a LightningDataModule with a val_dataloader"
            raise TaskError(problem, hint="give each site one, or pass evaluation")
        given = given | {"evaluation": train}
    ready: set[int] = set()  # a second setup could split differently

    def replace(data: Any, part: str) -> Any:
        if not data_modules.is_data_module(data):
            return data
        with seeds.reading(Site("local"), None):  # a resumed run needs the same split
            if id(data) not in ready:
                data_modules.set_up(data)
                ready.add(id(data))
            return data_modules.loader_of(data, part)

    replaced = {}
    for part, data in given.items():
        if isinstance(data, dict):
            replaced[part] = {name: replace(site_data, part) for name, site_data in data.items()}
        else:
            replaced[part] = replace(data, part)
    return replaced


def _names(value: Any) -> tuple[Any, ...]:
    return () if value is None else (value,) if isinstance(value, str | int) else tuple(value)


def _by_site(data: Any) -> Any:
    """Return a mapping or a list of the sites' data as a dictionary, and anything else unchanged."""
    if isinstance(data, list | tuple) and data and all(map(_is_whole, data)):
        is_pair = isinstance(data, tuple) and len(data) == 2 and examples.is_frame(data[0])
        if not is_pair:
            return {f"site-{n:0{len(str(len(data)))}}": it for n, it in enumerate(data, start=1)}
    elif isinstance(data, list) and data and _may_be_arrays(data[0]):
        raise TaskError(
            "a list of pairs of arrays may hold either sites or examples",
            hint='name the sites, as in {"a": (X, y), …}, or put the examples in a Dataset',
        )
    return {names.SITE.check(str(name)): it for name, it in data.items()} if isinstance(data, Mapping) else data


def _is_whole(data: Any) -> bool:
    if data_modules.is_data_module(data):
        return True
    return isinstance(data, Dataset | DataLoader) or examples.is_frame(data) or hasattr(data, "column_names")


def _may_be_arrays(item: Any) -> bool:
    return isinstance(item, Sequence) and all(map(examples.is_array, item)) and len(set(map(len, item))) == 1


def _read(reader: examples.Reader, data: Any, part: str) -> Any:
    def read(one: Any, where: str) -> Any:
        found = reader.read(one, where)
        if (part == "training" or one is data) and not len(examples.dataset_of(found)):
            raise TaskError(f"{where} has no examples")
        return found

    if isinstance(data, dict) and data:
        return {name: read(one, f"the {part} data of site {name}") for name, one in data.items()}
    return read([] if isinstance(data, dict) else data, f"the {part} data")


def _of_site(task: Any, site: Site, part: str) -> Any:
    """Return a site's share of the argument ``train`` or ``evaluation``."""
    if (data := task._held_data.get(part)) is None:
        site.access.check_columns(map(str, (*task._reader.columns, *task._reader.target)), (), site.task)
        data = task._read_training(site) if part == "training" else task._read_evaluation(site)
        if data_modules.has_validation(data) and "evaluation" not in task._parts:
            return data  # it has both parts
        return _checked(task, data, site, part)
    if site.data_dir is not None and part == "training":
        raise TaskError("the task holds its data, so it reads no data directory", hint="make train a function of site")
    if not isinstance(data, dict):
        # site.examples refers to the training data, so the evaluation data is divided equally.
        owner = site if part == "training" else Site(site.id, None, site.partition_id, site.num_partitions)
        return examples.subset(data, shards.partition(len(examples.dataset_of(data)), owner))
    if site.id in data:
        return data[site.id]
    if site.id != "local":  # fl sim train uses all data
        raise TaskError(f"the task has no data for site {site.id}", hint=f"its sites are {', '.join(data)}")
    merged = functools.reduce(batches.concatenate, map(examples.dataset_of, data.values()))
    first, *others = data.values()
    return examples.like(first, merged, *others)


def _checked(task: Any, data: Any, site: Site, part: str) -> Any:
    return task._reader.read(data_modules.resolve(data, part), f"the {part} data of site {site.id}")


def _part(task: Any, site: Site, part: shards.Part) -> Any:
    if "evaluation" in task._parts:
        return _of_site(task, site, part)
    data = _of_site(task, site, "training")
    if data_modules.is_data_module(data):
        return _checked(task, data, site, part)
    return examples.subset(data, shards.divide(len(examples.dataset_of(data)), site, part))


def _train_data(task: Any, site: Site) -> Any:
    return _part(task, site, "training")


def _evaluation_data(task: Any, site: Site) -> Any:
    return _part(task, site, "evaluation")


def _labels(task: Any, source: Path | None) -> npt.NDArray[Any]:
    dataset = examples.dataset_of(task._held_data["training"])
    return examples.labels(batch_keys.selected(task, dataset))


def _source_rows(task: Any, site: Site, part: shards.Part) -> npt.NDArray[Any]:
    if not task._is_independent:  # only the author knows whether windows overlap, or rows were oversampled
        raise TaskError(
            "the task does not declare whom each example belongs to, which the site requires for differential privacy",
            hint="pass independent=True to from_datasets if no two examples come from the same record",
            public=True,
        )
    return 2 * np.arange(len(examples.dataset_of(_part(task, site, part)))) + (part == "evaluation")
