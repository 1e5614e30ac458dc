"""What a task provides for ``fl model export``: the result of ``Task.serving_module``."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.predict.manifest import Input as Input

if TYPE_CHECKING:
    from torch import nn
    from torch.utils.data import Dataset

Examples = tuple[Mapping[str, Any], "Dataset[Any]"]
"""The same synthetic records twice: as a request provides them, by input name, and as evaluation reads them."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class ServingModule:
    """A trained model together with its preprocessing, and the description of its inputs and outputs.

    Attributes:
        module: Takes one batched tensor for each of ``inputs``, in order. It returns logits ``(N, C)`` if there are
            ``classes``, otherwise predictions ``(N,)`` in the target's unit. ``torch.export`` must be able to trace it.
        inputs: The input schema.
        stack_inputs: Whether ``module`` takes all inputs as the columns of one float64 tensor ``(N, len(inputs))``.
            Use it for tables, because tracing hundreds of separate inputs takes minutes.
        target: The name of what is predicted.
        classes: The classes, in the order of the logits; empty for regression.
        examples: Builds synthetic records, given an empty temporary directory. The export fails unless the ONNX file
            predicts for them what the task's evaluation does. Without it, the file is only compared with ``module``.
            The file stores some of the records as its self-test, so they must not be real.
        parser: The options with which prediction reads files, as JSON data.
        tokenizer: For a text input: the content of ``tokenizer.json``.
    """

    module: nn.Module
    inputs: tuple[Input, ...]
    stack_inputs: bool = False
    target: str = ""
    classes: tuple[str | int | float | bool, ...] = ()
    examples: Callable[[Path], Examples] | None = None
    parser: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    tokenizer: str = ""
