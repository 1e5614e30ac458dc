"""Notices that a script has run without the GPU that its site gives to tasks, and reacts as a task does.

The script's process is asked, because its environment may have another framework than the site's. The device of its
weights proves nothing, because a script may choose the CPU.
"""

from __future__ import annotations

import importlib.util

from fl.data import data_warnings
from fl.errors import ConfigError
from fl.system.gpu import assigned_gpu
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime import device
from fl.tasks.script.messages import Message


def is_expected(training: TrainingConfig) -> bool:
    """Return whether the script should be able to use a GPU."""
    return assigned_gpu.is_assigned() if training.device == "auto" else training.device != "cpu"


def check(training: TrainingConfig, result: Message) -> None:
    """Warn if the script could not use the expected GPU.

    Raises:
        ConfigError: Instead, if ``training.device`` names a GPU.
    """
    if not is_expected(training):
        return
    has_gpu = result.header.get("has_gpu")
    if has_gpu is None and importlib.util.find_spec("torch"):  # the script has no framework that it can ask
        has_gpu = device.available() != ["cpu"]
    if has_gpu is not False:
        return
    if training.device != "auto":
        problem = f"training.device is {training.device}, but the script cannot use the site's GPU"
        raise ConfigError(problem, hint='set it to "auto", or at the site: fl site conformance', public=True)
    data_warnings.warn(assigned_gpu.UNUSABLE, public=assigned_gpu.UNUSABLE)
