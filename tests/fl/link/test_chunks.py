"""File chunks have the same wire format as protobuf's."""

import random

import pytest
from google.protobuf.message import DecodeError

from fl.link.chunks import DataPiece, decode, encode
from fl.link.link_pb2 import FileAsk, FilePiece


@pytest.mark.parametrize("size", [0, 1, 2**14 - 1, 2**14, 123_457, 2**20, 2**21 - 1, 2**21])
def test_chunks_are_compatible_with_protobuf_in_both_directions(size):
    data = random.Random(size).randbytes(size)
    raw = FilePiece(data=data).SerializeToString()
    assert encode(DataPiece(data)) == raw
    assert bytes(decode(raw).data) == data
    ask = encode(FilePiece(ask=FileAsk(offset=3)))
    assert decode(ask + raw) == decode(raw + ask) == FilePiece(ask=FileAsk(offset=3), data=data)


def test_a_truncated_chunk_is_refused():
    with pytest.raises(DecodeError):
        decode(encode(DataPiece(bytes(2**20)))[:-1])
