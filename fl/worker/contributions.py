"""The site's half of ``fl.protocol.contributors``: adds the tally to a masked result, and conceals what it lacks."""

from __future__ import annotations

import base64
import dataclasses
import json
import os
from collections.abc import Mapping, Sequence

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from fl.metrics import pooled
from fl.protocol import contributors, metric_parts
from fl.protocol.contributors import Key, Part
from fl.protocol.operations import RunQuery, opening_of
from fl.secagg import sidevector
from fl.secagg.config import RoundConfig
from fl.secagg.site_state import NONCE_BYTES
from fl.updates import LocalUpdate
from fl.worker.job import WorkerJob


class Contribution:
    """The site's contribution to one masked sum.

    Attributes:
        token: After ``apply``, the groups that the site contributes to, encrypted for the site itself. Its length does
            not depend on them. Empty if the sum counts no contributors.
    """

    def __init__(self, job: WorkerJob) -> None:
        self._job = job
        self.token = ""

    def apply(self, config: RoundConfig, update: LocalUpdate) -> LocalUpdate:
        """Return the update that is masked. The noise of a private sum already hides whether a site contributes."""
        if self._job.private:
            return update
        if isinstance(self._job.operation, RunQuery):
            return self._of_query(update)
        return self._of_side(config.metrics, update)

    def _of_query(self, update: LocalUpdate) -> LocalUpdate:
        query = self._job.query
        if not (parts := query.parts):
            return update
        tally, concealed = self._tally(parts, query.contributions(update.vector_P.astype(np.int64)))
        vector_P = np.concatenate([update.vector_P, np.array(tally, np.float32)])
        return dataclasses.replace(update, vector_P=vector_P, concealed=concealed)

    def _of_side(self, names: tuple[str, ...], update: LocalUpdate) -> LocalUpdate:
        if not (tally_names := metric_parts.tally_names(names)):
            return update
        num_classes = round(update.metrics.get(pooled.OUTPUTS, 0))
        unused_classes = set(map(pooled.class_sum_name, range(num_classes, pooled.MAX_CLASSES)))

        def is_sent(name: str) -> bool:
            return name in unused_classes or sidevector.has_value(name, update.metrics, update.num_examples)

        parts = metric_parts.of_side(names)
        flags = [[any(map(is_sent, group)) for group in part.groups] for part in parts]
        tally, concealed = self._tally(parts, flags)
        metrics = {**update.metrics, **dict(zip(tally_names, tally, strict=True))}
        return dataclasses.replace(update, metrics=metrics, concealed_metrics=frozenset(concealed))

    def _tally(self, parts: Sequence[Part[Key]], flags: Sequence[Sequence[bool]]) -> tuple[list[int], list[Key]]:
        """Return the tally and the numbers to conceal, given whether the site contributes to each group."""
        job = self._job
        assert job.secure
        cipher = AESGCM(job.secure.derive_key(job.site.id, b"fedfleet contribution"))
        opening = opening_of(job.request)
        opened = set(opening.get(contributors.PARTS, ()))
        counted = _decrypt(cipher, opening.get(contributors.TOKENS, {}).get(job.site.id, ""))
        current = {}
        tally: list[int] = []
        concealed: list[Key] = []
        for part, own_flags in zip(parts, flags, strict=True):
            own = current[part.name] = list(map(int, own_flags))
            is_revealed = counted.get(part.name) == own if part.name in opened else all(own)
            tally += [int(not is_revealed), *own]
            if not is_revealed:
                concealed += part.span
        self.token = _encrypt(cipher, current)
        return tally, concealed


def _encrypt(cipher: AESGCM, flags: Mapping[str, list[int]]) -> str:
    nonce = os.urandom(NONCE_BYTES)
    text = json.dumps(flags, separators=(",", ":"))
    return base64.b64encode(nonce + cipher.encrypt(nonce, text.encode(), None)).decode()


def _decrypt(cipher: AESGCM, token: str) -> dict[str, list[int]]:
    """Return nothing for a token that is missing or not this site's, so that the opened parts are concealed."""
    try:
        data = base64.b64decode(token)
        flags: dict[str, list[int]] = json.loads(cipher.decrypt(data[:NONCE_BYTES], data[NONCE_BYTES:], None))
    except (InvalidTag, ValueError):
        return {}
    return flags
