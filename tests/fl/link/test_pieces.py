"""Pieces of files are on the wire what protobuf makes of them."""

import random

import pytest
from google.protobuf.message import DecodeError

from fl.link.link_pb2 import FileAsk, FilePiece
from fl.link.pieces import DataPiece, decode, encode


@pytest.mark.parametrize("size", [0, 1, 2**14 - 1, 2**14, 123_457, 2**20, 2**21 - 1, 2**21])
def test_either_end_may_be_protobufs(size):
    data = random.Random(size).randbytes(size)
    raw = FilePiece(data=data).SerializeToString()
    assert encode(DataPiece(data)) == raw
    assert bytes(decode(raw).data) == data
    ask = encode(FilePiece(ask=FileAsk(offset=3)))
    assert decode(ask + raw) == decode(raw + ask) == FilePiece(ask=FileAsk(offset=3), data=data)


def test_a_piece_that_is_cut_short_is_refused():
    with pytest.raises(DecodeError):
        decode(encode(DataPiece(bytes(2**20)))[:-1])
