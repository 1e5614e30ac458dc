"""Checks that a model file of the task ``text`` is used with the options that trained it. Needs no torch.

The tensors show the rank, the layers and the trained factors. ``alpha`` leaves no trace in them, so the centre records
it in the file's header. In the base's digest it would change the digests of stored files.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.arrays import ArrayFile, Arrays, Layout
from fl.config.task_specs import spec_of
from fl.errors import ConfigError, FaultError, JournalError, TaskError

HEADER = "fedfleet.lora"
"""Key in the header of a model file: ``task`` and ``alpha`` as JSON. ``alpha`` is null for a subclass's default."""

NEW_HEAD = "the head of task.base has pretrained layers that fit this task, but they would start from random weights"

_PEFT_HINT = "merge it into its base model with peft's merge_and_unload(), save that, and name the folder in task.base"

Shapes = Mapping[str, Sequence[int]]


def is_built_in_text(table: Mapping[str, Any]) -> bool:
    """Whether a ``[task]`` table names ``text`` itself."""
    return spec_of(table).outcome == "classes_or_text"


def as_header(table: Mapping[str, Any], layout: Layout) -> dict[str, str]:
    """Return the header fields for a run's model; none unless it consists of the adapters of ``text``."""
    rank = _rank(dict(layout.entries))
    if rank is None or "base" not in table:
        return {}
    default = 2 * rank if is_built_in_text(table) else None
    return {HEADER: json.dumps({"task": table["name"], "alpha": table.get("alpha") or default})}


def check_head(model: Any) -> None:
    """Raise a ``FaultError`` if an initial model has discarded a pretrained head. Later models load the run's own."""
    if getattr(model, "_has_discarded_head", False):
        raise FaultError(
            NEW_HEAD,
            hint="set task.keep_head = true to keep them, which sends them to the centre, or false for a new head",
            public=True,
            key="task.keep_head",
        )


def refuse_peft_folder(path: Path) -> None:
    """Refuse the output of peft's ``save_pretrained`` as ``run.initial_model``, with a ``ConfigError``."""
    folder = path.parent if path.stem == "adapter_model" else path
    if (folder / "adapter_config.json").is_file():
        raise ConfigError(
            f"run.initial_model is {path}, which is a PEFT adapter, not the model file of a run",
            hint=_PEFT_HINT,
            key="run.initial_model",
        )


def check_table(table: Mapping[str, Any], file: ArrayFile) -> None:
    """Refuse a ``[task]`` table whose ``alpha`` is not the file's, with a ``ConfigError``."""
    if (trained := _read_header(file)) is None:
        return
    alpha = table.get("alpha")
    if alpha is None and is_built_in_text(table):
        alpha = trained.usual_alpha
    if None in (alpha, trained.alpha) and table["name"] != trained.task:
        return  # only the sites can import a subclass to find its default
    if alpha != trained.alpha:
        raise trained.mismatch(ConfigError, alpha or "unset")


def check_task(task: Any, file: ArrayFile) -> None:
    """Refuse a task object whose ``alpha`` is not the file's, with a ``TaskError``."""
    if not hasattr(task, "lora_factors") or (trained := _read_header(file)) is None:
        return
    trained_alpha = trained.alpha
    if trained_alpha is None:
        if not trained.task.endswith(f":{type(task).__name__}"):
            return
        trained_alpha = dataclasses.replace(task, alpha=type(task).alpha).alpha
    alpha = task.alpha or trained.usual_alpha
    if alpha != (trained_alpha or trained.usual_alpha):
        raise trained.mismatch(TaskError, alpha)


def check_tensors(task: Any, model: Any, arrays: Arrays) -> None:
    """Raise a ``TaskError`` that names the option in which stored adapters differ from those of a task's model."""
    if not hasattr(task, "lora_factors"):
        return
    stored = dict(Layout.of(arrays).entries)
    if any(name.startswith("base_model.") and name.endswith(".lora_A.weight") for name in stored):
        raise TaskError("the model is a PEFT adapter, not the model file of a run", hint=_PEFT_HINT, public=True)
    trained = {name: tensor.shape for name, tensor in model.named_parameters() if task.role(name, tensor) != "frozen"}
    if "settings" in stored or not (_rank(stored) and _rank(trained)):  # a whole state_dict has the frozen factors too
        return
    options = _options(trained)
    for key, value in _options(stored).items():
        if value != options[key]:
            raise TaskError(
                f"task.{key} is {json.dumps(options[key])}, but the model was trained with {json.dumps(value)}",
                hint=f"set task.{key} = {json.dumps(value)}, or train a new model",
                public=True,
                key=f"task.{key}",
            )


@dataclasses.dataclass(frozen=True)
class _Trained:
    task: str
    alpha: Any
    usual_alpha: int

    def mismatch(self, kind: type[ConfigError | TaskError], alpha: float | str) -> Exception:
        fix = f"set task.alpha = {self.alpha}" if self.alpha else "leave task.alpha out"
        return kind(
            f"task.alpha is {alpha}, but the model was trained with {self.alpha or 'the default'}",
            hint=f"{fix}, because another value rescales the adapters",
            key="task.alpha",
        )


def _read_header(file: ArrayFile) -> _Trained | None:
    if HEADER not in file.metadata or (rank := _rank(dict(file.layout.entries))) is None:
        return None
    try:
        fields = json.loads(file.metadata[HEADER])
        return _Trained(str(fields["task"]), fields["alpha"], 2 * rank)
    except (ValueError, TypeError, KeyError, RecursionError) as err:
        raise JournalError(f"{file.path}: {HEADER} in its header is damaged", hint="fl model download") from err


def _rank(shapes: Shapes) -> int | None:
    factors = (shape for name, shape in shapes.items() if name.startswith("peft.") and ".lora_B." in name)
    return next((shape[1] for shape in factors if len(shape) == 2), None)


def _options(shapes: Shapes) -> dict[str, Any]:
    layers = [name.partition(".lora_B.")[0] for name in shapes if ".lora_B." in name]
    return {
        "rank": _rank(shapes),
        "lora_factors": "both" if any(".lora_A." in name for name in shapes) else "B",
        "target_modules": sorted({layer.rpartition(".")[2] for layer in layers}),
    }
