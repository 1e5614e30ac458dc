"""What a task provides for ``fl model export``: the result of ``Task.serving_module``."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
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
        module: Takes one batched tensor for each of ``inputs``, in order. It returns a tensor of any shape with the
            rows on axis 0, or a tuple or dictionary of them. ``torch.export`` must be able to trace it.
        inputs: The input schema.
        stack_inputs: Whether ``module`` takes all inputs as the columns of one float64 tensor ``(N, len(inputs))``.
            Use it for tables, because tracing hundreds of separate inputs takes minutes.
        target: The name of what is predicted.
        classes: The classes, in the order of the logits; empty for regression. The logits are the output named
            ``logits``, or else the first, with the classes on axis 1 or else on the last axis.
        is_multilabel: Whether a row can have several of the classes: a sigmoid replaces the softmax.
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
    is_multilabel: bool = False
    examples: Callable[[Path], Examples] | None = None
    parser: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    tokenizer: str = ""

    @classmethod
    def from_example(
        cls,
        model: nn.Module,
        example: Any,
        *,
        classes: Sequence[str | int | float | bool] = (),
        target: str = "",
        is_multilabel: bool = False,
        variable_axes: Mapping[str, Sequence[int]] | bool | None = None,
    ) -> ServingModule:
        """Describe a model by one example input. Only its shapes and types are used, so it may be a real record.

        Args:
            model: The trained model. Requests must have the preprocessing that its dataset applies.
            example: One input without the batch axis: a tensor or array, named ``input``; a tuple of them, named
                ``input_0`` and so on; or a dictionary.
            classes: As in the class.
            target: As in the class.
            is_multilabel: As in the class.
            variable_axes: The axes of the example that may have any length, by input name. ``True`` is the first axis
                of every input, and ``False`` none. By default, sequences of tokens and the inputs of recurrent
                networks may have any length if the model allows it.

        Raises:
            TaskError: If the example is not numeric, or the model fails on it.
        """
        from fl.tasks.export.inputs import ExampleModule

        module = ExampleModule(model, example)
        inputs = module.describe(variable_axes)
        names = tuple(name.item() if hasattr(name, "item") else name for name in classes)
        return cls(module=module, inputs=inputs, classes=names, target=target, is_multilabel=is_multilabel)
