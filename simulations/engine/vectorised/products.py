"""Matrix multiplication and activation kernels for ``native``, written as LLVM vector instructions.

A compiler on its own keeps few accumulators in registers and reloads the operands repeatedly. Here a tile of ``ROWS``
rows and twice ``LANES`` columns stays in registers until it is complete, which approaches the CPU's peak throughput
(Goto and van de Geijn 2008). The left operand's rows may start at any offset, so a convolution is also a product and
needs no im2col copy (Dukhan 2019, "The Indirect Convolution Algorithm").

Each sum is accumulated in term order, whatever the tile size. CPUs with different register widths therefore give
bit-identical results if they have fused multiply-add, as all CPUs with AVX2 do.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

import numpy as np
from llvmlite import ir
from numba import extending, njit, types
from numba.core import cgutils

from fl.arrays import F32, I64
from simulations.engine.vectorised.target import processor

F = TypeVar("F", bound=Callable[..., Any])

BUILD: Any = cgutils
"""Numba's code generation helpers, untyped because their annotations are incomplete and partly wrong."""

intrinsic: Callable[[F], Callable[..., Any]] = cast(Any, extending).intrinsic
"""Decorator for functions that emit LLVM instructions. Callers omit the first argument."""

WORD = ir.IntType(64)
INT64, FLOAT_ARRAY = types.int64, types.float32[::1]


def _registers(features: str) -> tuple[int, int, int]:
    """Return the floats per register, and the tile height with two registers per row and with one."""
    flags = set(features.split(","))
    if "+avx512f" in flags:
        return 16, 12, 8
    if "+avx2" in flags:
        return 8, 6, 8
    return 4, 12 if "+neon" in flags else 6, 8


LANES, ROWS, NARROW = _registers(processor()[1])

HAS_FAST_MASKS = LANES == 16
"""Whether masked loads and stores are as fast as plain ones, as with AVX-512. An AVX2 masked store is microcoded on AMD
processors, and NEON has none. There a whole vector is loaded, blended and stored, which needs ``geometry.SPARE`` values
after each buffer and buffers that no other thread writes."""

VECTOR, INDEX_VECTOR = ir.VectorType(ir.FloatType(), LANES), ir.VectorType(ir.IntType(32), LANES)
ZEROS = VECTOR([0.0] * LANES)


@intrinsic
def _tile(
    typing: Any, c: Any, c_at: Any, c_row: Any, a: Any, places: Any, place: Any, a_segment: Any, a_step: Any,
    b: Any, b_at: Any, b_segment: Any, b_step: Any, segments: Any, length: Any, rows: Any, columns: Any, scale: Any,
    adds: Any,
) -> Any:  # fmt: skip
    """One tile of ``multiply``: at most ``ROWS`` rows and ``2 * LANES`` columns, or ``NARROW`` rows and ``LANES``."""
    signature = types.void(
        c, INT64, INT64, a, places, INT64, INT64, INT64, b, INT64, INT64, INT64, INT64, INT64, INT64, INT64,
        types.float32, types.boolean,
    )  # fmt: skip
    return signature, _generate


def _generate(context: Any, builder: Any, signature: Any, values: Sequence[Any]) -> Any:
    """Emit ``_tile``, with a branch for each number of rows and for one or two registers of columns."""
    builder.function.attributes.add("noinline")  # the code is large, and would be duplicated in every caller
    (
        c, c_at, c_row, a, places, place, a_segment, a_step,
        b, b_at, b_segment, b_step, segments, length, rows, columns, scale, adds,
    ) = _pointers(context, builder, signature, values)  # fmt: skip
    c, places, b = (builder.gep(pointer, [at]) for pointer, at in ((c, c_at), (places, place), (b, b_at)))
    done = builder.append_basic_block("done")
    is_wide = builder.icmp_signed(">", columns, WORD(LANES))
    branches = builder.switch(builder.select(is_wide, builder.add(rows, WORD(NARROW)), rows), done)
    for case in range(1, NARROW + ROWS + 1):
        branches.add_case(WORD(case), block := builder.append_basic_block(f"tile{case}"))
        builder.position_at_end(block)
        vectors, number = (2, case - NARROW) if case > NARROW else (1, case)
        begins = [builder.gep(a, [builder.load(builder.gep(places, [WORD(row)]))]) for row in range(number)]
        sums = [[BUILD.alloca_once_value(builder, ZEROS) for _ in range(vectors)] for _ in range(number)]
        with BUILD.for_range(builder, segments, intp=WORD) as segment:
            a_from, b_from = (builder.mul(segment.index, by) for by in (a_segment, b_segment))
            with BUILD.for_range(builder, length, intp=WORD) as step:
                a_here = builder.add(a_from, builder.mul(step.index, a_step))
                b_here = builder.add(b_from, builder.mul(step.index, b_step))
                factors = [
                    _load(builder, builder.gep(b, [builder.add(b_here, WORD(v * LANES))])) for v in range(vectors)
                ]
                for begin, of_row in zip(begins, sums, strict=True):
                    a_vector = _broadcast(builder, builder.load(builder.gep(begin, [a_here])))
                    for total, factor in zip(of_row, factors, strict=True):
                        builder.store(_fma(builder, a_vector, factor, builder.load(total)), total)
        factor, results = _broadcast(builder, scale), []
        for row, of_row in enumerate(sums):
            for v, total in enumerate(of_row):
                to = builder.gep(c, [builder.add(builder.mul(c_row, WORD(row)), WORD(v * LANES))])
                lane_mask = _prefix_mask(builder, builder.sub(columns, WORD(v * LANES)))
                old = _masked_load(builder, to, lane_mask)
                value = _fma(builder, factor, builder.load(total), builder.select(adds, old, ZEROS))
                results.append((value, to, lane_mask, old))
        # After all loads, because a load that overlaps with a store has to wait for it. In ascending order, because a
        # blended store also writes old values over the start of the next row.
        for result in results:
            _masked_store(builder, *result)
        builder.branch(done)
    builder.position_at_end(done)
    return context.get_dummy_value()


def _pointers(context: Any, builder: Any, signature: Any, values: Sequence[Any]) -> Sequence[Any]:
    """Return the arguments, with arrays replaced by their data pointers."""
    return [
        context.make_array(kind)(context, builder, value).data if isinstance(kind, types.Array) else value
        for kind, value in zip(signature.args, values, strict=True)
    ]


def _load(builder: Any, pointer: Any) -> Any:
    return builder.load(pointer, align=4, typ=VECTOR)


def _broadcast(builder: Any, number: Any) -> Any:
    """Broadcast a scalar to a vector."""
    kind = ir.VectorType(number.type, LANES)
    first = builder.insert_element(kind(ir.Undefined), number, ir.IntType(32)(0))
    return builder.shuffle_vector(first, kind(ir.Undefined), ir.VectorType(ir.IntType(32), LANES)([0] * LANES))


def _prefix_mask(builder: Any, number: Any) -> Any:
    """Return a mask of the first ``number`` lanes."""
    places = INDEX_VECTOR(list(range(LANES)))
    return builder.icmp_signed("<", places, _broadcast(builder, builder.trunc(number, ir.IntType(32))))


def _call(builder: Any, name: str, returns: Any, *arguments: Any) -> Any:
    kind = ir.FunctionType(returns, [argument.type for argument in arguments])
    return builder.call(BUILD.get_or_insert_function(builder.module, kind, name), arguments)


def _fma(builder: Any, a: Any, b: Any, added: Any) -> Any:
    return _call(builder, f"llvm.fmuladd.v{LANES}f32", VECTOR, a, b, added)


def _masked_load(builder: Any, pointer: Any, mask: Any) -> Any:
    """Load the lanes in ``mask``. The other lanes are only meant for ``_masked_store``."""
    if not HAS_FAST_MASKS:
        return _load(builder, pointer)
    return _call(builder, f"llvm.masked.load.v{LANES}f32.p0", VECTOR, pointer, ir.IntType(32)(4), mask, ZEROS)


def _masked_store(builder: Any, value: Any, pointer: Any, mask: Any, old: Any = None) -> None:
    """Store the lanes in ``mask``. ``old`` is the result of ``_masked_load``, if the caller has it."""
    if not HAS_FAST_MASKS:
        old = builder.load(pointer, align=4, typ=value.type) if old is None else old
        builder.store(builder.select(mask, value, old), builder.bitcast(pointer, value.type.as_pointer()), align=4)
        return
    kind = "f32" if value.type == VECTOR else "i32"
    name = f"llvm.masked.store.v{LANES}{kind}.p0"
    _call(builder, name, ir.VoidType(), value, pointer, ir.IntType(32)(4), mask)


ZEROED = 4
"""The pooling index that marks a value zeroed by the ReLU."""


@intrinsic
def activate(
    typing: Any, y: Any, at: Any, right: Any, below: Any, bias: Any, left: Any, to: Any, goes: Any, largest: Any,
    place: Any, columns: Any, rectifies: Any, pools: Any,
) -> Any:  # fmt: skip
    """Add the bias to one vector of a pixel's channels, then optionally apply 2 × 2 max pooling and a ReLU.

    On ties the first value wins, as in torch. Its index is written to ``largest``.
    """
    signature = types.void(
        y, INT64, INT64, INT64, bias, INT64, to, INT64, largest, INT64, INT64, types.boolean, types.boolean
    )

    def generate(context: Any, builder: Any, signature: Any, values: Sequence[Any]) -> Any:
        y, at, right, below, bias, left, to, goes, largest, place, columns, rectifies, pools = _pointers(
            context, builder, signature, values
        )
        lane_mask, add = _prefix_mask(builder, columns), _load(builder, builder.gep(bias, [left]))

        def number(*steps: Any) -> Any:
            where = at
            for step in steps:
                where = builder.add(where, step)
            return builder.fadd(_load(builder, builder.gep(y, [where])), add)

        def larger(one: tuple[Any, Any], other: tuple[Any, Any]) -> tuple[Any, Any]:
            is_larger = builder.fcmp_ordered(">", other[0], one[0])
            return tuple(builder.select(is_larger, b, a) for a, b in zip(one, other, strict=True))

        numbers = [INDEX_VECTOR([which] * LANES) for which in range(ZEROED + 1)]
        found = BUILD.alloca_once(builder, VECTOR), BUILD.alloca_once(builder, INDEX_VECTOR)
        with builder.if_else(pools) as (four, single):
            with four:
                upper = larger((number(), numbers[0]), (number(right), numbers[1]))
                lower = larger((number(below), numbers[2]), (number(below, right), numbers[3]))
                for value, to_here in zip(larger(upper, lower), found, strict=True):
                    builder.store(value, to_here)
            with single:
                builder.store(number(), found[0])
                builder.store(numbers[0], found[1])
        one, which = map(builder.load, found)
        is_cut = builder.and_(builder.fcmp_ordered("<=", one, ZEROS), _broadcast(builder, rectifies))
        _masked_store(builder, builder.select(is_cut, ZEROS, one), builder.gep(to, [goes]), lane_mask)
        _masked_store(builder, builder.select(is_cut, numbers[ZEROED], which), builder.gep(largest, [place]), lane_mask)
        return context.get_dummy_value()

    return signature, generate


@intrinsic
def activate_backward(
    typing: Any, dy: Any, largest: Any, place: Any, to: Any, at: Any, right: Any, below: Any, bias: Any, left: Any,
    columns: Any, pools: Any,
) -> Any:  # fmt: skip
    """Backpropagate through ``activate``, and accumulate the bias gradient."""
    signature = types.void(dy, largest, INT64, to, INT64, INT64, INT64, bias, INT64, INT64, types.boolean)

    def generate(context: Any, builder: Any, signature: Any, values: Sequence[Any]) -> Any:
        dy, largest, place, to, at, right, below, bias, left, columns, pools = _pointers(
            context, builder, signature, values
        )
        lane_mask = _prefix_mask(builder, columns)
        gradient = _load(builder, builder.gep(dy, [place]))
        which = builder.load(builder.gep(largest, [place]), align=4, typ=INDEX_VECTOR)

        def where(number: int) -> Any:
            return builder.icmp_signed("==", which, INDEX_VECTOR([number] * LANES))

        def write(number: int, step: Any) -> None:
            destination = builder.gep(to, [builder.add(at, step)])
            _masked_store(builder, builder.select(where(number), gradient, ZEROS), destination, lane_mask)

        write(0, WORD(0))
        with builder.if_then(pools):
            write(1, right)
            write(2, below)
            write(3, builder.add(below, right))
        sums = builder.gep(bias, [left])
        added = builder.select(where(ZEROED), ZEROS, gradient)
        _masked_store(builder, builder.fadd(_load(builder, sums), added), sums, lane_mask)
        return context.get_dummy_value()

    return signature, generate


@cast(Callable[[F], F], njit)
def multiply(
    c: F32, columns: int, a: F32, places: I64, a_segment: int, a_step: int, b: F32, b_segment: int, b_step: int,
    segments: int, length: int, scale: np.float32, adds: bool,
) -> None:  # fmt: skip
    """``c[m, n] = scale * sum(a[places[m] + s * a_segment + i * a_step] * b[s * b_segment + i * b_step + n])``.

    Args:
        c: The output, row-major.
        columns: Number of columns of ``c`` and ``b``.
        a: The left operand.
        places: The offsets of its rows.
        a_segment: Stride between the segments of a row.
        a_step: Stride within a segment.
        b: The right operand, which must be followed by ``LANES`` readable values.
        b_segment: Stride between the segments of its rows.
        b_step: Stride between its rows.
        segments: Number of segments.
        length: Length of each segment.
        scale: Factor applied to the product.
        adds: Whether to add the product to ``c`` instead of overwriting it.
    """
    left = 0
    while left < columns:  # range() with a variable step could raise
        rows, row = ROWS if columns - left > LANES else NARROW, 0
        while row < len(places):
            _tile(
                c, row * columns + left, columns, a, places, row, a_segment, a_step, b, left, b_segment, b_step,
                segments, length, min(rows, len(places) - row), columns - left, scale, adds,
            )  # fmt: skip
            row += rows
        left += 2 * LANES


def compile_products() -> None:
    """Compile ``multiply`` before its callers, which would otherwise force it to be inlined like themselves."""
    signature = types.void(
        FLOAT_ARRAY,
        INT64,
        FLOAT_ARRAY,
        INT64[::1],
        INT64,
        INT64,
        FLOAT_ARRAY,
        INT64,
        INT64,
        INT64,
        INT64,
        types.float32,
        types.boolean,
    )
    dispatcher = cast(Any, multiply)
    dispatcher.compile(signature)
    dispatcher.disable_compile()
