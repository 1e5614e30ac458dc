"""Whether this container was given a GPU, which its devices do not show if the runtime has failed to pass them on."""

from __future__ import annotations

import os
from pathlib import Path

VARIABLE = "FEDFLEET_HAS_GPU"
"""Set to 1 in a task pod that requests a GPU, by the site's chart in mode ``warm``, and in ``compose.yaml``."""
DEVICES = Path("/dev")

UNUSABLE = "the site gave the task a GPU that torch cannot use, so it runs on a CPU; at the site: fl site conformance"
DRIVER_FAILS = "the GPU's driver is too old for this build of torch or does not start, so the task runs on a CPU"
NO_KERNELS = "this build of torch has no kernels for the GPU, so the task runs on a CPU"
WARNINGS = (UNUSABLE, DRIVER_FAILS, NO_KERNELS)
"""The warnings about an unusable GPU. They depend on no record."""
LOG_PREFIX = "computing on the CPU instead of the GPU"
"""Starts the longer form of these warnings in the site's log."""


def is_assigned() -> bool:
    """Return whether tasks here are meant to use a GPU."""
    if VARIABLE in os.environ:
        return os.environ[VARIABLE] == "1"
    # An owner may add a GPU to compose.yaml without the variable. Its device file stays when the access is lost.
    return "FEDFLEET_COMPOSE" in os.environ and any(DEVICES.glob("nvidia[0-9]*"))
