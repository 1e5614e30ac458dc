"""The seed of a site's training: public in a simulation, and secret for custom code at a deployed site.

The key of a run comes from ``edge.runner.state.run_secrets``. See "Secret generators" in
``docs/design/tasks-at-sites.md``.
"""

from __future__ import annotations

import hashlib
import json

import numpy as np

from fl import seeding
from fl.arrays import Arrays
from fl.config import to_dict
from fl.system.standalone.fedfleet_generators import subkey
from fl.tasks.interface.site import Site
from fl.tasks.interface.training import TrainingConfig


def of_training(site: Site, round_seed: int, arrays: Arrays, training: TrainingConfig, effort: float = 1.0) -> int:
    """Return the seed with which a site trains from ``arrays``.

    A secret one depends on all of the arguments, because equal noise on two different updates cancels in their
    difference.
    """
    if not site._run_secret:
        return seeding.derive(round_seed, site.id)
    settings = json.dumps([to_dict(training), site.num_rounds, float(effort)], sort_keys=True)
    return seeding.SecretSeed.of(subkey(site._run_secret, site.round, round_seed, _digest(arrays), settings))


def _digest(arrays: Arrays) -> bytes:
    digest = hashlib.sha256()
    for name in sorted(arrays):
        digest.update(repr((name, arrays[name].shape)).encode())
        digest.update(np.ascontiguousarray(arrays[name]).data)
    return digest.digest()
