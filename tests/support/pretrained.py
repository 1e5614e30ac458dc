"""Pretrained models for heavy tests."""

import pytest

from fl.errors import TaskError
from fl.tasks import hub


def pretrained(name):
    """Return the folder of a model of the Hugging Face Hub, or skip the test if it cannot be downloaded."""
    try:
        return hub.download(name)
    except TaskError as err:
        pytest.skip(err.message)
