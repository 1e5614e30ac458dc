"""The sum that corrects an AUROC for merged score bins; see ``fl.workflows.corrected_auroc``."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, ClassVar

import numpy as np

from fl.arrays import I64, Arrays
from fl.errors import TaskError
from fl.metrics import example_parts, pooled, unit_influence
from fl.protocol.contributors import Part
from fl.protocol.operations import PLACEMENTS
from fl.queries import suppression
from fl.queries.base import HEAD
from fl.queries.evaluation import ModelQuery, subject_of
from fl.queries.intervals import Reader, Writer, check_totals
from fl.queries.limbs import FLOAT_SUM
from fl.tasks.base import Site, Task
from fl.tasks.data.survey import Survey
from fl.tasks.interface.training import TrainingConfig

ASKED = ("auroc",)


@dataclasses.dataclass(frozen=True, kw_only=True)
class MeanPlacements(ModelQuery):
    """The ranks of a site's unmerged scores in the pooled histograms. A site that withholds its histograms adds 0."""

    totals: dict[str, float]
    """The pooled histograms of the model's evaluation."""

    kind: ClassVar[str] = PLACEMENTS

    def __post_init__(self) -> None:
        check_totals(self.totals)

    @property
    def size(self) -> int:
        """See ``Query``."""
        return HEAD + FLOAT_SUM

    @property
    def subjects(self) -> tuple[str, ...]:
        """The model, as for its evaluation."""
        return (subject_of(self.model, is_test=self.is_test),)

    @property
    def parts(self) -> Sequence[Part[int]]:
        """See ``Query``."""
        span = range(HEAD, self.size)
        return [Part(self.kind, span, [span])]

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        with (
            example_parts.collecting(wants_values=False) as examples,
            suppression.counting_people(task, site) as people,
        ):
            result = self.evaluate(task, site, training, model, ASKED)
        min_cell = suppression.min_cell_of(site)
        suppression.check_size(Survey(rows=result.num_examples), min_cell)
        sent = suppression.suppress_sums(result.sums, min_cell, is_masked=site.access.is_masked, people=people)
        writer = Writer(result.num_examples)
        writer.number(self.of_site(examples, sent))
        return writer.answer()

    def of_site(self, examples: example_parts.Examples, sent: pooled.Sums) -> float:
        """Return the part of a site that has evaluated these examples, and has sent these sums of them."""
        curves = pooled.histograms(sent)
        if not curves:
            return 0.0
        batches = examples.cells
        num_scores = sum(counts_K.sum() for counts_K in next(iter(curves.values())))
        if sum(len(batch["actual"]) for batch in batches) != num_scores:
            raise TaskError("the evaluation does not give each example's score", public=True)
        cells = {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]}
        return unit_influence.mean_placements(cells, self.totals)

    def read(self, sum_P: I64) -> dict[str, Any]:
        """See ``Query``."""
        reader = Reader(sum_P)
        return {"rows": reader.rows, "auroc": self.auroc(reader.number())}

    def auroc(self, placements: float) -> float:
        """Return the corrected AUROC, given the sum of all sites' parts."""
        areas = [side.area for side in unit_influence.sides_of_auroc(self.totals)]
        return min(1.0, max(0.0, placements - float(np.mean(areas))))
