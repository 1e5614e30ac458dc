"""Sends values over a socket. Tensors bypass pickle, and arrive directly in their final memory, which may be pinned."""

from __future__ import annotations

import contextlib
import io
import pickle
import socket
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor

_LENGTH_BYTES = 8


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        import torch

        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._torch = torch
        self.tensors: dict[int, tuple[Tensor, Tensor]] = {}
        """By ID: the original, so that the ID stays taken, and a version without gaps in its memory."""

    def persistent_id(self, value: Any) -> Any:
        torch = self._torch
        if not isinstance(value, torch.Tensor):
            return None
        if not value.is_cpu or value.grad_fn is not None:
            raise pickle.PicklingError("a tensor is on a GPU, or is part of a graph")
        is_plain = type(value) is torch.Tensor and value.layout == torch.strided and not vars(value)
        if not is_plain or value.is_nested or value.is_quantized or value.requires_grad or not value.numel():
            return None
        if id(value) not in self.tensors:
            dense = value if value.is_contiguous() else value.clone()  # which keeps a format such as channels_last
            self.tensors[id(value)] = value, dense.resolve_conj().resolve_neg()
        _, dense = self.tensors[id(value)]
        return id(value), tuple(dense.shape), dense.stride(), dense.dtype


class _Unpickler(pickle.Unpickler):
    def __init__(self, header: bytearray, connection: socket.socket, *, pin_memory: bool) -> None:
        super().__init__(io.BytesIO(header))
        self._connection = connection
        self._pin_memory = pin_memory
        self._tensors: dict[int, Tensor] = {}

    def persistent_load(self, description: Any) -> Tensor:
        key, shape, strides, dtype = description
        if key not in self._tensors:
            self._tensors[key] = self._empty(shape, dtype).as_strided_(shape, strides)
            _fill(self._connection, _memory_of(self._tensors[key]))
        return self._tensors[key]

    def _empty(self, shape: tuple[int, ...], dtype: Any) -> Tensor:
        import torch

        if self._pin_memory:
            with contextlib.suppress(RuntimeError):  # pinned memory is exhausted
                return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=True)
        return torch.empty(shape, dtype=dtype, device="cpu")


def encode(value: Any) -> list[memoryview]:
    """Return the parts of a message. This is separate from ``send``, so that a failure leaves the stream intact."""
    file = io.BytesIO()
    pickler = _Pickler(file)
    pickler.dump(value)
    header = file.tell().to_bytes(_LENGTH_BYTES) + file.getbuffer()
    return [memoryview(header), *(_memory_of(dense) for _, dense in pickler.tensors.values())]


def send(connection: socket.socket, parts: list[memoryview]) -> None:
    """Send the result of ``encode``."""
    for part in parts:
        connection.sendall(part, socket.MSG_NOSIGNAL)


def receive(connection: socket.socket, *, pin_memory: bool = False) -> Any:
    """Return the next value, or raise ``EOFError`` if the peer has ended."""
    length = bytearray(_LENGTH_BYTES)
    _fill(connection, memoryview(length))
    header = bytearray(int.from_bytes(length))
    _fill(connection, memoryview(header))
    return _Unpickler(header, connection, pin_memory=pin_memory).load()


def _memory_of(dense: Tensor) -> memoryview:
    import torch

    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8).numpy().data


def _fill(connection: socket.socket, buffer: memoryview) -> None:
    while buffer:
        received_bytes = connection.recv_into(buffer, 0, socket.MSG_WAITALL)  # without the GIL until the end
        if not received_bytes:
            raise EOFError
        buffer = buffer[received_bytes:]
