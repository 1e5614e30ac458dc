"""Refuses untested versions of Flower, which pip installs with only a warning if it is asked to upgrade ``flwr``."""

from __future__ import annotations

import os
import sys

from fl.errors import ConfigError

SUPPORTED = ("1.41.0", "1.42.0")
"""The versions that the tests have passed on, oldest first."""

TRIAL_ENV_VAR = "FEDFLEET_FLOWER"
"""Names one more version to accept; ``make flower`` sets it."""


def require_supported_flower() -> None:
    """Raise a ``ConfigError`` unless the installed Flower is supported. This does not import Flower."""
    import importlib.metadata  # not at the top, where it would slow down --help

    installed = importlib.metadata.version("flwr")
    if installed not in (*SUPPORTED, os.environ.get(TRIAL_ENV_VAR)):
        raise ConfigError(
            f"flwr {installed} in {sys.prefix} is not supported; fedfleet needs flwr {' or '.join(SUPPORTED)}",
            hint=f"pip install flwr=={SUPPORTED[-1]}",
        )
