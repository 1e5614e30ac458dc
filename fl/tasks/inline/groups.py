"""The argument ``group`` of ``Task.from_datasets``: whom each example belongs to."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from fl.data import data_warnings
from fl.data.tables import patients
from fl.errors import TaskError

Keys = npt.NDArray[Any]

UNNAMED = "the data frame has a column that identifies patients, so one patient's rows would be in both sets"


def read(group: Any, data: Any, num_examples: int, where: str) -> Keys:
    """Return each example's group, from a column's name, a function of the data, or the values themselves.

    Raises:
        TaskError: Naming ``where``, unless every example has one.
    """
    if isinstance(group, str):
        frame = _frame_of(data)
        if frame is None or list(frame.columns).count(group) != 1:
            hint = "for other data, pass a function of the data that returns each example's group"
            raise TaskError(f"{where} is not a data frame with one column {group}", hint=hint, public=True)
        keys = np.asarray(frame[group])
    else:
        keys = np.asarray(group(data) if callable(group) else group)
    if keys.shape != (num_examples,):
        raise TaskError(f"group does not have one value for each example of {where}", public=True)
    if keys.dtype.kind not in "biu" and any(map(_is_missing, keys.tolist())):
        raise TaskError(f"{where} has an example without a group", hint="fill it in, or drop its row")
    return keys.astype(str) if keys.dtype == object else keys


def _is_missing(key: object) -> bool:
    return str(key).strip() in ("", "None", "nan", "NaT", "<NA>")


def _frame_of(data: Any) -> Any:
    inputs = data[0] if isinstance(data, tuple) and data else data
    return inputs if hasattr(inputs, "columns") and hasattr(inputs, "to_numpy") else None


def patient_column(data: Any, used: tuple[Any, ...]) -> str:
    """Return a data frame's column that is named like a patient's identifier, repeats, and is not ``used``."""
    frame = _frame_of(data)
    for name in () if frame is None else frame.columns:
        if name not in used and patients.is_usual_name(name):
            keys = [str(key) for key in np.asarray(frame[name]).tolist() if not _is_missing(key)]
            if 2 < len(set(keys)) < len(keys):  # two values are a flag
                return str(name)
    return ""


def refuse_unnamed(column: str) -> None:
    """Refuse to split rows one by one although ``column`` shows that they belong together."""
    data_warnings.refuse(
        f"{UNNAMED} ({column})",
        public=UNNAMED,
        hint="name it with group= in from_datasets, or drop it from the frame if the rows are independent",
    )


def check_disjoint(training: Keys, evaluation: Keys) -> None:
    """Refuse a group that has examples in both sets."""
    if np.isin(evaluation, training).any():
        problem = "a group has examples in both train and evaluation, so the metrics would be too good"
        data_warnings.refuse(problem, public=problem, hint="divide the data by group, or leave evaluation out")
