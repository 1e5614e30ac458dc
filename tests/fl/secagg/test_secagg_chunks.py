"""Large vectors: masked chunk by chunk, added from files, decoded in place, and hashed with BLAKE3."""

import dataclasses
import functools
import hashlib
import json
import tracemalloc

import numpy as np
import pytest
from blake3 import blake3

from fl.secagg import masking
from fl.secagg.aggregator import AggregatorSession
from fl.secagg.errors import ModelMismatchError, UpdateError, VectorError
from fl.secagg.profiles import WIDE_CLIP
from fl.secagg.receipt import verify_receipt
from fl.secagg.roster import read_roster
from fl.secagg.vector_file import VectorFile
from fl.secagg.vectors import vector_digest
from tests.support.errors import raises_error
from tests.support.secagg.federation import AUTHORITY, SERVER, Federation

CHUNK = 1 << 16
"""The smallest that is aligned in a 16-bit ring."""
SHAPES = {
    "one tensor": {"sizes": (3 * CHUNK,), "clips": (0.9,)},
    "two ranges": {"sizes": (CHUNK + 5, 0, CHUNK - 4), "clips": (0.5, 1.0, 2.0)},
    "buffers": {
        "sizes": (7, CHUNK - 1, 11, CHUNK + 1, 3, 100),
        "clips": (WIDE_CLIP, 1.0, WIDE_CLIP, 0.5, WIDE_CLIP, 1.0),
        "wide": (0, 2, 4),
    },
    "only the placeholder follows": {"sizes": (CHUNK, 9), "clips": (1.0, WIDE_CLIP), "wide": (1,)},
    "a norm": {"sizes": (2 * CHUNK + 1,), "clips": (1.0,), "l2_clip": 20.0},
}


@dataclasses.dataclass
class WithFiles(Federation):
    """Its sites write their vectors to files, and hash with the session's algorithm."""

    directory: object = None

    def new_server(self, **changes):
        config = self.config(**changes)
        model = vector_digest(self.model, algorithm=config.algorithm)
        options = {"authority": AUTHORITY.public, "identity": SERVER, "sites": self.names, "threads": 1}
        return AggregatorSession(config, self.roster, model=model, **options)

    def local_model(self, name):
        return dataclasses.replace(
            super().local_model(name),
            digest_with=lambda algorithm: vector_digest(self.model, algorithm=algorithm),
            write_vector=functools.partial(VectorFile.write, self.directory / name),
        )


@pytest.mark.parametrize("profile", ["standard", "packed16"])
@pytest.mark.parametrize("shape", SHAPES)
def test_chunks_and_files_give_the_bytes_and_the_result_of_whole_vectors(tmp_path, monkeypatch, shape, profile):
    settings = SHAPES[shape] | {"profile": profile}
    parameters = sum(settings["sizes"])
    whole = Federation(4, parameters, settings=settings)
    expected = whole.run({"mask": whole.names[:1]})
    monkeypatch.setattr(masking, "CHUNK", CHUNK)
    chunked = WithFiles(4, parameters, settings=settings, directory=tmp_path)
    result = chunked.run({"mask": whole.names[:1]})

    for name in result.survivors:
        assert (tmp_path / name).read_bytes() == whole.vectors[name].tobytes()
    assert chunked.replies == whole.replies
    assert (result.mean_P.tobytes(), result.side) == (expected.mean_P.tobytes(), expected.side)
    if "l2_clip" not in settings:
        clips_P = np.repeat(settings["clips"], settings["sizes"])
        updates = np.array([whole.updates[name] for name in result.survivors], np.float64)
        weights = [whole.weight(name) for name in result.survivors]
        mean_P = np.average(np.clip(updates, -clips_P, clips_P), axis=0, weights=weights)
        bound_P = whole.bound(result.survivors) / settings["clips"][0] * np.where(clips_P == WIDE_CLIP, 0, clips_P)
        assert (np.abs(result.mean_P - mean_P) <= bound_P + 2e-7).all()
        assert result.side.clipped == np.count_nonzero(np.abs(updates) > clips_P.astype(np.float32))


def test_a_value_that_is_not_finite_in_a_late_chunk_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(masking, "CHUNK", CHUNK)
    federation = WithFiles(3, 3 * CHUNK, directory=tmp_path)
    name = federation.names[0]
    federation.updates[name][CHUNK + 1] = np.nan
    federation.play_until("mask")
    with pytest.raises(UpdateError, match="NaN or infinity"):
        federation.site_handles(name, federation.server.request_for(name))


@pytest.mark.parametrize("extra_bytes", [-4, 1])
def test_a_file_of_another_length_leaves_the_sum_unchanged(tmp_path, extra_bytes):
    federation = WithFiles(4, directory=tmp_path)
    federation.play_until("mask")
    liar = federation.names[0]
    reply = federation.site_handles(liar, federation.server.request_for(liar))
    content = reply.vector.path.read_bytes()
    reply.vector.path.write_bytes((content + b"x")[: len(content) + extra_bytes])
    with pytest.raises(VectorError, match="bytes"):
        federation.server.receive(liar, reply.payload, reply.vector)
    assert federation.server.sum_vector is None


def test_a_blake3_session_signs_blake3_digests_and_has_receipts_of_version_2(tmp_path):
    federation = WithFiles(3, settings={"digest": "blake3"}, directory=tmp_path)
    result = federation.run()
    np.testing.assert_allclose(result.mean_P, federation.expected_mean(result.survivors), atol=1e-6)
    for name, vector in federation.vectors.items():
        assert blake3(vector.path.read_bytes()).digest() in federation.replies["mask"][name]
    roster = read_roster(federation.roster, authority=AUTHORITY.public)
    findings = verify_receipt(result.receipt, roster, federation.roster)
    assert findings.model == blake3(federation.model.tobytes()).digest()
    assert findings.result == blake3(result.mean_P.tobytes()).digest()
    assert f"BLAKE3 digest {findings.model.hex()}" in " ".join(findings.in_words())
    assert json.dumps("fl-secagg-receipt/v2").encode() in result.receipt


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_file_that_was_uploaded_under_another_algorithm_is_hashed_again(tmp_path, is_changed):
    federation = WithFiles(3, settings={"digest": "blake3"}, directory=tmp_path)
    federation.play_until("mask")
    name = federation.names[0]
    reply = federation.site_handles(name, federation.server.request_for(name))
    content = bytearray(reply.vector.path.read_bytes())
    content[0] ^= is_changed
    reply.vector.path.write_bytes(content)
    uploaded = VectorFile(reply.vector.path, hashlib.sha256(content).hexdigest())
    if is_changed:
        with raises_error(VectorError, "vector_differs"):
            federation.server.receive(name, reply.payload, uploaded)
    else:
        assert federation.server.receive(name, reply.payload, uploaded)


def test_a_site_checks_the_model_with_the_algorithm_of_the_proposal():
    federation = Federation(3, settings={"digest": "blake3"})  # its server announces a SHA-256
    federation.play_until("mask")
    name = federation.names[0]
    model = dataclasses.replace(
        federation.local_model(name), digest_with=lambda algorithm: vector_digest(federation.model, algorithm=algorithm)
    )
    with raises_error(ModelMismatchError, "digest_differs"):
        federation.sites[name].handle(federation.server.request_for(name), model=model)


def test_a_whole_round_allocates_one_vector(tmp_path, monkeypatch):
    monkeypatch.setattr(masking, "CHUNK", CHUNK)
    sizes = (10, 4_000_000, 10)
    settings = {"sizes": sizes, "clips": (WIDE_CLIP, 1.0, WIDE_CLIP), "wide": (0, 2)}
    federation = WithFiles(3, sum(sizes), settings=settings, directory=tmp_path)
    tracemalloc.start()
    try:
        federation.run()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 1.25 * federation.model.nbytes
