"""What a site stores beside a personalised model, so that its owner can evaluate and export it without the centre."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path
from typing import Any

import numpy as np

from fl.config import load, to_dict
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.errors import ConfigError
from fl.metrics.operating_point import OperatingPoint, of_header
from fl.tasks.base import Site, Task
from fl.tasks.interface.state import SiteState
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.registry import BUILT_IN

RESULT = "personalised-model-description"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Description:
    """How a personalised model was trained. A task's process writes it, so a reader must not trust its code name."""

    task: dict[str, Any]
    """The ``[task]`` table, including the result of global standardisation."""

    training: TrainingConfig

    site: Site
    """The site as the task saw it, which determines its evaluation set."""

    is_baseline: bool = False
    """Whether the site has trained the model alone, for ``[baseline]``."""

    operating_point: OperatingPoint | None = None
    """That of such a model, if its run has ``evaluation.threshold_for``."""

    @property
    def method(self) -> str:
        """The personalisation method, or ``baseline``."""
        if self.is_baseline:
            return "baseline"
        return self.training.personalisation.method if self.training.personalisation else "local tensors"


def save_description(
    task: Task, site: Site, training: TrainingConfig, *, is_baseline: bool = False, point: OperatingPoint | None = None
) -> None:
    """Save the description among the results of the site's state."""
    task = getattr(task.model, "__self__", task)  # the simulator may wrap a task to poison its data
    path = f"{type(task).__module__}:{type(task).__qualname__}"
    name = next((name for name, built_in in BUILT_IN.items() if built_in == path), path)
    fields = {
        "task": {**to_dict(task), "name": name},
        "training": to_dict(training),
        "site": {key: getattr(site, key) for key in _PLAIN_FIELDS},
        "data_dir": site.data_dir,
        "columns": site.task.encode(),
        "access": site.access.encode(),
        "is_baseline": is_baseline,
        **(point.as_header() if point else {}),
    }
    arrays = {"json": np.frombuffer(json.dumps(fields, default=str).encode(), np.uint8)}
    site.state.save_result(RESULT, arrays if site.examples is None else {**arrays, "examples": site.examples})


def read_description(state: SiteState) -> Description | None:
    """Return the saved description; ``None`` if there is none, or it is damaged."""
    arrays = state.result(RESULT) or {}
    try:
        fields = json.loads(arrays["json"].tobytes())
        site = Site(
            **{key: fields["site"][key] for key in _PLAIN_FIELDS},
            data_dir=Path(fields["data_dir"]) if fields["data_dir"] else None,
            examples=arrays.get("examples"),
            task=SiteTask.decode(fields["columns"]),
            access=DataAccess.decode(fields["access"], ignores_unknown=True),
        )
        task = {**fields["task"], "name": str(fields["task"]["name"])}
        training = load(TrainingConfig, fields["training"], table="training")
        return Description(
            task=task,
            training=training,
            site=site,
            is_baseline=bool(fields.get("is_baseline")),
            operating_point=of_header(fields),
        )
    except (KeyError, TypeError, ValueError, RecursionError, ConfigError):
        return None


_PLAIN_FIELDS = ("id", "partition_id", "num_partitions", "secret", "split", "round")
