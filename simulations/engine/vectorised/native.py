"""Numba kernels that train a small network with SGD (``train``) and shuffle its examples (``draw``).

For a small network, dispatching a dozen torch operations takes longer than computing the step, and convolution outputs
make a round trip through memory between them. Here one call trains a site from its first batch to its last, with the
weights and one image in the CPU cache and no synchronisation between sites. ``machine_code`` compiles the kernels once
per machine, and ``network`` calls them without the Numba runtime, so they must not raise or allocate.

Every layer is a convolution with an optional ReLU and optional 2 × 2 max pooling. A linear layer is a 1 × 1 convolution
over an image as wide as the batch. Images and their gradients are stored channels-last with the zero padding that the
convolution needs. Weights are stored as ``(height, width, in, out)``.

Shape suffixes: N examples, K sites, E epochs, S steps, B batch size, F input features, P parameters. Arrays are flat:
``at_SKB`` stores ``at[s, k, b]`` at index ``(s * K + k) * B + b``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar, cast

import numba
import numpy as np
import numpy.typing as npt
from numba import njit, types

from fl.arrays import F32, I64
from simulations.engine.vectorised.products import LANES, activate, activate_backward, compile_products, multiply
from simulations.engine.vectorised.target import WORDS

F = TypeVar("F", bound=Callable[..., Any])
I32 = npt.NDArray[np.int32]

OPTIONS: dict[str, Any] = {
    # Allow fused multiply-add, but do not reorder sums, and keep propagating NaN.
    "fastmath": {"contract", "nsz"},
    "error_model": "numpy",
}

NUMBA, TYPES = cast(tuple[Any, Any], (numba, types))
"""Untyped aliases, because Numba's type annotations are incomplete and partly wrong."""

carray = NUMBA.carray

inlined: Callable[[F], F] = njit(forceinline=True, **OPTIONS)

ZERO, ONE = np.float32(0), np.float32(1)


@inlined
def _activate_image(layer: Any, wide: int, y: F32, bias: F32, to: F32, largest: I32) -> None:
    """Apply the bias, ReLU and pooling to one image's products, and write the next layer's input."""
    outputs, by, to_row = layer.outputs, 1 + layer.is_pooled, layer.y_row
    rectifies, pools = layer.is_rectified != 0, layer.is_pooled != 0
    row = layer.row * outputs
    for i in range(layer.high):
        for j in range(wide):
            at, out_at, place = (i * row + j * outputs) * by, i * to_row + j * outputs, (i * wide + j) * outputs
            for left in range(0, outputs, LANES):
                activate(
                    y, at + left, outputs, row, bias, left, to, out_at + left, largest, place + left, outputs - left,
                    rectifies, pools,
                )  # fmt: skip


@inlined
def _activate_image_backward(layer: Any, wide: int, dy: F32, largest: I32, to: F32, bias: F32) -> None:
    """Backpropagate through pooling and ReLU into the zero-padded gradient of the products."""
    outputs, by, pools = layer.outputs, 1 + layer.is_pooled, layer.is_pooled != 0
    row, step = layer.gradient.b_segment, layer.gradient.b_step
    for i in range(layer.high):
        for j in range(wide):
            at, place = (i * row + j * step) * by, (i * wide + j) * outputs
            for left in range(0, outputs, LANES):
                activate_backward(
                    dy, largest, place + left, to, at + left, step, row, bias, left, outputs - left, pools
                )


@inlined
def _transpose(m: F32, rows: int, columns: int, to: F32) -> None:
    if rows > columns:  # the longer loop inside
        for column in range(columns):
            source, destination = m[column:], to[column * rows :]
            for row in range(rows):
                destination[row] = source[row * columns]
    else:
        for row in range(rows):
            source, destination = m[row * columns :], to[row:]
            for column in range(columns):
                destination[column * rows] = source[column]


@inlined
def _loss(outputs_BC: F32, classes: int, targets_B: I64, count: int, gradient_BC: F32) -> tuple[float, int]:
    """Return the summed cross entropy and the number of correct predictions, and write the mean loss's gradient."""
    loss, hits, part = 0.0, 0, ONE / np.float32(count)
    for b in range(count):
        row, out, target = gradient_BC[b * classes :], outputs_BC[b * classes :], targets_B[b]
        max_logit, best = out[0], 0
        for n in range(1, classes):
            if out[n] > max_logit:
                max_logit, best = out[n], n
        total = ZERO
        for n in range(classes):
            row[n] = np.exp(out[n] - max_logit)
            total += row[n]
        loss += np.log(total) + max_logit - out[target]
        hits += best == target
        scale = part / total
        for n in range(classes):
            row[n] *= scale
        row[target] -= part
    return loss, hits


@inlined
def _update_velocity(
    w: F32, start: F32, v: F32, momentum: np.float32, decay: np.float32, proximal_mu: np.float32
) -> None:
    """Update the velocity with momentum, weight decay and the FedProx term, before the loss gradient is added."""
    for n in range(len(v)):
        v[n] = momentum * v[n] + decay * w[n] + proximal_mu * (w[n] - start[n])


@inlined
def _apply_velocity(w: F32, v: F32, rate: np.float32) -> None:
    for n in range(len(w)):
        w[n] -= rate * v[n]


# Explicit loops, because each slice assignment takes Numba half a second to compile.


@inlined
def _fill(to: F32, size: int, value: np.float32) -> None:
    for n in range(size):
        to[n] = value


@inlined
def _copy_example(layer: Any, example: F32, features: int, x: F32) -> None:
    """Copy an example into the zero-padded input buffer."""
    length = layer.x_length
    for row in range(features // length):
        from_, to = example[row * length :], x[layer.x_first + row * layer.x_row :]
        for n in range(length):
            to[n] = from_[n]


class Memory(NamedTuple):
    """A site's scratch buffers. Their offsets are in ``Geometry.begins``.

    Attributes:
        x: The inputs of all layers, and the output of the last.
        y: One image's products, or a batch's transposed gradients.
        dy: The gradient of one image's products.
        transposed: A transposed weight for the backward pass, or a transposed input gradient.
        bias_gradient: The gradient of a bias.
        zeros: Zeros, for layers without a bias.
        here: The gradient of a layer's output.
        there: The gradient of its input.
        largest: Pooling indices; see ``products.activate``.
        targets: The batch's class labels.
    """

    x: F32
    y: F32
    dy: F32
    transposed: F32
    bias_gradient: F32
    zeros: F32
    here: F32
    there: F32
    largest: I32
    targets: I64


@inlined
def _product(
    c: F32, columns: int, a: F32, places: I64, it: Any, rows: int, length: int, b: F32, scale: np.float32, adds: bool
) -> None:
    rows_of_a = places[it.places : it.places + rows]
    multiply(
        c, columns, a, rows_of_a, it.a_segment, it.a_step, b, it.b_segment, it.b_step, it.segments, length, scale, adds
    )


@inlined
def _forward(layer: Any, memory: Memory, w_P: F32, places: I64, count: int) -> None:
    """Run one layer's forward pass on a batch."""
    go, bias_at = layer.forward, layer.weight + layer.pixels * layer.channels * layer.outputs
    bias = w_P[bias_at:] if layer.has_bias else memory.zeros
    images, rows, wide = (1, count, count) if layer.is_linear else (count, go.rows, layer.wide)
    for image in range(images):
        x, y = memory.x[layer.x + image * layer.x_size :], memory.x[layer.y + image * layer.y_size + layer.y_first :]
        _product(memory.y, layer.outputs, x, places, go, rows, go.length, w_P[layer.weight :], ONE, False)
        _activate_image(layer, wide, memory.y, bias, y, memory.largest[layer.largest + image * layer.left :])


@inlined
def _backward(
    layer: Any, memory: Memory, w_P: F32, into_P: F32, scale: np.float32, places: I64, count: int, dy: F32, dx: F32
) -> None:
    """Add a layer's scaled gradient to ``into_P``, and write the input gradient to ``dx`` unless that is empty."""
    back, gradient_product, is_wanted = layer.back, layer.gradient, len(dx) > 0
    size = layer.channels * layer.outputs
    if is_wanted and not layer.is_linear:  # flip the kernel, and transpose each position to (out, in)
        for pixel in range(layer.pixels):
            to = memory.transposed[(layer.pixels - 1 - pixel) * size :]
            _transpose(w_P[layer.weight + pixel * size :], layer.channels, layer.outputs, to)
    _fill(memory.dy, layer.dy_size, ZERO)
    _fill(memory.bias_gradient, layer.outputs, ZERO)
    images, wide, length = (1, count, count) if layer.is_linear else (count, layer.wide, gradient_product.length)
    for image in range(images):
        largest, left = memory.largest[layer.largest + image * layer.left :], dy[image * layer.left :]
        _activate_image_backward(layer, wide, left, largest, memory.dy[layer.dy_first :], memory.bias_gradient)
        if is_wanted and layer.is_linear:  # transpose the gradients, which are much smaller than the weight
            _transpose(memory.dy, count, layer.outputs, memory.y)
            rows = places[back.places : back.places + back.rows]
            multiply(
                memory.transposed,
                count,
                w_P[layer.weight :],
                rows,
                0,
                1,
                memory.y,
                0,
                count,
                1,
                layer.outputs,
                ONE,
                False,
            )
            _transpose(memory.transposed, layer.channels, count, dx)
        elif is_wanted:
            to = dx[image * back.rows * layer.channels :]
            _product(to, layer.channels, memory.dy, places, back, back.rows, back.length, memory.transposed, ONE, False)
        x = memory.x[layer.x + image * layer.x_size :]
        _product(
            into_P[layer.weight :],
            layer.outputs,
            x,
            places,
            gradient_product,
            gradient_product.rows,
            length,
            memory.dy[layer.dy_first :],
            scale,
            True,
        )
    if layer.has_bias:
        bias_gradient = into_P[layer.weight + layer.pixels * size :]
        for n in range(layer.outputs):
            bias_gradient[n] += scale * memory.bias_gradient[n]


@inlined
def _train_site(
    layers: Any, places: I64, memory: Memory, start_P: F32, w_P: F32, v_P: F32, inputs_NF: F32, features: int,
    targets_N: I64, at_SKB: I64, batch: int, counts_SK: I64, sites: int, k: int, steps: int, measured: int,
    rate: np.float32, momentum: np.float32, decay: np.float32, proximal_mu: np.float32,
) -> tuple[float, int, bool]:  # fmt: skip
    """Train one site, updating ``w_P``. Return loss and hits from step ``measured`` on, and if targets are valid."""
    buffer_a, buffer_b, targets = memory.here, memory.there, memory.targets
    classes, output_at = layers[-1].outputs, layers[-1].y
    is_plain = momentum == ZERO and decay == ZERO and proximal_mu == ZERO
    loss, hits = 0.0, 0
    for step in range(steps):
        row = step * sites + k
        count = counts_SK[row]
        for b in range(count):
            example = at_SKB[row * batch + b]
            _copy_example(layers[0], inputs_NF[example * features :], features, memory.x[b * layers[0].x_size :])
            targets[b] = targets_N[example]
            if not 0 <= targets[b] < classes:
                return loss, hits, False
        for number in range(len(layers)):
            _forward(layers[number], memory, w_P, places, count)
        more = _loss(memory.x[output_at:], classes, targets, count, buffer_a)
        if step >= measured:
            loss, hits = loss + more[0], hits + more[1]
        for number in range(len(layers) - 1, -1, -1):
            layer = layers[number]
            at, end = layer.weight, layer.weight + layer.outputs * (layer.pixels * layer.channels + layer.has_bias)
            # With plain SGD, a linear layer's step is one product that updates the parameters directly. Otherwise the
            # gradient is accumulated in the velocity, which then updates the parameters.
            is_direct = is_plain and layer.is_linear != 0
            if not is_direct:
                _update_velocity(w_P[at:end], start_P[at:end], v_P[at:end], momentum, decay, proximal_mu)
            into_P, scale = (w_P, -rate) if is_direct else (v_P, ONE)
            _backward(layer, memory, w_P, into_P, scale, places, count, buffer_a, buffer_b if number else buffer_b[:0])
            if not is_direct:
                _apply_velocity(w_P[at:end], v_P[at:end], rate)
            buffer_a, buffer_b = buffer_b, buffer_a
    return loss, hits, True


ANY = 1 << 40
"""A nominal length for arrays whose length is never read."""


def train(
    layers: Any, places: Any, begins: Any, order_P: Any, sizes: Any, start_P: Any, inputs_NF: Any, targets_N: Any,
    at_SKB: Any, counts_SK: Any, steps_K: Any, measured_K: Any, constants: Any, moved_KP: Any, losses_K: Any,
    hits_K: Any, share: Any, numbers: Any, largest: Any, targets_B: Any,
) -> bool:  # fmt: skip
    """Train every n-th site. Sites share no state, so threads can call this concurrently.

    Args:
        layers: See ``geometry.Geometry``.
        places: See ``geometry.Geometry``.
        begins: See ``geometry.Geometry``.
        order_P: See ``geometry.Geometry``.
        sizes: The numbers of layers, parameters, features, examples per batch and sites.
        start_P: The initial parameters, in torch's order.
        inputs_NF: The examples of all sites, channels-last.
        targets_N: Their class labels.
        at_SKB: Example indices per step and site.
        counts_SK: The batch size per step and site; further indices are padding.
        steps_K: Each site's number of steps.
        measured_K: The first step that counts towards each site's metrics.
        constants: The learning rate, momentum, weight decay and FedProx's mu.
        moved_KP: Output: each site's update.
        losses_K: Output: each site's summed loss.
        hits_K: Output: each site's number of correct predictions.
        share: The first site to train, and the stride n.
        numbers: Scratch memory, sized by ``Geometry.begins``.
        largest: Scratch memory, sized by ``Geometry.largest``.
        targets_B: Scratch memory for one batch's labels.

    Returns:
        Whether all targets are valid classes. If not, the outputs must be discarded.
    """
    depth, size, features, batch, sites, k = sizes[0], sizes[1], sizes[2], sizes[3], sizes[4], share[0]
    at = carray(numbers, ANY)
    memory = Memory(
        at[begins[0] :], at[begins[1] :], at[begins[2] :], at[begins[3] :], at[begins[4] :], at[begins[5] :],
        at[begins[6] :], at[begins[7] :], carray(largest, ANY), carray(targets_B, ANY),
    )  # fmt: skip
    ready_P, w_P, v_P = at[begins[8] :], at[begins[9] :], at[begins[10] :]
    _fill(at, begins[11], ZERO)
    for place in range(size):
        ready_P[order_P[place]] = start_P[place]
    while k < sites:
        for place in range(size):
            w_P[place], v_P[place] = ready_P[place], ZERO
        losses_K[k], hits_K[k], is_good = _train_site(
            carray(layers, depth), carray(places, ANY), memory, ready_P, w_P, v_P, carray(inputs_NF, ANY), features,
            carray(targets_N, ANY), carray(at_SKB, ANY), batch, carray(counts_SK, ANY), sites, k, steps_K[k],
            measured_K[k], constants[0], constants[1], constants[2], constants[3],
        )  # fmt: skip
        if not is_good:
            return False
        for place in range(size):
            w_P[place] -= ready_P[place]
        for place in range(size):
            moved_KP[k * size + place] = w_P[order_P[place]]
        k += share[1]
    return True


AHEAD, LOW = 397, 0xFFFFFFFF


def draw(sizes: Any, seeds_K: Any, state: Any, orders_KEN: Any) -> bool:
    """Shuffle each site's examples for each epoch, exactly as ``torch.randperm`` does with the same seed.

    Torch's generator is the Mersenne Twister (Matsumoto and Nishimura 1998) with a 32-bit seed; only the state words
    that are drawn are regenerated here. It shuffles from the front (``randperm_cpu`` in ATen). Callers must verify the
    result against torch first.

    Args:
        sizes: The numbers of sites, epochs and examples.
        seeds_K: Each site's seed.
        state: Scratch memory for ``WORDS`` values.
        orders_KEN: Output: the permutations.

    Returns:
        Always true.
    """
    epochs, size, at = sizes[1], sizes[2], 0
    for k in range(sizes[0]):
        word, last = 0, seeds_K[k] & LOW
        state[0] = last
        for i in range(1, WORDS):
            last = (1812433253 * (last ^ last >> 30) + i) & LOW
            state[i] = last
        for _ in range(epochs):
            for i in range(size):
                orders_KEN[at + i] = i
            for i in range(size - 1):
                after = word + 1 if word + 1 < WORDS else 0
                ahead_index = word + AHEAD if word + AHEAD < WORDS else word + AHEAD - WORDS
                mixed = state[word] & 0x80000000 | state[after] & 0x7FFFFFFF
                drawn = state[ahead_index] ^ mixed >> 1 ^ (mixed & 1) * 0x9908B0DF
                state[word] = drawn
                word = after
                drawn ^= drawn >> 11
                drawn ^= drawn << 7 & 0x9D2C5680
                drawn ^= drawn << 15 & 0xEFC60000
                drawn ^= drawn >> 18
                other = i + drawn % (size - i)
                orders_KEN[at + i], orders_KEN[at + other] = orders_KEN[at + other], orders_KEN[at + i]
            at += size
    return True


def compiled(functions: Mapping[str, Sequence[Any]]) -> Iterator[tuple[str, Any]]:
    """Compile the named functions as C callbacks that take pointers to the given dtypes. This is slow."""
    compile_products()
    for name, kinds in functions.items():
        pointers = [TYPES.CPointer(NUMBA.from_dtype(np.dtype(kind))) for kind in kinds]
        yield name, NUMBA.cfunc(TYPES.boolean(*pointers), **OPTIONS)(globals()[name])
