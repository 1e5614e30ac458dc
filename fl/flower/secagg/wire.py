"""The message format shared by ``SecAggWorkflow`` and ``secagg_mod``."""

from __future__ import annotations

import numpy as np
from flwr.app import ArrayRecord, RecordDict

from fl.arrays import F32, Layout
from fl.flower.node import STAGE_RECORD
from fl.secagg.errors import UpdateError

RECORD = STAGE_RECORD
"""Name of the record that carries the protocol messages, next to the app's own records."""

VECTOR = "fedfleet.vector"
"""Name of the record with the masked vector."""

TERMS = "privacy"
"""Key in ``RECORD`` of a private round: the run and its terms, as JSON."""

COUNT = "count"
"""Key in ``RECORD`` of a sum that reveals only the sites' total number of examples."""

TRAIN = "train"
"""Prefix of the message types for training."""


def is_training(message_type: str) -> bool:
    """Return whether a message type is ``train`` or ``train.<action>``."""
    return message_type.partition(".")[0] == TRAIN


def model_of(content: RecordDict, what: str) -> tuple[str, ArrayRecord]:
    """Return the name and the record of the only ArrayRecord in a message.

    Raises:
        UpdateError: If there is none, or more than one.
    """
    found = list(content.array_records.items())
    if len(found) != 1:
        raise UpdateError(f"{what} has {len(found)} ArrayRecords, secure aggregation needs exactly one")
    return found[0]


def layout_of(model: ArrayRecord) -> Layout:
    """Return a model's names and shapes, without decoding its arrays."""
    return Layout(tuple((name, tuple(array.shape)) for name, array in model.items()))


def float32(model: ArrayRecord) -> dict[str, F32]:
    """Convert a model to float32, the form that both the server and the sites hash."""
    return {name: np.asarray(array.numpy(), np.float32) for name, array in model.items()}
