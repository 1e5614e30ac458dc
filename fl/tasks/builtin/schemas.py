"""The inputs and classes of the built-in tasks' exports, for the centre, which does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.predict.manifest import Input, Manifest
from fl.tasks import registry
from fl.tasks.builtin.tabular_data import TabularData


def schema_of(name: str, options: Mapping[str, Any], agreed: Mapping[str, Any]) -> Manifest | None:
    """Return the schema of a task's export; ``None`` if its options do not determine it.

    Args:
        name: The task's name.
        options: Its options in the run file.
        agreed: The options that the sites have computed together.
    """
    if name == "tabular":
        task = registry.create(name, options).with_options(agreed)
        assert isinstance(task, TabularData)
        return Manifest(task=name, inputs=task._manifest_inputs(), classes=task.classes)
    classes = tuple(range(10) if name == "digits" else {**options, **agreed}.get("classes", ()))
    inputs = {
        "digits": Input(name="images", kind="tensor", shape=(8, 8), dtype="float32"),
        "images": Input(name="image", kind="image"),
        "text": Input(name=options.get("text", "text"), kind="text"),
    }
    return Manifest(task=name, inputs=(inputs[name],), classes=classes) if classes and name in inputs else None
