"""Stores the result of a masked training, so that a repeated attempt masks it with new keys instead of training again.

It replaces only ``compute`` in the pipeline, so every check of the new attempt still applies. The file is encrypted
with AES-256-GCM, and the inputs of the training are its associated data: for any other input it does not decrypt.
``edge.runner.state.stored_update`` stores it between tasks, compares the code and the policy, and erases it.
It refers to the training's site state by the fingerprint of the version that the earlier attempt has stored.

Guarantee: of the attempts in which one stored update is masked, at most one can be unmasked. A new training may still
give the same numbers. See "Stored updates" in ``docs/design/secure-aggregation.md``.
"""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import json
import logging
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from fl.config import to_dict
from fl.data import data_warnings
from fl.errors import StorageError, TaskError
from fl.protocol.operations import with_opening
from fl.secagg.config import RoundConfig
from fl.secagg.parameters import exclude_each_other
from fl.secagg.site_state import NONCE_BYTES
from fl.system.handles import Closing
from fl.tasks.data import fingerprints
from fl.tasks.interface.state import StateArrays
from fl.tasks.runtime.file_changes import metadata_digest
from fl.worker import state_file
from fl.worker.job import Result, WorkerJob
from fl.worker.state_store import Content, StateStore
from fl.worker.state_versions import StoredState
from fl.worker.update_slot import UPDATE, Offer

log = logging.getLogger(__name__)

FORMAT = "fedfleet kept update 2"
STORED_BYTES_PER_S = 100e6
"""A training that produces its update faster than this is cheaper to repeat than to store in every round."""
_TAG_BYTES = 16
_BLOCK_BYTES = 1 << 20
_RESULT_FIELDS = ("num_examples", "metrics", "effort", "rows", "is_counted", "withheld")


class EncryptedUpdate(Closing):
    """The stored update for a request of the stage ``mask``. A new one is written while it is masked, until ``close``.

    Args:
        store: Has the files of ``fl.worker.update_slot``.
        offer: The runner's limits.
        key: 32 secret bytes.
    """

    def __init__(self, store: StateStore, offer: Offer, key: bytes) -> None:
        self._store = store
        self._offer = offer
        self._key = key
        self._round: tuple[str, int, str, str] | None = None
        self._cohort: list[str] = []
        self._new: tuple[bytes, dict[str, StateArrays], dict[str, Any]] | None = None
        """The arguments of ``_write`` for a result that waits for ``keep``."""
        self._writing: Future[None] | None = None
        self.is_reused = False

    def close(self) -> None:
        """Wait until a new update is on disk, which must precede the reply."""
        if self._writing:
            self._writing.result()

    def accept(self, config: RoundConfig, cohort: Collection[str], model_digest: bytes) -> None:
        """Record the attempt as the protocol has verified it, because the request's own numbers are not signed."""
        self._round = config.run_id, config.round, config.schema, model_digest.hex()
        self._cohort = sorted(cohort)

    def result(self, job: WorkerJob, compute: Callable[[WorkerJob], Result]) -> Result:
        """Return the stored result if it may be used, or else compute the result for ``keep``.

        Raises:
            TaskError: If there is none, and this process may not train.
        """
        inputs = self._inputs(job)
        if inputs and (stored := self._reuse(job, inputs)):
            log.info("round %d: masking the update of an earlier attempt", job.request.round)
            self.is_reused = True
            return stored
        if not self._offer.may_train:
            raise TaskError("the kept update does not fit this attempt", public=True)
        self.erase()
        began = time.monotonic()
        with data_warnings.collect() as warnings:
            result = compute(job)
        if inputs:
            self._prepare(inputs, result, warnings, time.monotonic() - began)
        return result

    def keep(self, state_fingerprint: str) -> None:
        """Start writing a new result, once its site state is stored. Without site state, the fingerprint is empty."""
        if self._new is None:
            return
        inputs, values, facts = self._new
        self._new = None
        writer = ThreadPoolExecutor(1, "stored update")
        self._writing = writer.submit(self._write, inputs, values, facts | {"state": state_fingerprint})
        writer.shutdown(wait=False)

    def erase(self) -> None:
        """Delete the file."""
        self._store.delete(UPDATE)

    def _inputs(self, job: WorkerJob) -> bytes | None:
        """Return a digest of what the training depends on; ``None`` if a change of the data could be missed."""
        assert self._round
        data = metadata_digest(job.site.data_dir) if job.site.data_dir else ""
        if data is None:
            data_warnings.log_once("updates are not kept for a repeated attempt: the dataset has too many files")
            return None
        request = dataclasses.replace(with_opening(job.request, {}), attempt=0)
        described = [FORMAT, self._round, dataclasses.asdict(request), to_dict(job.training), job.site.split, data]
        state = job.site.state
        described.append(state.fingerprint if isinstance(state, StoredState) else "")
        return hashlib.sha256(json.dumps(described, sort_keys=True).encode()).digest()

    def _prepare(self, inputs: bytes, result: Result, warnings: list[data_warnings.DataWarning], took_s: float) -> None:
        assert result.arrays is not None
        size_bytes = sum(array.nbytes for array in result.arrays.values())
        if took_s < size_bytes / STORED_BYTES_PER_S:
            return
        if size_bytes > self._offer.max_bytes:
            data_warnings.log_once("updates are not kept for a repeated attempt: too little disk or scratch space")
            return
        recording = fingerprints.active_recording.get()
        facts = {
            "cohorts": [self._cohort],
            "result": {name: getattr(result, name) for name in _RESULT_FIELDS},
            "warnings": [dataclasses.astuple(warning) for warning in warnings],
            "fingerprint": recording.fingerprint if recording else "",
        }
        self._new = inputs, {"update": result.arrays}, copy.deepcopy(facts)

    def _reuse(self, job: WorkerJob, inputs: bytes) -> Result | None:
        """Return the stored result, and repeat the other effects of its training."""
        values = state_file.decode(_decrypt(self._key, inputs, self._store.read(UPDATE)), is_authenticated=True)
        if values is None:
            return None
        facts = json.loads(values["facts"]["json"].tobytes())
        if not all(exclude_each_other(cohort, self._cohort) for cohort in facts["cohorts"]):
            return None
        state = job.site.state
        if isinstance(state, StoredState):
            state.resumed = state.versions.find(facts["state"]) if facts["state"] else None
            if state.resumed is None:
                return None
        if self._cohort not in facts["cohorts"]:
            facts["cohorts"].append(self._cohort)
            self._write(inputs, values, facts)
        for message, public in facts["warnings"]:
            data_warnings.warn(message, public=public)
        if recording := fingerprints.active_recording.get():
            recording.fingerprint = facts["fingerprint"]
        return Result(arrays=values["update"], **facts["result"])

    def _write(self, inputs: bytes, values: dict[str, StateArrays], facts: dict[str, Any]) -> None:
        text = json.dumps(facts, default=lambda number: number.item())  # a task's metric may be a NumPy scalar
        values = values | {"facts": {"json": np.frombuffer(text.encode(), np.uint8)}}
        chunks = state_file.encode(values, is_authenticated=True)
        try:
            self._store.write(UPDATE, _encrypt(self._key, inputs, chunks))
        except StorageError as err:
            log.warning("the update is not kept for a repeated attempt: %s", err.message)
            self.erase()  # an earlier file does not list this cohort


def _encrypt(key: bytes, inputs: bytes, chunks: Iterable[bytes | memoryview]) -> Iterator[bytes | memoryview]:
    """Yield the nonce, the ciphertext and the tag, in blocks that are valid until the next is requested."""
    buffer = memoryview(bytearray(_BLOCK_BYTES + _TAG_BYTES))
    nonce = os.urandom(NONCE_BYTES)
    encryptor = Cipher(algorithms.AES(key), modes.GCM(nonce)).encryptor()
    encryptor.authenticate_additional_data(inputs)
    yield nonce
    for chunk in chunks:
        for start in range(0, len(chunk), _BLOCK_BYTES):
            size_bytes = encryptor.update_into(chunk[start : start + _BLOCK_BYTES], buffer)
            yield buffer[:size_bytes]
    yield encryptor.finalize()
    yield encryptor.tag


def _decrypt(key: bytes, inputs: bytes, content: Content | None) -> bytes | None:
    """Return the plaintext; ``None`` if the file is missing or damaged, or was written for other inputs."""
    if content is None or len(content) < NONCE_BYTES + _TAG_BYTES:
        return None
    view = memoryview(content)
    mode = modes.GCM(bytes(view[:NONCE_BYTES]), bytes(view[-_TAG_BYTES:]))
    decryptor = Cipher(algorithms.AES(key), mode).decryptor()
    decryptor.authenticate_additional_data(inputs)
    plaintext = decryptor.update(view[NONCE_BYTES:-_TAG_BYTES])
    try:
        decryptor.finalize()
    except InvalidTag:
        return None
    return plaintext
