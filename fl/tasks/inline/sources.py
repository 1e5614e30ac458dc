"""The data of ``Task.from_datasets``: which site has which examples, and which of them are held out."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from torch.utils.data import DataLoader, Dataset

from fl.arrays import I64
from fl.config import load, names
from fl.data.holdout import BY_KEYS, parse_split
from fl.data.partitioning import SplitConfig
from fl.data.site_naming import partition_by_value
from fl.errors import TaskError
from fl.tasks import shards
from fl.tasks.data import batches
from fl.tasks.data.loading import batch_keys, data_modules
from fl.tasks.inline import contents, examples, groups, methods
from fl.tasks.interface.site import Site
from fl.tasks.user_code import seeds


@dataclasses.dataclass(frozen=True)
class _Share:
    """A dataset or a loader, with the group of each example if the task has groups."""

    data: Any
    keys: groups.Keys | None = None
    patient_column: str = ""

    def __len__(self) -> int:
        return len(examples.dataset_of(self.data))

    def subset(self, indices: I64) -> _Share:
        keys = None if self.keys is None else self.keys[indices]
        return dataclasses.replace(self, data=examples.subset(self.data, indices), keys=keys)


def _is_function(data: Any) -> bool:
    """Whether an argument reads a site's data, instead of being data."""
    return callable(data) and (isinstance(data, type) or not hasattr(data, "__getitem__"))


def members(
    train: Any, evaluation: Any, split: Any, target: Any, columns: Any, classes: Any, group: Any
) -> dict[str, Any]:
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
    inputs = columns
    tables = train.values() if isinstance(train, dict) else [train]
    group_column = group if isinstance(group, str) else None
    if not columns:
        frames = filter(examples.is_frame, (it[0] if isinstance(it, tuple) and it else it for it in tables))
        others = (*target, site_column, group_column)
        columns = tuple({name: 0 for frame in frames for name in frame.columns if name not in others})
    elif len(target) == 1 and target[0] in columns:
        raise TaskError(f"the target {target[0]} is also in columns", hint="leave it out of columns")
    if not (group is None or group_column or callable(group)) and (not is_shared or "evaluation" in given):
        hint = "name a column, or pass a function of a site's data that returns each example's group"
        raise TaskError("group lists the examples of one dataset, but the task has several", hint=hint)
    patient_columns = (groups.patient_column(table, (*inputs, *target, site_column)) for table in tables)
    patient_column = max(patient_columns, default="") if group is None else ""
    reader = examples.Reader(target, columns, _names(classes), group, inputs, patient_column)
    held = {part: _read(reader, data, part) for part, data in given.items() if not _is_function(data)}
    keys = {part: _read_keys(group, given[part], held[part], part) for part in held if group is not None}
    config, read = None, [part for part in given if part not in held]
    if isinstance(split, str | Mapping) and site_column is None:
        config = load(SplitConfig, {"kind": split} if isinstance(split, str) else split, table="split")
    elif split is not None:
        values = np.asarray(split if site_column is None else train[site_column], object)
        if values.shape != (len(examples.dataset_of(held["training"])),):
            raise TaskError("split does not name one site for each example", hint='or pass a kind, such as "dirichlet"')
        parts = partition_by_value(values.tolist(), site_column or "split")
        held["training"] = {name: examples.subset(held["training"], part) for name, part in parts.items()}
        keys |= {"training": {name: keys["training"][part] for name, part in parts.items()}} if keys else {}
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
        **({} if group is None else _group_members(group, keys)),
    }


def _read_keys(group: Any, given: Any, held: Any, part: str) -> Any:
    """Return the groups of one dataset, or those of each site's."""
    if isinstance(given, dict):
        return {name: _read_keys(group, given[name], held[name], part) for name in given}
    return groups.read(group, given, len(examples.dataset_of(held)), f"the {part} data")


def _group_members(group: Any, keys: dict[str, Any]) -> dict[str, Any]:
    arrays = [one for found in keys.values() for one in (found.values() if isinstance(found, dict) else [found])]
    digest = hashlib.sha256(b"".join(array.tobytes() for array in arrays)).hexdigest()
    return {
        "_held_groups": keys,
        "_group_digest": digest,  # with the next, for the digest of the task's code
        "_group": staticmethod(group) if callable(group) else group if isinstance(group, str) else None,
        "patients": _patients,
        "example_groups": _example_groups,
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


def _of_site(task: Any, site: Site, part: str) -> _Share:
    """Return a site's share of the argument ``train`` or ``evaluation``."""
    reader = task._reader
    if (data := task._held_data.get(part)) is None:
        site.access.check_columns(map(str, (*reader.columns, *reader.target)), (), site.task)
        if isinstance(reader.group, str):
            site.access.check_group(reader.group, site.task)
            site.access.check_columns((), [reader.group], site.task)
        data = task._read_training(site) if part == "training" else task._read_evaluation(site)
        if data_modules.has_validation(data) and "evaluation" not in task._parts:
            return _Share(data)  # it has both parts
        return _checked(task, data, site, part)
    if site.data_dir is not None and part == "training":
        raise TaskError("the task holds its data, so it reads no data directory", hint="make train a function of site")
    keys: Any = getattr(task, "_held_groups", {}).get(part)
    if not isinstance(data, dict):
        # site.examples refers to the training data, so the evaluation data is divided equally.
        owner = site if part == "training" else Site(site.id, None, site.partition_id, site.num_partitions)
        whole = _Share(data, keys, reader.patient_column)
        return whole.subset(shards.partition(len(whole), owner, groups=keys))
    if site.id in data:
        return _Share(data[site.id], keys and keys[site.id], reader.patient_column)
    if site.id != "local":  # fl sim train uses all data
        raise TaskError(f"the task has no data for site {site.id}", hint=f"its sites are {', '.join(data)}")
    merged = functools.reduce(batches.concatenate, map(examples.dataset_of, data.values()))
    first, *others = data.values()
    all_keys = keys and np.concatenate([keys[name] for name in data])
    return _Share(examples.like(first, merged, *others), all_keys, reader.patient_column)


def _checked(task: Any, data: Any, site: Site, part: str) -> _Share:
    reader = task._reader
    where = f"the {part} data of site {site.id}"
    given = data_modules.resolve(data, part)
    share = _Share(reader.read(given, where))
    if reader.group is None:
        return _Share(share.data, patient_column=groups.patient_column(given, (*reader.inputs, *reader.target)))
    return _Share(share.data, groups.read(reader.group, given, len(share), where))


def _part(task: Any, site: Site, part: shards.Part) -> _Share:
    if "evaluation" in task._parts:
        return _of_site(task, site, part)
    share = _of_site(task, site, "training")
    if data_modules.is_data_module(share.data):
        return _checked(task, share.data, site, part)
    identify = None
    if _may_split_by_content(site) and share.keys is None:
        if share.patient_column:
            groups.refuse_unnamed(share.patient_column)
        if contents.can_identify(dataset := examples.dataset_of(share.data)):
            identify = functools.partial(contents.identify, dataset)
    return share.subset(shards.divide(len(share), site, part, groups=share.keys, keys=identify))


def _may_split_by_content(site: Site) -> bool:
    """A private run releases the size of each set, which must not depend on the records."""
    return not site.secret and parse_split(site.split)[0] not in (BY_KEYS, "position")


def _train_data(task: Any, site: Site) -> Any:
    share = _part(task, site, "training")
    if share.keys is not None and "evaluation" in task._parts:
        groups.check_disjoint(share.keys, _patients(task, site, "evaluation"))
    return share.data


def _evaluation_data(task: Any, site: Site) -> Any:
    return _part(task, site, "evaluation").data


def _patients(task: Any, site: Site, part: shards.Part) -> groups.Keys:
    keys = _part(task, site, part).keys
    assert keys is not None
    return keys


def _example_groups(task: Any, source: Path | None) -> groups.Keys | None:
    keys = task._held_groups.get("training")
    return None if isinstance(keys, dict) else keys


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
    return 2 * np.arange(len(_part(task, site, part))) + (part == "evaluation")
