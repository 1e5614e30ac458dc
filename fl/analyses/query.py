"""The query that carries one step of any analysis.

An answer has the usual head, then the number of dropped rows, a checksum of the rows used, an overflow flag, and the
step's fields. The checksums of all sites add up like any field, which shows the centre whether some site's data has
changed, but not whose. In a study, the fields are the complete answers of the unfinished parts, sorted by name.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import numpy as np

from fl.analyses import controlled_cells, coverage, exclusions, incomplete, omissions
from fl.analyses.base import Analysis
from fl.analyses.codec import BITS, Field, Integers
from fl.analyses.errors import naming
from fl.analyses.omissions import Omission
from fl.analyses.row_cache import ROWS
from fl.analyses.rows import Rows
from fl.analyses.steps import Step, Total
from fl.analyses.study import Study
from fl.arrays import I64, Arrays, vector_of
from fl.config import load, to_dict
from fl.config.bounds import PositiveInt, check_bounds
from fl.errors import ConfigError, TaskError
from fl.protocol.contributors import Part
from fl.protocol.operations import ANALYSIS
from fl.queries.base import HEAD, Query
from fl.queries.limbs import COUNT_DIGITS
from fl.queries.statistics import data_subjects
from fl.secagg.vectors import vector_digest
from fl.tasks.base import Site, Task
from fl.tasks.interface.training import TrainingConfig

MAX_LENGTH = 1 << 23
"""The largest answer, in 32-bit words."""

CHECKSUM_BYTES = 6
PREFIX = Integers(3, 8 * CHECKSUM_BYTES)
"""The dropped rows, the checksum and the overflow flag."""

_JOINED = "parts"
"""The step of a study's query."""


@dataclasses.dataclass(frozen=True, slots=True)
class _PartQuery:
    """The keys in which a part's query differs from its study's."""

    step: str
    arguments: dict[str, Any]
    length: int


@dataclasses.dataclass(frozen=True, kw_only=True)
class AnalysisQuery(Query):
    """A ``Step`` in its wire format. The analysis and its options are those of the run's ``[task]``."""

    fit: str
    """Identifies the fit. It stays the same when the run is resumed."""
    number: PositiveInt
    """The position of the sum in the fit, from 1."""
    step: str
    arguments: dict[str, Any] = dataclasses.field(default_factory=dict)
    arrays: str | None = None
    """SHA-256 of the step's tensors, which are sent in place of a model."""
    length: int
    cells: bool | None = None
    """Whether the sum also counts people for output control."""
    coverage: bool = True
    """That the first sum also counts undecided rows, and sites without data."""
    by_term: bool | None = None
    """That R's rule decides which rows a formula drops; see ``fl.data.row_rule``. Sites read neither this key nor the
    previous one. Both are in the digest of a journaled sum, so a resumed fit replays only sums that have them."""

    kind: ClassVar[str] = ANALYSIS

    def __post_init__(self) -> None:
        check_bounds(self, "analysis.")
        if not HEAD + PREFIX.size <= self.length <= MAX_LENGTH:
            raise ConfigError(
                f"a sum of the analysis has {self.length:,} numbers, and the limit is {MAX_LENGTH:,}",
                hint="use fewer columns, categories or intervals",
                public=True,
            )

    @classmethod
    def of(
        cls,
        analysis: Analysis,
        step: Step,
        *,
        fit: str,
        number: int,
        cells: bool = False,
        by_term: bool = False,
    ) -> AnalysisQuery:
        """Encode a step."""
        return cls(
            fit=fit,
            number=number,
            step=step.name,
            arguments=dict(step.arguments),
            arrays=_digest(step.arrays),
            length=_length(fields_of_step(analysis, step, number, cells)),
            cells=cells or None,
            by_term=by_term or None,
        )

    @staticmethod
    def join(
        parts: Mapping[str, tuple[AnalysisQuery, Arrays | None]], omission: Omission
    ) -> tuple[AnalysisQuery, Arrays | None]:
        """Return the query and the tensors that carry those of a study's parts."""
        queries, tensors = zip(*(parts[name] for name in sorted(parts)), strict=True)
        arrays = {f"{i:03}.{key}": own[key] for i, own in enumerate(tensors) for key in sorted(own or ())}
        arguments = {
            name: dataclasses.asdict(_PartQuery(it.step, it.arguments, it.length)) for name, (it, _) in parts.items()
        }
        if omission.columns:
            arguments[omissions.KEY] = to_dict(omission)
        length = HEAD + PREFIX.size + sum(it.length for it in queries)
        query = dataclasses.replace(
            queries[0], step=_JOINED, arguments=arguments, arrays=_digest(arrays), length=length
        )
        return query, arrays or None

    def split(self, sum_P: I64) -> dict[str, I64]:
        """Return the sum of each part of a joined query."""
        names = sorted(self.arguments.keys() - {omissions.KEY})
        ends = np.cumsum([HEAD + PREFIX.size, *(self.arguments[name]["length"] for name in names)])
        return dict(zip(names, np.split(sum_P, ends)[1:-1], strict=True))

    @property
    def _is_joined(self) -> bool:
        """Whether it is a study's query, and not a custom step of the same name."""
        parts = [it for name, it in self.arguments.items() if name != omissions.KEY]
        return self.step == _JOINED and all(isinstance(it, Mapping) and "length" in it for it in parts)

    def omitted(self) -> Omission:
        """Return what a joined query leaves out of its study."""
        return load(Omission, self.arguments.get(omissions.KEY, {}))

    def covered(self, task: Analysis) -> Mapping[str, Analysis]:
        """Return the parts, finished or not, on whose rows the answer may depend."""
        return task.parts_without(self.omitted()) if isinstance(task, Study) else task._parts()

    def _answer_parts(self, study: Analysis, site: Site, training: TrainingConfig, model: Arrays) -> I64:
        """The head is that of the largest part, and the checksum covers the finished parts too."""
        parts = self.covered(study)
        answers = []
        asked = {name: load(_PartQuery, self.arguments[name]) for name in sorted(self.arguments.keys() & parts.keys())}
        if HEAD + PREFIX.size + sum(it.length for it in asked.values()) != self.length:
            raise TaskError("the site's code of the study differs from the centre's", public=True)
        for i, (name, own) in enumerate(asked.items()):
            arrays = {key.partition(".")[2]: model[key] for key in model if key.startswith(f"{i:03}.")}
            with naming(name):
                query = dataclasses.replace(self, **dataclasses.asdict(own), arrays=_digest(arrays))
                answers.append(query.answer(parts[name], site, training, arrays or None))
        digest, largest = hashlib.sha256(), (0, 0)
        for part in parts.values():
            rows = ROWS.read(self.fit, part, site)
            digest.update(_rows_digest(rows))
            largest = max(largest, (len(rows), rows.people or 0))
        checksum = int.from_bytes(digest.digest()[:CHECKSUM_BYTES], "little")
        return np.concatenate([np.array(self.head(*largest), np.int64), PREFIX.encode([0, checksum, 0]), *answers])

    @property
    def size(self) -> int:
        """See ``Query``."""
        return self.length

    @property
    def parts(self) -> Sequence[Part[int]]:
        """The whole answer, and in a study also each analysis. A site contributes to one if it has rows for it.

        The levels of a subgroup variable are the groups of one part, because each follows from the others.
        """
        parts = [Part("", range(self.length), [range(COUNT_DIGITS)], is_blank=False)]
        if not self._is_joined:
            return parts
        answers: dict[str, list[list[int]]] = {}
        for name, places in self.split(np.arange(self.length)).items():
            answers.setdefault(self.part_of(name), []).append(places.tolist())
        for name, levels in answers.items():
            span = [place for level in levels for place in level]
            parts.append(Part(name, span, [level[:COUNT_DIGITS] for level in levels], is_blank=False))
        return parts

    @staticmethod
    def part_of(name: str) -> str:
        """Return the one of ``parts`` that has an analysis of a study: a ``Subgroup.name`` without its level."""
        return name.partition(": ")[0]

    @property
    def subjects(self) -> tuple[str, ...]:
        """See ``subjects_at``."""
        return (self.kind,)

    def subjects_at(self, site: Site) -> tuple[str, ...]:
        """The same as for statistics, because the sums of both can be subtracted from each other."""
        return data_subjects(site)

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        if not isinstance(task, Analysis):
            raise TaskError("the run's task is not an analysis", hint="leave [analysis] out", public=True)
        if _digest(model) != self.arrays:
            raise TaskError("the received tensors do not match the digest in the query", public=True)
        if "" not in task._parts():
            return self._answer_parts(task, site, training, model or {})
        step = Step(self.step, self.arguments, model)
        fields = fields_of_step(task, step, self.number, bool(self.cells))
        if _length(fields) != self.length:
            raise TaskError("the site's code of the analysis differs from the centre's", public=True)
        rows = ROWS.read(self.fit, task, site)
        with np.errstate(all="ignore"):  # the flag reports what is not finite
            values = dict(task.answer(step, rows))
            if controlled_cells.CELLS in fields:
                values[controlled_cells.CELLS] = [cell.people(rows) for cell in task._cells()]
            if exclusions.FIELD in fields:
                values[exclusions.FIELD] = np.ravel(rows._excluded)
            if exclusions.BY_CAUSE in fields:
                values[exclusions.BY_CAUSE] = np.ravel(rows._by_cause)
            if coverage.FIELD in fields:
                values[coverage.FIELD] = coverage.answer(task, rows)
            if incomplete.FIELD in fields:
                values[incomplete.FIELD] = incomplete.answer(task._gaps(), rows)
            if controlled_cells.SHARES in fields:
                values[controlled_cells.SHARES] = task._shares(step, rows)
        try:
            parts, has_overflow = [field.encode(values[name]) for name, field in fields.items()], False
        except OverflowError:
            parts, has_overflow = [np.zeros(field.size, np.int64) for field in fields.values()], True
        checksum = int.from_bytes(_rows_digest(rows)[:CHECKSUM_BYTES], "little")
        head = np.array(self.head(len(rows), rows.people), np.int64)
        return np.concatenate([head, PREFIX.encode([rows.dropped, checksum, has_overflow]), *parts])

    def read(self, sum_P: I64) -> dict[str, Any]:
        """Return what must be the same in all sums of a fit."""
        dropped, checksum, _ = PREFIX.decode(sum_P[HEAD : HEAD + PREFIX.size]).tolist()
        return {"rows": self.examples(sum_P)[0], "dropped": dropped, "checksum": checksum}

    def is_plausible(self, sum_P: I64, sites: int) -> bool:
        """See ``Query``."""
        return bool((np.abs(sum_P) < sites << BITS).all() and (sum_P[: HEAD + PREFIX.size] >= 0).all())

    def total(self, fields: Mapping[str, Field], sum_P: I64, sites: int) -> Total:
        """Decode the sum of the sites' answers."""
        ends = np.cumsum([HEAD, PREFIX.size, *(field.size for field in fields.values())])
        _, prefix, *parts, _ = np.split(sum_P, ends)
        dropped, _, overflows = PREFIX.decode(prefix).tolist()
        values = (
            {} if overflows else {name: fields[name].decode(part) for name, part in zip(fields, parts, strict=True)}
        )
        rows = self.examples(sum_P)[0]
        return Total(values=values, rows=rows, dropped=dropped, sites=sites, has_overflow=bool(overflows))


def fields_of_step(analysis: Analysis, step: Step, number: int, counts_people: bool) -> dict[str, Field]:
    fields = dict(analysis.fields(step))
    if counts_people and number == 1:
        fields[controlled_cells.CELLS] = Integers(len(analysis._cells()))
    if counts_people and (field := analysis._share_field(step)):
        fields[controlled_cells.SHARES] = field
    if number == 1 and (reasons := exclusions.reasons(analysis)):
        fields[exclusions.FIELD] = Integers(2 * len(reasons))
    if number == 1:
        fields[coverage.FIELD] = Integers(coverage.field_size(analysis))
        if criteria := analysis._criteria():
            fields[exclusions.BY_CAUSE] = Integers(4 * len(criteria))
    if number == 1 and (gaps := analysis._gaps()):
        fields[incomplete.FIELD] = Integers(incomplete.field_size(gaps))
    return fields


def _length(fields: Mapping[str, Field]) -> int:
    return HEAD + PREFIX.size + sum(field.size for field in fields.values())


def _digest(arrays: Arrays | None) -> str | None:
    return vector_digest(vector_of(arrays)).hex() if arrays else None


def _rows_digest(rows: Rows) -> bytes:
    return rows._memoise("digest", rows.digest)
