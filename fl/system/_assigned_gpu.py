"""Whether this container was given a GPU, which its devices do not show if the runtime has failed to pass them on."""

from __future__ import annotations

import os

VARIABLE = "FEDFLEET_HAS_GPU"
"""Set to 1 in a task pod that requests a GPU, and by the site's chart in mode ``warm``."""

UNUSABLE = "the site gave the task a GPU that torch cannot use, so it runs on a CPU; at the site: fl site conformance"
"""A warning that depends on no record."""


def is_assigned() -> bool:
    """Return whether tasks here are meant to use a GPU."""
    return os.environ.get(VARIABLE) == "1"
