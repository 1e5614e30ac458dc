"""Adds, renames and removes datasets in ``datasets.toml``, keeping the owner's comments.

A privacy budget belongs to a population, not to a dataset. ``removed-datasets.toml`` records the population of each
removed dataset, so that adding the same data again cannot start a new budget by accident.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import tomli_w
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from edge.home import Home
from edge.owner import datasets, owner_files
from edge.owner.datasets import Dataset, data_mounts, removals
from edge.owner.datasets.dataset_paths import overlap, path_problem, real_path
from edge.owner.datasets.hints import how_to_reach
from edge.site_file import SiteFile
from fl.config import load, read_toml, unknown
from fl.config.names import printable
from fl.config.toml import read_text
from fl.data.column_mapping import SiteTask
from fl.data.declarations import Declarations
from fl.errors import ConfigError
from fl.privacy.ledger import ledger_paths
from fl.protocol.study import DEFAULT_DATASET, check_dataset_name
from fl.system.files import Lock, state_directory, write_atomic

HEADER = """\
# The datasets that this site offers. Changes apply without a restart.
# Check them with: fl site dataset check         All keys: docs/reference/site.md
"""
_ANY_HEADER = re.compile(r"""\s*\[\s*["']?datasets["']?\s*\.\s*["']?(?P<name>[\w-]+)["']?(?P<allow>\.allow\b)?""")


def add(
    home: Home,
    name: str,
    path: Path,
    table: Mapping[str, Any],
    *,
    key: Ed25519PrivateKey | None = None,
    has_other_people: bool = False,
) -> tuple[Dataset, list[str]]:
    """Declare a dataset, and return it with warnings for the owner.

    Args:
        home: The state directory of an enrolled site.
        name: The dataset's name.
        path: Its directory or file.
        table: Its other keys. Without ``population``, it keeps that of an earlier dataset with this name or path.
        key: Signs the file.
        has_other_people: Whether the owner confirms that earlier datasets with this name or path had other people.

    Raises:
        ConfigError: If a key or the path is invalid, the name is taken, or the data already has another population.
        StorageError: If the file cannot be written; it is then unchanged.
    """
    check_dataset_name(name)
    with _editing(home, key) as site:
        before = datasets.declared(home)
        if name in (before or {}):
            raise ConfigError(f"the dataset {name} already exists", hint=f"edit {home.datasets}, or remove it first")
        path = real_path(path.expanduser())
        if problem := path_problem(path, home, must_exist=site.pods is None):
            hint = "give a directory or file that holds only the data to offer"
            raise ConfigError(problem, hint=hint if os.path.exists(path) else how_to_reach(hint))
        if os.path.exists(path) and not os.access(path, os.R_OK):
            hint = how_to_reach("let the site's user or one of its groups read it")
            raise ConfigError(f"user {os.getuid()} may not read {printable(str(path))}", hint=hint)
        if mount_problem := data_mounts.of_dataset(home, site, path):
            raise ConfigError(mount_problem.cause, hint=mount_problem.fix)
        table = dict(table)
        if not has_other_people and (population := _population(home, site, name, path, table.get("population"))):
            table["population"] = population
        table["path"] = str(path)  # after the restrictions, so that a file which is cut off among them is invalid
        dataset = datasets.from_table(name, table)
        table["path"] = state_directory.contract(str(path), home.path)
        text = HEADER if before is None else read_text(home.datasets).rstrip("\n") + "\n"
        _write(home, f"{text}\n{tomli_w.dumps({'datasets': {name: table}})}", {**(before or {}), name: dataset}, key)
    notes = []
    if before is None and site.data_dir is not None and name != DEFAULT_DATASET:
        notes.append(
            "runs that name no dataset are now refused; to keep offering data_dir: "
            f"fl site dataset add {DEFAULT_DATASET} {shlex.quote(str(site.data_dir))}"
        )
    if site.task != SiteTask() and "task" not in table:
        notes.append(f"[task] in site.toml does not apply to this dataset; to copy it, use --mapping {home.site_file}")
    return dataset, notes


def remove(home: Home, name: str, *, key: Ed25519PrivateKey | None = None) -> list[str]:
    """Stop offering a dataset, and return the names of the others.

    Raises:
        ConfigError: If there is no such dataset, or it is not written as a ``[datasets.NAME]`` table.
        StorageError: If a file cannot be written; the dataset is then still offered.
    """
    with _editing(home, key):
        remaining = dict(datasets.load(home))
        if name not in remaining:
            raise unknown("dataset", name, remaining)
        dataset = remaining.pop(name)
        entry = {"name": name, "path": str(dataset.path), "population": dataset.population}
        earlier = [it for it in read_removed(home) if it != entry]
        removed = state_directory.contract([*earlier, entry], home.path)
        write_atomic(home.removed_datasets, tomli_w.dumps({"removed": removed}), mode=0o600)
        text = _without(read_text(home.datasets), name)
        text = text if text.strip() else HEADER
        if key or home.approvals.exists():
            text = removals.new_line(name, state_directory.contract(entry["path"], home.path)) + text
        _write(home, text, remaining, key)
    return list(remaining)


def rename(home: Home, name: str, new_name: str, key: Ed25519PrivateKey | None) -> None:
    """Change the name in a dataset's headers."""
    check_dataset_name(new_name)
    with _editing(home, key):
        expected = dict(datasets.load(home))
        if name not in expected:
            raise unknown("dataset", name, expected)
        if new_name in expected:
            raise ConfigError(f"the dataset {new_name} already exists", hint="choose another name")
        expected[new_name] = dataclasses.replace(expected.pop(name), name=new_name)
        lines = read_text(home.datasets).splitlines(keepends=True)
        for index, line in enumerate(lines):
            if (header := _ANY_HEADER.match(line)) and header["name"] == name:
                lines[index] = line[: header.start("name")] + new_name + line[header.end("name") :]
        _write(home, "".join(lines), expected, key)


def set_allowed(home: Home, dataset: Dataset, allow: Mapping[str, Any], key: Ed25519PrivateKey | None) -> Dataset:
    """Replace a dataset's ``allow`` table, unless the dataset has changed since it was read."""
    with _editing(home, key):
        before, name = datasets.load(home), dataset.name
        if before.get(name) != dataset:
            raise ConfigError(f"the dataset {name} has just changed", hint=f"fl site dataset propose {name}")
        dataset = dataclasses.replace(dataset, allow=load(Declarations, allow, table="allow"))
        text = _without(read_text(home.datasets), name, only_allow=True)
        _write(home, f"{text}\n{tomli_w.dumps({'datasets': {name: {'allow': allow}}})}", {**before, name: dataset}, key)
    return dataset


@contextlib.contextmanager
def _editing(home: Home, key: Ed25519PrivateKey | None) -> Iterator[SiteFile]:
    site = home.site()
    owner_files.check_writable(home.datasets, key, otherwise="edit the original, and sign it with fl site policy sign")
    with Lock(home.path / "datasets.lock", hint="another fl site dataset command is running"):
        yield site


def _write(home: Home, text: str, expected: Mapping[str, Dataset], key: Ed25519PrivateKey | None) -> None:
    """Replace the file, after verifying that the edited text declares exactly the expected datasets."""
    if len(expected) > datasets.MAX_DATASETS:
        raise ConfigError(f"a site can declare at most {datasets.MAX_DATASETS} datasets", hint="remove one first")
    try:
        is_exact = datasets.parse(text, home.datasets) == expected
    except ConfigError:
        is_exact = False
    if not is_exact:
        raise ConfigError(
            f"cannot edit {home.datasets}, because its datasets are not all [datasets.NAME] tables",
            hint="edit it by hand",
        )
    owner_files.replace(home.datasets, text, key, datasets.SIGNING_CONTEXT)


def _without(text: str, name: str, *, only_allow: bool = False) -> str:
    """Return the text without a dataset's tables. Comments after its last key stay, because they precede the next."""
    kept: list[str] = []
    trailing: list[str] = []
    is_removing = False
    for line in text.splitlines(keepends=True):
        if header := _ANY_HEADER.match(line):
            is_removing = header["name"] == name and bool(header["allow"] or not only_allow)
            kept, trailing = kept + ([] if is_removing else trailing), []
        if not is_removing:
            kept.append(line)
        elif not line.strip() or line.lstrip().startswith("#"):
            trailing.append(line)
        else:
            trailing = []
    return re.sub(r"\n{3,}(?=[\[#]|\Z)", "\n\n", "".join(kept + trailing)).rstrip("\n") + "\n"


def read_removed(home: Home) -> list[dict[str, str]]:
    entries = read_toml(home.removed_datasets).get("removed") if home.removed_datasets.exists() else []
    keys = ("name", "path", "population")
    if not isinstance(entries, list) or not all(
        isinstance(entry, dict) and all(isinstance(entry.get(key), str) for key in keys) for entry in entries
    ):
        raise ConfigError(f"{home.removed_datasets} is damaged", hint="restore it, or delete it")
    return state_directory.expand(entries, home.path)


def _population(home: Home, site: SiteFile, name: str, path: Path, requested: str | None) -> str:
    """Return the population of a new dataset: that of the current or removed datasets with its name or its files.

    Raises:
        ConfigError: If they have another population than the requested one, or several.
    """
    known = [(f"the dataset {it.name}", it.name, it.path, it.population) for it in datasets.load(home).values()]
    for entry in read_removed(home):
        known.append((f"the removed dataset {entry['name']}", entry["name"], Path(entry["path"]), entry["population"]))
    if site.data_dir is not None and "" in ledger_paths(home.secagg):
        known.append(("data_dir", "", real_path(site.data_dir), ""))
    for label, other_name, other_path, population in known:
        if other_name == name or (other_path is not None and overlap(path, other_path)):
            requested = population if requested is None else requested
            if population != requested:
                budget = f"the population {population}" if population else "the site's common privacy budget"
                raise ConfigError(
                    f"{label} has the same name or files, and is charged to {budget}",
                    hint="use the same population, or add --other-people if no person is in both",
                )
    return requested or ""
