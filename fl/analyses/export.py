"""Writes the model of ``glm``, ``cox`` or ``gbdt`` as a verified ONNX file, without torch.

The verification has two independent paths from the same synthetic table. One is the evaluation at a site: its table
reader and ``Analysis.predict``. The other is prediction: the request parser, and the finished file in onnxruntime.

Shape letters: N rows.
"""

from __future__ import annotations

import dataclasses
import math
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fl import seeding
from fl.analyses import export_graphs
from fl.analyses.base import Analysis
from fl.analyses.cox import Cox
from fl.analyses.formulas.export import derive, plausible_rows
from fl.analyses.gbdt.task import BoostedTrees
from fl.analyses.gbdt.trees import Forest
from fl.analyses.glm import GLM
from fl.analyses.manifest import manifest_of, offsets_of
from fl.analyses.regression.linear import NUMERIC, LinearModel
from fl.analyses.rows import Rows, TableSource
from fl.arrays import F64, Arrays
from fl.data import data_warnings, tables
from fl.data.expressions import Expression, apply
from fl.errors import TaskError
from fl.metrics.operating_point import OperatingPoint
from fl.predict.encoding import Encoder
from fl.predict.manifest import Input
from fl.predict.schema import Schema
from fl.tasks.export import export_file
from fl.tasks.interface.site import Site

_ROWS = 256
"""The number of synthetic rows."""

_Columns = dict[str, F64]


def export_analysis(
    analysis: Analysis,
    arrays: Arrays,
    out: Path,
    *,
    name: str,
    lineage: Mapping[str, Any],
    point: OperatingPoint | None = None,
) -> export_file.Exported:
    """Export the model of a built-in analysis; the arguments and errors are those of ``export_task``."""
    if not isinstance(analysis, GLM | Cox | BoostedTrees):
        raise TaskError(f"the analysis {name} has no model that can be exported")
    manifest = export_file.describe(dataclasses.replace(manifest_of(analysis, name, arrays), lineage=dict(lineage)))
    manifest = export_file.with_operating_point(manifest, point)
    source, names = analysis.source(), [spec.name for spec in manifest.inputs]
    graph, generator = export_graphs.Graph(), seeding.generator(0, "export", "table")
    if isinstance(analysis, BoostedTrees):
        forest = Forest.from_arrays(arrays)
        scores, drawn = export_graphs.tree_ensemble(graph, forest), _at_thresholds(forest, manifest.inputs, generator)
    else:
        linear, values = analysis.linear_model(arrays)
        constants = dict(zip(analysis.expansion.constants, values, strict=True))
        scores = _linear_scores(graph, analysis, linear, manifest.inputs, constants)
        if analysis.expansion.variables or analysis.expansion.roles:
            drawn = _within_domain(analysis, linear, manifest.inputs, constants, generator)
        else:
            drawn = _near_centres(analysis, linear, manifest.inputs, generator)
    model = graph.finish(scores, len(names), is_classifier=bool(manifest.classes))
    export_file.name_inputs_and_outputs(model.graph, names, [manifest.output_name], stack=True)

    # The drawn values are also given to the graph directly, because a table rounds dates.
    cells = {spec.name: _cells(spec, drawn[spec.name]) for spec in manifest.inputs}
    encoded, read = Encoder(Schema(manifest), None).encode(cells), _read_as_site(source, cells)
    inputs = {column: np.concatenate([encoded[column], drawn[column]]) for column in names}
    rows = Rows(values={column: np.concatenate([read[column], drawn[column]]) for column in names})
    if isinstance(analysis, GLM) and analysis.offset:
        rows = analysis.extend(rows, {analysis.offset: offsets_of(analysis)[0]})
    predictions = analysis.predict(arrays, rows)
    if manifest.classes:
        predictions = np.stack([np.zeros(len(rows)), predictions], axis=1)
    expected = export_file.expected_outputs(predictions, manifest, len(rows))
    content = export_file.serialise(model, manifest, inputs, expected)
    return export_file.write_verified(content, out, [(inputs, expected, predictions)], is_preprocessing_verified=True)


def _design_columns(analysis: GLM | Cox) -> list[Expression]:
    # No coefficient belongs to a nullable column itself, so any value that is always finite can take its place.
    derived = {name: apply("is.na", Expression("column", value=name)) for name in analysis._nullable()}
    derived |= analysis.expansion.columns
    return [derived.get(name, Expression("column", value=name)) for name in analysis.design.columns]


def _linear_scores(
    graph: export_graphs.Graph,
    analysis: GLM | Cox,
    model: LinearModel,
    inputs: Sequence[Input],
    constants: Mapping[str, Any],
) -> str:
    names, columns_NC = [spec.name for spec in inputs], export_graphs.INPUT
    if not analysis.design.columns:  # only an offset, whose inputs may be missing
        columns_NC = graph.add("Where", graph.add("IsNaN", columns_NC), 0.0, columns_NC)
    elif analysis.expansion.columns or analysis._nullable():
        columns_NC = derive(graph, _design_columns(analysis), names, constants)
    scores = export_graphs.linear_predictor(graph, model, columns_NC=columns_NC)
    bounds = [(-1, len(spec.values)) if spec.kind == "category" else (-math.inf, math.inf) for spec in inputs]
    if isinstance(analysis, GLM):
        if offsets := offsets_of(analysis):
            scores = graph.add("Add", scores, derive(graph, offsets, names, constants))
        if analysis.exposure:
            bounds[-1] = (0, math.inf)
        if analysis.distribution == "poisson":
            scores = graph.add("Exp", scores)
    return export_graphs.nan_unless_between(graph, scores, bounds, optional=[spec.is_optional for spec in inputs])


def _within_domain(
    analysis: GLM | Cox,
    model: LinearModel,
    inputs: Sequence[Input],
    constants: Mapping[str, Any],
    generator: np.random.Generator,
) -> _Columns:
    """Draw rows for which the terms of a formula are defined, and near their centres. Some lack optional inputs."""
    columns, offsets = _design_columns(analysis), offsets_of(analysis)

    def contributions(drawn: _Columns) -> F64:
        values = [it.evaluate({**drawn, **constants}) for it in columns]
        terms = zip(model.columns_T, model.levels_T, model.centres_T, model.slopes_T, strict=True)
        found = [(values[at] - centre) * slope for at, level, centre, slope in terms if level == NUMERIC]
        found += [it.evaluate(drawn) + model.intercept for it in offsets]
        return np.stack(np.broadcast_arrays(*found, *(values_N * 0 for values_N in values)), axis=1)

    drawn = {spec.name: _draw(spec, generator) for spec in inputs}
    drawn = plausible_rows(drawn, inputs, columns, contributions, generator)
    limit = np.abs(contributions(drawn)).max()
    for name in (spec.name for spec in inputs if spec.is_optional):
        blanked_N = np.where(generator.random(_ROWS) < 0.25, np.nan, drawn[name])
        is_moderate_N = (np.abs(contributions(drawn | {name: blanked_N})) <= limit + 5).all(axis=1)
        drawn[name] = np.where(is_moderate_N, blanked_N, drawn[name])
    return drawn


def _near_centres(
    analysis: GLM | Cox, model: LinearModel, inputs: Sequence[Input], generator: np.random.Generator
) -> _Columns:
    """Draw rows whose linear predictor varies by about 1, whatever the units, so that every term is verified."""
    drawn = {spec.name: _draw(spec, generator) for spec in inputs}
    for column, level, centre, slope in zip(
        model.columns_T, model.levels_T, model.centres_T, model.slopes_T, strict=True
    ):
        if level == NUMERIC and (spec := inputs[column]).kind != "yes_no":
            deviation = 1 / (abs(slope) * math.sqrt(len(inputs))) if abs(slope) > 1e-300 else 1
            drawn[spec.name] = centre + drawn[spec.name] * deviation
    if isinstance(analysis, GLM) and (column := analysis.offset or analysis.exposure):
        offsets_N = drawn[column] - model.intercept
        drawn[column] = np.exp(offsets_N) if analysis.exposure else offsets_N
    return drawn


def _at_thresholds(forest: Forest, inputs: Sequence[Input], generator: np.random.Generator) -> _Columns:
    """Draw rows with missing values, and with numbers at a threshold or the smallest step above it."""
    drawn = {}
    for column, spec in enumerate(inputs):
        values_N = _draw(spec, generator)
        if spec.kind in ("number", "date") and len(thresholds := forest.threshold[forest.column == column]):
            chosen_N = generator.choice(thresholds, _ROWS)
            is_above_N = (values_N > 0) & (chosen_N < np.finfo(np.float64).max)
            values_N = np.nextafter(chosen_N, np.where(is_above_N, np.inf, chosen_N))
        drawn[spec.name] = np.where(generator.random(_ROWS) < 0.15, np.nan, values_N)
    return drawn


def _draw(spec: Input, generator: np.random.Generator) -> F64:
    levels = {"category": len(spec.values) + (not spec.is_strict), "yes_no": 2}.get(spec.kind)
    return generator.normal(size=_ROWS) if levels is None else generator.integers(0, levels, _ROWS).astype(np.float64)


def _cells(spec: Input, values_N: F64) -> list[Any]:
    """Return a column of graph inputs as a table would hold it."""
    known_N = np.nan_to_num(values_N)
    cells: list[Any] = known_N.tolist()
    if spec.kind == "date":
        first, last, origin = (np.datetime64(day, "s") for day in ("1900-01-02", "2099-12-30", spec.origin))
        times_N = origin + (np.clip(known_N, -1e6, 1e6) * 86400).astype("timedelta64[s]")
        cells = np.clip(times_N, first, last).astype(str).tolist()
    elif spec.kind != "number":
        words = [str(tables.as_text(value)) for value in spec.values] or ["no", "yes"]
        cells = np.array([*words, f"not {max(words, key=len)}"])[known_N.astype(np.int64)].tolist()
    return [None if math.isnan(value) else cell for value, cell in zip(values_N, cells, strict=True)]


def _read_as_site(source: TableSource, cells: Mapping[str, list[Any]]) -> _Columns:
    """Write the cells as a table, with zeros for the outcome, and read it as a site does."""
    import pyarrow as pa
    from pyarrow import parquet

    table = pa.table({**dict.fromkeys(source.used_columns(), np.zeros(_ROWS)), **cells})
    reader = dataclasses.replace(source, header=None, totals_row="keep", group=None)
    # No check may refuse or report the synthetic values.
    with (
        tempfile.TemporaryDirectory() as directory,
        data_warnings.collect(),
        data_warnings.hiding_records(is_hidden=True),
    ):
        parquet.write_table(table, Path(directory, "synthetic.parquet"))
        read, _ = reader.read_table(Site("export", Path(directory)))
        return {column: reader.read_column(read, column) for column in cells}
