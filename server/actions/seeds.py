"""Draws the seed of a deployed training.

Two trainings from the same model whose cohorts differ by one site reveal that site's update, so the sites hold the
second for their owners (``fl.secagg.differencing``). With a new seed, most trainings start from another model.
"""

from __future__ import annotations

import dataclasses
import secrets

from fl.runfile import RunConfig
from fl.runfile.marked_defaults import is_written

SEED_BITS = 31
"""The seed is public. It fits every generator, and every reader of JSON."""


def with_drawn_seed(config: RunConfig) -> RunConfig:
    """Give a training a new seed, unless it has a written one. Other runs start from no model, and stay repeatable."""
    if is_written(config.run.seed) or not config.kind.has_rounds:
        return config
    return dataclasses.replace(config, run=dataclasses.replace(config.run, seed=draw()))


def draw() -> int:
    """Return a new seed."""
    return secrets.randbits(SEED_BITS)
