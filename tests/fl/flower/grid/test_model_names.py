"""Large files are named and verified by their BLAKE3."""

import contextlib
import hashlib

import numpy as np
import pytest
from blake3 import blake3

from fl.arrays import ArrayFile, Layout, shared_vector, write_arrays
from fl.flower.grid import files
from fl.flower.grid.model_names import ModelNames
from fl.flower.wire.messages import file_named, with_file
from fl.link.files import DamagedError, PartialFile
from fl.protocol.port import Reply, Request
from fl.secagg.vector_file import VectorFile
from fl.system.files.digests import is_intact
from fl.system.files.hashes import MIN_BLAKE3_BYTES

REQUEST = Request(phase="train", round=1, attempt=1, seed=0)


def blake3_of(path):
    return f"blake3:{blake3(path.read_bytes()).hexdigest()}"


def write_model(path, size=MIN_BLAKE3_BYTES // 4, **options):
    return write_arrays(path, Layout((("w", (size,)),)), [np.arange(size)], durable=False, **options)


def test_a_group_id_names_a_file_by_either_digest():
    model, update = "blake3:" + "a" * 64, "b" * 64
    group = with_file("3 bytes 5 5", model)
    assert file_named(group) == model
    assert with_file(group, "") == "3 bytes 5 5"
    assert file_named(with_file(group, update)) == update
    assert file_named(with_file(group, "blake3:" + update)) == "blake3:" + update


@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_resumed_transfer_is_verified(tmp_path, is_damaged):
    digest = write_model(tmp_path / "sent", algorithm="blake3")
    assert digest == blake3_of(tmp_path / "sent")
    content = bytearray((tmp_path / "sent").read_bytes())
    content[500] ^= is_damaged
    with contextlib.closing(PartialFile(tmp_path / digest, digest)) as file:
        file.write(bytes(content[:1000]))
    with contextlib.closing(PartialFile(tmp_path / digest, digest)) as file:
        file.write(bytes(content[1000:]))
        with pytest.raises(DamagedError) if is_damaged else contextlib.nullcontext():
            file.finish()
    assert (tmp_path / digest).exists() != is_damaged
    assert is_damaged or is_intact(tmp_path / digest, digest)


@pytest.mark.parametrize("is_recorded", [False, True])
@pytest.mark.parametrize(("size", "is_large"), [(MIN_BLAKE3_BYTES // 4, True), (MIN_BLAKE3_BYTES // 4 - 1, False)])
def test_only_a_large_model_has_a_blake3(tmp_path, size, is_large, is_recorded):
    path = tmp_path / "model"
    sha256 = write_model(path, size)
    names = ModelNames(lambda _: sha256 if is_recorded else "", lambda _: "")
    with ArrayFile(path) as model:
        assert names.of(model) == (blake3_of(path) if is_large else sha256)


def test_a_damaged_model_keeps_the_digest_of_the_journal(tmp_path):
    path = tmp_path / "model"
    sha256 = write_model(path)
    path.write_bytes(path.read_bytes()[:-1] + b"x")
    with ArrayFile(path) as model:
        assert ModelNames(lambda _: sha256, lambda _: "").of(model) == sha256


@pytest.mark.parametrize("session", ["sha256", "blake3"])
@pytest.mark.parametrize("link", ["sha256", "blake3"])
def test_a_masked_vector_is_uploaded_under_a_digest_that_the_link_knows(tmp_path, session, link):
    vector = np.arange(100, dtype="<u4")
    with files.use_blob_store(files.SiteBlobStore(tmp_path / "model", tmp_path / "reply")):
        written = files.vector_writer()([vector[:30], vector[30:]], session)
        digest, _ = files.write_attachment(Reply(site="a", request=REQUEST, vector=written), algorithm=link)
    assert (tmp_path / "reply").read_bytes() == vector.tobytes()
    is_blake3 = session == link == "blake3"
    assert digest == (blake3_of(tmp_path / "reply") if is_blake3 else hashlib.sha256(vector).hexdigest())


def test_the_beginning_of_a_refused_vector_is_deleted(tmp_path):
    with files.use_blob_store(files.SiteBlobStore(tmp_path / "model", tmp_path / "reply")):
        assert isinstance(files.vector_writer()([np.arange(9, dtype="<u4")], "sha256"), VectorFile)
        assert files.write_attachment(Reply(site="a", request=REQUEST)) == ("", "")
    assert not list(tmp_path.iterdir())


def test_arrays_share_their_vector_only_if_they_are_all_of_it_in_order():
    vector = np.arange(10, dtype=np.float32).copy()
    arrays = Layout((("a", (2, 2)), ("marker", (0,)), ("b", (6,)))).split(vector)
    assert shared_vector(arrays) is vector
    for other in (
        dict(reversed(arrays.items())),
        {"a": arrays["a"]},
        arrays | {"a": arrays["a"].T},
        arrays | {"b": arrays["b"] + 1},
        arrays | {"c": np.ones(1, np.float32)},
    ):
        assert shared_vector(other).tolist() == [value for array in other.values() for value in array.ravel()]
