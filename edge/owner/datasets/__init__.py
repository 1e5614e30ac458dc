"""The owner's named datasets: ``datasets.toml`` in the state directory, read by the runner for every request.

Without the file, a site offers its ``data_dir`` as the default dataset. With it, a site offers only the datasets that
it lists, even if there are none, so that removing the last dataset does not expose ``data_dir``. A run that names no
dataset gets the one called ``default``. Like the policy, the file must be signed if a key is pinned.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.home import Home
from edge.owner.datasets import data_mounts
from edge.owner.datasets.dataset_paths import path_problem
from edge.site_file import SiteFile
from fl import config
from fl.config import located, names
from fl.config.lines import check_line
from fl.config.names import printable
from fl.config.toml import parse_toml, read_text
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.data.declarations import Declarations
from fl.errors import ConfigError, InputError, RefusedError
from fl.policy import reloading, row_selections, signatures
from fl.policy.loader import Policy
from fl.protocol.study import DEFAULT_DATASET, check_dataset_name
from fl.system.files import state_directory, write_atomic
from fl.system.files.encodings import check_encoding

log = logging.getLogger(__name__)

FILE = "datasets.toml"
SIGNING_CONTEXT = b"fedfleet site datasets v1\0"
UNUSABLE = "this site's datasets file cannot be used: fl site dataset check shows its owner why"
"""The only text that the centre receives about an invalid datasets file."""
CONTAINS = "it contains the dataset {}, which that code could read too; give each a directory of its own"
MAX_DATASETS, MAX_DESCRIPTION_CHARS = 100, 200


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Dataset:
    """A ``[datasets.NAME]`` table of ``datasets.toml``."""

    name: str = ""
    """The name in the table's header; empty for the dataset ``default`` that ``data_dir`` declares."""

    path: Path | None = None
    """Absolute path of the dataset's directory or file, without symbolic links; `$STATE_DIR/data/…` for one in the
    state directory. It is never sent to the centre."""

    description: str = ""
    """One line for researchers, up to 200 characters. The centre can read it."""

    columns: tuple[str, ...] | None = None
    """The columns that a run may use, as run files name them; unset uses `data.columns` of the policy, or allows
    all."""

    id_column: str | None = None
    """The column that identifies a person; unset uses `data.id_column` of the policy."""

    projects: tuple[str, ...] | None = None
    """The projects that may use the dataset; unset allows all."""

    population: str = ""
    """Datasets with the same population share a privacy budget; unset uses the site's common budget. Give two datasets
    different populations only if no person is in both."""

    encoding: str | None = None
    """The encoding of the dataset's text tables, such as `cp1250`, unless they have a byte order mark; unset:
    `task.encoding`, or else UTF-8."""

    task: SiteTask = dataclasses.field(default_factory=SiteTask, hash=False)
    """The dataset's column mapping, with the keys of `[task]` in `site.toml`."""

    allow: Declarations = dataclasses.field(default_factory=Declarations)
    """The codes and categories that runs may use without an approval."""

    def __post_init__(self) -> None:
        check_encoding("encoding", self.encoding)
        if self.encoding:
            object.__setattr__(self, "task", dataclasses.replace(self.task, encoding=self.encoding))
        if not self.name:
            return
        check_dataset_name(self.name)
        if self.path is None or not self.path.is_absolute() or ".." in self.path.parts:
            found = "missing" if self.path is None else repr(str(self.path))
            raise ConfigError(f"path is {found}, must be an absolute path without ..", hint='path = "/data/heart"')
        if not str(self.path).isprintable():
            raise ConfigError(f"path {str(self.path)!r} contains a control character")
        check_line("description", self.description, MAX_DESCRIPTION_CHARS)
        if not all(column.strip() for column in self.columns or ()) or self.id_column == "":
            raise ConfigError("a column name is empty")
        for project in self.projects or ():
            names.PROJECT.check(project, key="projects")
        if self.population:
            check_dataset_name(self.population, "population")
        row_selections.check_settings(self.allow)

    def allows(self, project: str) -> bool:
        """Return whether a project may use the dataset. A centre that names no project passes only without a list."""
        return self.projects is None or project in self.projects

    def access(self, policy: Policy | None = None) -> DataAccess:
        """Return the restrictions for a task. With ``policy``, its ``[data]`` table applies too."""
        own = DataAccess(
            dataset=self.name,
            columns=self.columns,
            id_column=self.id_column,
            budget=self.population,
            is_confined=bool(self.name),
        )
        if policy is None:
            return own
        data = policy.data
        return dataclasses.replace(
            own,
            columns=data.columns if self.columns is None else self.columns,
            id_column=self.id_column or data.id_column,
            is_confined=own.is_confined or data.paths == "declared",
            declarations=self.allow if "declared" in (data.selections, data.expressions) else None,
        )


def parse(text: str, path: Path) -> dict[str, Dataset]:
    """Parse and validate the text of a datasets file; ``$STATE_DIR`` in it stands for the directory of ``path``.

    Raises:
        ConfigError: With the file, the dataset and the key.
    """
    if not text.strip():
        raise ConfigError(f"{path} is empty", hint="restore the file, or delete it to offer data_dir instead")
    tables = parse_toml(text, str(path))
    if unknown := next((key for key in tables if key != "datasets"), None):
        raise ConfigError(f"{path}: unknown key {printable(unknown)}", hint="begin each dataset with [datasets.NAME]")
    declared = tables.get("datasets", {})
    if not isinstance(declared, Mapping) or not all(isinstance(table, Mapping) for table in declared.values()):
        raise ConfigError(f"{path}: each dataset must be a table", hint="begin each dataset with [datasets.NAME]")
    if len(declared) > MAX_DATASETS:
        raise ConfigError(f"{path} has {len(declared)} datasets, and the limit is {MAX_DATASETS}")
    with located(str(path)):
        return {name: from_table(name, table) for name, table in state_directory.expand(declared, path.parent).items()}


def from_table(name: str, table: Mapping[str, Any]) -> Dataset:
    """Validate one ``[datasets.NAME]`` table.

    Raises:
        ConfigError: With the dataset and the key.
    """
    check_dataset_name(name)
    with located(f"dataset {name}"):
        if "name" in table:
            raise ConfigError("unknown key name", hint="the name is in the table's header")
        return config.load(Dataset, {**table, "name": name})


def declared(home: Home) -> Mapping[str, Dataset] | None:
    """Return the datasets in ``datasets.toml``, or ``None`` if the site has no such file. Cached until it changes.

    Raises:
        ConfigError: If the file is invalid.
        RefusedError: If a key is pinned and the signature is missing or invalid.
    """
    return reloading.load_cached(home.datasets, _read)


def _read(path: Path) -> Mapping[str, Dataset] | None:
    pinned = signatures.pinned_key(path)
    if not path.exists() and not (pinned and signatures.signature_path(path).exists()):
        return None
    if pinned:
        signatures.check_signature(path, pinned, SIGNING_CONTEXT)
    try:
        return parse(read_text(path), path)
    except ConfigError as err:
        err.public = UNUSABLE
        raise


def sign(path: Path, key: object) -> Path:
    """Sign a datasets file with the owner's Ed25519 key, and return the path of the signature file.

    Raises:
        ConfigError: If the file is invalid.
    """
    parse(read_text(path), path)
    write_atomic(signatures.signature_path(path), signatures.signature(path.read_bytes(), key, SIGNING_CONTEXT))
    return signatures.signature_path(path)


def load(home: Home) -> Mapping[str, Dataset]:
    """Return the declared datasets by name; empty if there are none. Raises as ``declared``."""
    return declared(home) or {}


def offered(home: Home, site: SiteFile) -> Mapping[str, Dataset]:
    """Return the datasets that runs can name, including the ``data_dir`` of a site without ``datasets.toml``."""
    found = declared(home)
    if found is None:
        return {DEFAULT_DATASET: Dataset(path=site.data_dir and site.data_dir.resolve(), task=site.task)}
    return found


def resolve(home: Home, site: SiteFile, name: str, *, project: str | None = None) -> Dataset:
    """Return the dataset that a run names, after checking its path.

    Args:
        home: The state directory.
        site: The site's configuration.
        name: The run's dataset; empty for the default dataset.
        project: If given, a dataset that this project may not use is refused like one that does not exist.

    Raises:
        RefusedError: With a text that may leave the site. It names no path and no other dataset.
    """
    try:
        dataset = offered(home, site).get(name or DEFAULT_DATASET)
    except InputError as err:
        log.error("%s", err.message)
        raise RefusedError(UNUSABLE) from err
    if dataset is None or (project is not None and not dataset.allows(project)):
        raise RefusedError(not_offered(name))
    if mount_problem := data_mounts.of_dataset(home, site, dataset.path):
        log.error("dataset %s: %s", name or DEFAULT_DATASET, mount_problem)
        raise data_mounts.refusal(is_missing=mount_problem.is_missing)
    # A task pod mounts the data itself, so the runner may not see it.
    if dataset.name and (problem := path_problem(dataset.path, home, must_exist=site.pods is None)):
        log.error("dataset %s: %s", dataset.name, problem)
        raise RefusedError(f"the dataset {dataset.name} cannot be used: fl site dataset check shows its owner why")
    return dataset


def check_for_custom_code(home: Home, site: SiteFile) -> None:
    """Raise ``RefusedError`` if code that looks beyond its dataset could change other data in the site's container."""
    if problem := data_mounts.of_custom_code(site, (dataset.path for dataset in offered(home, site).values())):
        log.error("custom code is refused: %s", problem)
        raise data_mounts.refusal(is_missing=False)


def inside(dataset: Dataset, among: Mapping[str, Dataset]) -> list[str]:
    """Return the names of the datasets that lie within a dataset's directory."""
    return [name for name, other in among.items() if other.path and dataset.path in other.path.parents]


def check_separate(home: Home, site: SiteFile, dataset: Dataset) -> None:
    """Raise ``RefusedError`` if code that may read a dataset could thereby read another one."""
    if names := inside(dataset, offered(home, site)):
        log.error("the dataset %s refuses custom code: %s", dataset.name, CONTAINS.format(names[0]))
        hint = "fl site dataset check shows its owner why"
        raise RefusedError(f"custom code cannot use the dataset {dataset.name}: {hint}")


def not_offered(name: str) -> str:
    """Return the refusal for a dataset that does not exist or that a project may not use; both get the same text."""
    if name:
        return f"this site offers no dataset {printable(name[:63])} to the run's project"
    return "this site offers no default dataset to the run's project; name a dataset in run.dataset"
