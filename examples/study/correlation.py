"""A custom analysis: Pearson's correlation of each column with a target, from two sums."""

from dataclasses import dataclass
from statistics import NormalDist

import numpy as np

from fl.analyses import Analysis, Estimates, Moments, Reals, Step
from fl.errors import RunError


@dataclass(frozen=True, kw_only=True)
class Correlation(Analysis):
    target: str

    def source(self):
        return self.table(self.target)

    def fields(self, step):
        if step.name == "moments":
            return {"moments": Moments(len(self.columns) + 1)}
        return {"products": Reals(len(self.columns))}

    def answer(self, step, rows):  # runs at each site
        values = rows.matrix([*self.columns, self.target])
        if step.name == "moments":
            return {"moments": values}
        scores = (values - step.arguments["mean"]) / step.arguments["std"]
        return {"products": scores[:, :-1].T @ scores[:, -1]}

    def workflow(self, options):  # runs at the centre
        total = yield Step("moments")
        _, mean, std = total["moments"]
        if total.rows < max(4, options.min_cell) or not std.all():
            raise RunError("there are too few rows, or a column is constant", hint="check it with fl data describe")
        total = yield Step("products", {"mean": mean.tolist(), "std": std.tolist()})
        correlations = np.clip(total["products"] / (total.rows - 1), -1, 1)
        margin = np.tanh(NormalDist().inv_cdf(0.5 + options.confidence / 2) / np.sqrt(total.rows - 3))
        table = [
            {"column": name, "r": r, "lower": (r - margin) / (1 - r * margin), "upper": (r + margin) / (1 + r * margin)}
            for name, r in zip(self.columns, correlations, strict=True)
        ]
        return Estimates(
            title=f"Correlation with {self.target}",
            tables={"correlations": table},
            notes=["The intervals use Fisher's transformation."],
        )
