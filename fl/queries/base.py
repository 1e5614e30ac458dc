"""The base class and the registry of federated analytics queries."""

from __future__ import annotations

import abc
import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from fl.arrays import F32, I64, Arrays, Layout
from fl.config import load, to_dict
from fl.errors import ConfigError
from fl.protocol.contributors import Part, tally_size
from fl.queries.limbs import COUNT_DIGITS, digits_of, number_of
from fl.tasks.base import Site, Task
from fl.tasks.interface.training import TrainingConfig

KIND, HEAD = "kind", 2 * COUNT_DIGITS

VERSION = "version"
"""The key of a query's wire format version; 1 if it is missing. It is part of the digest of a journaled sum."""

QUERIES: dict[tuple[str, int], type[Query]] = {}
"""The registry of queries by kind and version. Defining a subclass of ``Query`` registers it."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Query(abc.ABC):
    """A query that each site answers with a vector of integers; the sum of the vectors is the federation's answer.

    A subclass is a frozen dataclass with plain data fields, so that it can be serialised and sent to the sites.
    """

    kind: ClassVar[str]
    """The query's name in the wire format."""

    tells_rows: ClassVar[bool] = True
    """Whether the numbers of rows and people leave the site, or are only checked against the owner's thresholds."""

    is_short: ClassVar[bool] = False
    """Whether each site's own answer is shown too, if it was sent unmasked."""

    has_follow_up: ClassVar[bool] = False
    """Whether a second pass may follow, which counts as part of this query against an owner's daily limit."""

    def __init_subclass__(cls) -> None:
        if hasattr(cls, KIND):
            QUERIES.setdefault((cls.kind, getattr(cls, VERSION, 1)), cls)

    @property
    def follows(self) -> Query | None:
        """The first pass, if this query is a second pass."""
        return None

    @property
    @abc.abstractmethod
    def size(self) -> int:
        """P: the length of an answer, the same at all sites."""

    @property
    @abc.abstractmethod
    def subjects(self) -> tuple[str, ...]:
        """The columns or models queried; see ``subjects_at``."""

    def subjects_at(self, site: Site) -> tuple[str, ...]:
        """Return the subjects under which a site tracks the query's cohorts, to prevent differencing attacks."""
        return self.subjects

    @abc.abstractmethod
    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """Compute a site's answer, shape ``(P,)``. It starts with the numbers of rows and people; see ``head``.

        Raises:
            TaskError: If the site's data does not match the task.
        """

    @abc.abstractmethod
    def read(self, sum_P: I64) -> dict[str, Any]:
        """Decode the sum of the sites' answers into plain data."""

    @property
    def parts(self) -> Sequence[Part[int]]:
        """The parts of an answer that a site may have nothing for. Under masks, each needs three contributors."""
        return ()

    def contributions(self, answer_P: I64) -> list[list[bool]]:
        """Return whether a site's answer contributes to each group of each part."""
        return [[bool(answer_P[list(group)].any()) for group in part.groups] for part in self.parts]

    def read_without(self, sum_P: I64, absent: Mapping[str, str]) -> dict[str, Any]:
        """As ``read``, given the causes of the parts that the sum lacks."""
        return self.read(sum_P)

    def is_plausible(self, sum_P: I64, sites: int) -> bool:
        """Return whether this many honest sites could have produced the sum."""
        return True

    @staticmethod
    def head(rows: int, people: int | None) -> list[int]:
        """Encode the numbers of rows and people, with which every answer starts."""
        return [*digits_of(rows, COUNT_DIGITS), *digits_of(people or 0, COUNT_DIGITS)]

    @staticmethod
    def examples(numbers_P: I64) -> tuple[int, int | None]:
        """Decode the numbers of rows and people of an answer or a sum; people is ``None`` if they are not counted."""
        return number_of(numbers_P[:COUNT_DIGITS]), number_of(numbers_P[COUNT_DIGITS:HEAD]) or None

    @property
    def layout(self) -> Layout:
        """The layout of an answer, as a model with a single tensor."""
        return Layout(((self.kind, (self.size,)),))

    @property
    def counted_layout(self) -> Layout:
        """The layout of a masked answer without noise, which ends with the tally of its parts."""
        return Layout(((self.kind, (self.size + tally_size(self.parts),)),))

    def as_arrays(self, numbers_P: I64) -> dict[str, F32]:
        """Convert an answer to its unmasked wire format. float32 is exact for integers up to 16 million."""
        return {self.kind: numbers_P.astype("float32")}

    def to_options(self) -> dict[str, Any]:
        """Serialise the query; ``query_of`` is the inverse."""
        return {KIND: self.kind, **to_dict(self)}


def query_of(options: Mapping[str, Any]) -> Query:
    """Deserialise the query of a request.

    Raises:
        ConfigError: If this release does not know it.
    """
    kind, version = str(options.get(KIND)), options.get(VERSION, 1)
    if isinstance(version, int) and (cls := QUERIES.get((kind, version))):
        return load(cls, {key: value for key, value in options.items() if key != KIND}, table=kind)
    raise ConfigError(f"unknown query {kind}, version {version}", hint="upgrade fedfleet at this site", public=True)
