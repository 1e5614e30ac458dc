"""Whom a task's examples belong to: people for the owner's minimum counts, and the units of differential privacy."""

from __future__ import annotations

from typing import Any, Literal, Protocol

import numpy as np
import numpy.typing as npt

from fl.errors import TaskError
from fl.tasks.interface.site import Site
from fl.tasks.user_code import seeds

Part = Literal["training", "evaluation"]
PARTS: tuple[Part, ...] = ("training", "evaluation")


class _Declaring(Protocol):
    def person_ids(self, site: Site, part: Part) -> npt.NDArray[Any] | None: ...
    def source_rows(self, site: Site, part: Part) -> npt.NDArray[Any] | None: ...


def count_people(task: _Declaring, site: Site, part: Part | None = None) -> int | None:
    """Count the distinct people in one part of a site's data, or in both; ``None`` if they are not identified."""
    found = [seeds.identifiers(task.person_ids, site, name) for name in ((part,) if part else PARTS)]
    known = [np.asarray(people) for people in found if people is not None]
    return len({person for people in known for person in people.tolist()}) if len(known) == len(found) else None


def protected_people(task: _Declaring, site: Site, part: Part) -> npt.NDArray[Any] | None:
    """Return the person of each example, if the owner's ``data.min_cell`` counts people."""
    if not site.access.id_column or site.access.min_cell <= 1:
        return None
    of_complete_cases = getattr(task, "_evaluated_people", None) if part == "evaluation" else None  # an analysis
    people = of_complete_cases(site) if of_complete_cases else seeds.identifiers(task.person_ids, site, part)
    return None if people is None else np.asarray(people)


def owners(task: _Declaring, site: Site, part: Part, protects: str, num_examples: int) -> npt.NDArray[Any] | None:
    """Return the source row of each example, if the site's policy demands them for record-level privacy.

    Raises:
        TaskError: If the policy demands a declaration that the task lacks, or the declaration does not fit the dataset.
    """
    if not site.access.owner_defines_people:
        return None
    hook = "patients" if protects == "patient" else "source_rows"
    _check_declared(type(task), hook)
    if protects == "patient":
        return None
    rows = seeds.identifiers(task.source_rows, site, part)
    if rows is None or np.shape(rows) != (num_examples,):
        raise TaskError(f"the task's source_rows method must return one row for each {part} example", public=True)
    if part == "evaluation" and np.isin(rows, np.asarray(seeds.identifiers(task.source_rows, site, "training"))).any():
        raise TaskError(
            "a record has examples for training and for evaluation, and would count twice",
            hint="return identifiers from source_rows that are unique over both sets",
            public=True,
        )
    table_rows = _built_in_rows(task, site, part)
    if table_rows is not None and not np.isin(rows, table_rows).all():
        raise TaskError(
            f"the task's source_rows method names records that are not {part} rows of the site's data",
            hint="return values of super().source_rows(site, part), repeated like the examples",
            public=True,
        )
    return rows


def _check_declared(cls: type, hook: str) -> None:
    """Refuse a class that builds its datasets below the class that declares whom their examples belong to."""

    def depth(method: str) -> int:
        return next(place for place, base in enumerate(cls.__mro__) if method in vars(base))

    for method in ("train_data", "evaluation_data"):
        if depth(method) < depth(hook):
            raise TaskError(
                f"the task {cls.__name__} overrides {method}, but does not declare whom each example belongs to",
                hint=f"implement its {hook} method, which the site's policy requires for differential privacy",
                public=True,
            )


def _built_in_rows(task: _Declaring, site: Site, part: Part) -> npt.NDArray[Any] | None:
    """Return the rows that the built-in base class of a custom task reads, which bound the number of records."""
    declaring = [base for base in type(task).__mro__ if "source_rows" in vars(base)]
    base = next((base for base in declaring[1:] if base.__module__.startswith("fl.tasks.builtin.")), None)
    return None if base is None else vars(base)["source_rows"](task, site, part)
