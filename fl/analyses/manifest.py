"""The inputs and outputs of an analysis's exported model. They follow from its options, so this needs no onnx."""

from __future__ import annotations

from collections.abc import Collection

from fl.analyses.base import Analysis
from fl.analyses.cox import Cox
from fl.analyses.formulas.terms import columns_of
from fl.analyses.gbdt.task import BoostedTrees
from fl.analyses.glm import GLM
from fl.analyses.rows import TableSource
from fl.data import row_rule
from fl.data.expressions import Expression, apply
from fl.predict.manifest import Input, Manifest


def manifest_of(analysis: GLM | Cox | BoostedTrees, name: str, tensors: Collection[str] = ()) -> Manifest:
    """Return the manifest, without its lineage. The names of the model's ``tensors`` give its row rule."""
    source = analysis.source()
    names = dict.fromkeys([*analysis.columns, *(column for it in offsets_of(analysis) for column in columns_of(it))])
    target, classes = analysis._outcome()
    nullable = analysis._nullable() if row_rule.TENSOR in tensors else {}
    return Manifest(
        task=name,
        inputs=tuple(_input(analysis, source, column, column in nullable) for column in names),
        target="" if isinstance(analysis, Cox) else target,
        classes=classes,
        output="log_hazard_ratio" if isinstance(analysis, Cox) else "value",
        parser=source.parser_options(),
    )


def _input(analysis: Analysis, source: TableSource, column: str, is_nullable: bool) -> Input:
    (kind, values, origin), is_optional = source.feature(column), column in analysis.optional_columns()
    return Input(
        name=column,
        kind=kind,
        values=values,
        origin=origin,
        is_optional=is_optional or is_nullable,
        is_strict=kind == "category" and not is_optional,
        is_positive=isinstance(analysis, GLM) and column == analysis.exposure,
    )


def offsets_of(analysis: Analysis) -> list[Expression]:
    """Return the offset, if there is one."""
    if not (isinstance(analysis, GLM) and (name := analysis.offset or analysis.exposure)):
        return []
    column = Expression("column", value=name)
    return [apply("Log", column) if analysis.exposure else analysis.expansion.roles.get(name, column)]
