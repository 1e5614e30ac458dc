"""Reads a site's datasets as a task would and compares them with the policy, for ``fl site dataset check``.

The findings can contain paths, counts and column names. They are for the owner and never leave the site.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from edge.home import Home
from edge.owner.datasets import CONTAINS, Dataset, data_mounts, inside
from edge.owner.datasets.dataset_paths import overlap, path_problem
from edge.owner.datasets.hints import how_to_declare
from edge.reports import policy_report
from fl.config import to_dict, unknown
from fl.config.names import printable
from fl.errors import ConfigError, FLError, TaskError
from fl.policy.loader import Policy
from fl.policy.reloading import peek
from fl.tasks.shards import EVALUATION_SHARE

if TYPE_CHECKING:
    from fl.data.tables import Table

Status = Literal["ok", "warning", "failed", "skipped"]
_Result = tuple[str, Status, str]


@dataclasses.dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check of one dataset."""

    dataset: str
    check: str
    status: Status
    detail: str


def describe(name: str, dataset: Dataset, policy: Policy | None = None) -> dict[str, Any]:
    """Return a dataset's settings for JSON output; with ``policy``, including the defaults in its ``[data]`` table."""
    access = dataset.access(policy)
    return {
        "name": name,
        "declared": bool(dataset.name),  # in datasets.toml, and not by data_dir
        "path": str(dataset.path),
        "description": dataset.description,
        "columns": access.columns,
        "id_column": access.id_column,
        "projects": dataset.projects,
        "population": dataset.population,
        "task": to_dict(dataset.task),
    } | ({"allow": allowed} if (allowed := _allowed(dataset)) else {})


def _allowed(dataset: Dataset) -> dict[str, Any]:
    return {key: value for key, value in to_dict(dataset.allow).items() if value}


def check(home: Home, name: str | None = None) -> list[Finding]:
    """Check one dataset, or all. Datasets of other populations are read too, to find people who are in both.

    Raises:
        ConfigError: If the site offers no such dataset, or one of its files is invalid.
        RefusedError: If a signature is missing or invalid.
    """
    has_pods, policy = home.site().pods is not None, peek(home.policy)
    offered = policy_report.offered_data(home)
    if not offered:
        raise ConfigError("this site offers no dataset", hint=how_to_declare())
    if name is not None and name not in offered:
        raise unknown("dataset", name, offered)
    findings: list[Finding] = []
    people: dict[str, frozenset[int]] = {}
    for other, dataset in offered.items():
        if name is None or other == name or dataset.population != offered[name].population:
            results = _check_one(other, dataset, home, policy, people, has_pods=has_pods)
            findings += [Finding(other, what, status, printable(detail)) for what, status, detail in results]
    findings += _shared_people(offered, people)
    for outer, dataset in offered.items():
        if names := inside(dataset, offered):
            findings.append(Finding(outer, "path", "warning", f"refuses custom code: {CONTAINS.format(names[0])}"))
    return sorted((it for it in findings if name in (None, it.dataset)), key=lambda it: list(offered).index(it.dataset))


def _check_one(
    name: str, dataset: Dataset, home: Home, policy: Policy, people: dict[str, frozenset[int]], *, has_pods: bool
) -> Iterator[_Result]:
    """Check a dataset, and add the hashes of its person IDs to ``people``."""
    from fl.data import data_warnings

    path = dataset.path
    assert path is not None
    if has_pods and not path.exists():
        yield (
            "path",
            "skipped",
            f"{path} is mounted only in task pods; run fl site conformance, or fl data check at the centre",
        )
        return
    if home.site_file.exists() and (mount_problem := data_mounts.of_dataset(home, home.site(), path)):
        yield "mount", "failed", str(mount_problem)
        return
    if dataset.name and (problem := path_problem(path, home)):
        yield "path", "failed", problem
        return
    if not path.exists():
        yield "path", "failed", f"no such file or directory: {path}"
        return
    yield "path", "ok", str(path)
    if dataset.allow.unmasked and not policy.secagg.required:
        yield "unmasked", "ok", "the centre may read this site's own results without an approval (allow.unmasked)"
    if policy.data.selections == "declared":
        selections = {key: value for key, value in _allowed(dataset).items() if key != "unmasked"}
        listed = "; ".join(f"{key}: {', '.join(value)}" for key, value in selections.items())
        advice = f"every selection needs an approval; see fl site dataset propose {name}"
        yield "allow", "ok" if listed else "warning", listed or advice
    with data_warnings.collect() as warnings:
        try:
            yield from _check_content(name, dataset, path, policy, people)
        except FLError as err:
            yield "data", "failed", err.message_with_hint
    yield from (("data", "warning", warning.message) for warning in warnings)


def _check_content(
    name: str, dataset: Dataset, path: Path, policy: Policy, people: dict[str, frozenset[int]]
) -> Iterator[_Result]:
    from fl.data import identities, tables
    from fl.data.images import label_table

    access = dataset.access(policy)
    id_column = access.id_column or policy.privacy.group
    declared = list(dict.fromkeys([*(access.columns or ()), *([id_column] if id_column else []), *dataset.task.rename]))
    try:
        file = tables.find(path, "the dataset")
    except TaskError:
        if not count_images(path) and (parts := training_and_test(path, policy)):
            yield "layout", "warning", f"{parts[0].name} and {parts[1].name}: a run must name the test set in [holdout]"
            found: set[int] = set()
            for part in parts:
                yield from _check_content(name, dataset, part, policy, people)
                found |= people.get(name, frozenset())
            people[name] = frozenset(found)
            return
        if images := count_images(path):
            yield _minimum("images", images, policy.data.min_rows, "data.min_rows")
            return
        if access.columns or not any(path.iterdir()) or label_table.candidates(path):
            raise
        yield "data", "skipped", "no table and no images; check a custom format with fl data inspect"
        return
    if not (columns := declared or list(dataset.task.header or header(file, dataset.task.encoding))):
        yield "data", "skipped", f"declare the columns of {file.name} to check it, or use fl data inspect"
        return
    table = tables.Reader(columns=columns, verbatim=[id_column] if id_column else []).open(file, dataset.task)
    yield "columns", "ok", f"{len(columns)} in {file.name} ({table.format_description})"
    yield _minimum("rows", table.num_rows, policy.data.min_rows, "data.min_rows")
    if id_column:
        ids = _ids(table, id_column)
        people[name] = frozenset(identities.of_keys(ids).hashes_N.tolist())
        yield _minimum("people", len(ids), policy.data.min_people, "data.min_people")
    elif policy.data.min_people and policy.data.groups == "declared":
        yield "people", "failed", f"data.min_people = {policy.data.min_people} needs the dataset's id_column"


def training_and_test(path: Path, policy: Policy) -> list[Path]:
    """Return a directory's two tables or folders, if one is called ``test`` or is in ``data.holdouts``."""
    from fl.data.tables import files

    parts = files.preferred(files.list_tables(path)) or list(filter(files.list_tables, files.list_folders(path)))
    listed = policy.data.holdouts if isinstance(policy.data.holdouts, tuple) else ()
    names = {"test", *(holdout.entry.partition(".")[0].lower() for holdout in listed if holdout.entry)}
    return parts if len(parts) == 2 and any(part.name.partition(".")[0].lower() in names for part in parts) else []


def _minimum(what: str, count: int, minimum: int, key: str) -> _Result:
    if count < minimum:
        return what, "failed", f"{count:,}, but the policy has {key} = {minimum}"
    if minimum <= 1:
        return what, "ok", f"{count:,}"
    if count * EVALUATION_SHARE < minimum:
        return what, "warning", f"{count:,}; the evaluation split may have fewer than {key} = {minimum}"
    return what, "ok", f"{count:,}; {key} = {minimum}"


def _ids(table: Table, column: str) -> list[str]:
    """Return one ID per person, as tasks tell people apart."""
    import numpy as np

    first_rows = np.unique(table.keys(column), return_index=True)[1]
    return [str(value) for value in table.texts(column).take(first_rows).to_pylist()]


def header(file: Path, encoding: str | None) -> list[str]:
    """Return the names in the first row of a text or Parquet file. Any other header needs a name to look for."""
    from fl.data.tables import csv_format, files
    from fl.system.installation.extras import require

    require("pyarrow")
    try:
        if file.name.lower().endswith(files.TEXTS):
            decoding = csv_format.scan(file, encoding)
            forms = (csv_format.detect_format(file, (), sign, decoding) for sign in csv_format.SEPARATORS)
            names = max((form.names for form in forms), key=len)
        elif file.name.lower().endswith(files.PARQUET):
            from pyarrow import parquet

            names = parquet.read_schema(file).names
        else:
            return []
    except (OSError, EOFError, ValueError) as err:
        raise TaskError(f"cannot read {file}: {getattr(err, 'strerror', None) or 'it is damaged'}") from err
    if not any(name.strip() for name in names):
        raise TaskError(f"{file} is empty")
    is_title = not all(name.strip() for name in names[1:])
    return [] if is_title else [name for name, count in collections.Counter(names).items() if name and count == 1]


def count_images(directory: Path) -> int:
    from fl.data.images import folders

    return sum(1 for _ in folders.walk(directory, (), collections.Counter()))


def _shared_people(offered: Mapping[str, Dataset], people: Mapping[str, frozenset[int]]) -> Iterator[Finding]:
    """Find datasets that are charged to different budgets although they share files or person IDs."""
    for (name, dataset), (other_name, other) in itertools.permutations(offered.items(), 2):
        if dataset.population == other.population or dataset.path is None or other.path is None:
            continue
        count = len(people.get(name, frozenset()) & people.get(other_name, frozenset()))
        if count or overlap(dataset.path, other.path):
            shared = f"{count:,} ID{'s' * (count > 1)}" if count else "files"
            text = f"shares {shared} with {other_name}, which has another privacy budget"
            yield Finding(name, "population", "warning", f"{text}; if they share people, give both one population")
