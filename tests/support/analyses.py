"""Fits an analysis in this process with the real codec, without a journal or files."""

import itertools
import json

import numpy as np

from fl.analyses import FitOptions, Rows, Step, Total


def divide(values, sizes, groups=None):
    """Divide columns of numbers among sites of these sizes, in order."""
    assert sum(sizes) == len(next(iter(values.values())))
    return [
        Rows(
            values={name: np.asarray(column, np.float64)[start:end] for name, column in values.items()},
            groups=None if groups is None else np.asarray(groups)[start:end],
        )
        for start, end in itertools.pairwise([0, *np.cumsum(sizes)])
    ]


def total_of(analysis, step, sites):
    step = Step(step.name, json.loads(json.dumps(step.arguments, allow_nan=False)), step.arrays)
    fields, counts = analysis.fields(step), {"rows": sum(map(len, sites)), "dropped": 0, "sites": len(sites)}
    with np.errstate(all="ignore"):
        answers = [analysis.answer(step, rows) for rows in sites]
    try:
        sums = {name: sum(field.encode(answer[name]) for answer in answers) for name, field in fields.items()}
    except OverflowError:
        return Total(values={}, has_overflow=True, **counts)
    return Total(values={name: field.decode(sums[name]) for name, field in fields.items()}, **counts)


def fit(analysis, sites, **options):
    """Return the estimates, and the steps that were asked."""
    for rows in sites:
        analysis.check_rows(rows)
    generator, total, steps = analysis.workflow(FitOptions(**options)), None, []
    while True:
        try:
            steps.append(generator.send(total))
        except StopIteration as end:
            return end.value, steps
        total = total_of(analysis, steps[-1], sites)
