"""Builds a task's model without the memory of its tensors."""

from __future__ import annotations

from fl.tasks.base import Task


def can_build(task: Task) -> bool:
    """Run ``model`` on torch's meta device. A sound model fails there too if it reads the values of a tensor."""
    try:
        import torch

        with torch.device("meta"):
            task.model()
    except Exception:
        return False
    return True
