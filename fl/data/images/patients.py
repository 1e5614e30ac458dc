"""Refuses a label table that identifies patients, if a run without ``task.group`` would put one in both sets."""

from __future__ import annotations

import dataclasses
from pathlib import Path

from fl.data import data_warnings
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.data.images import label_table
from fl.data.images.label_table import Columns
from fl.data.tables import holdout_rows, words

_USUAL_NAMES = ("patient", "patientid", "subject", "subjectid", "caseid", "lesionid")
"""Without case and separators."""


@dataclasses.dataclass(frozen=True)
class _Patients:
    column: str = ""
    training: tuple[str, ...] = ()
    """The patient of each file that has one, unless ``holdout.column`` marks it."""
    test: tuple[str, ...] = ()


def check_unused_column(path: Path, test: Path | None, columns: Columns, own: SiteTask) -> None:
    """Check a label table, and the table of the test set if there is one; ``own`` is the site's column mapping."""
    holdout = columns.holdout
    if not (holdout.splits_by_hash or holdout.column or test):
        return
    found = _read(path, columns, own)
    held_out = _read(test, columns, own).training if test else found.test
    is_repeated = len(set(found.training)) < len(found.training)
    if not ((holdout.splits_by_hash and is_repeated) or set(found.training) & set(held_out)):
        return
    risk = "so one patient's images would be used for both training and evaluation"
    finding = f"{path} has a column {found.column} that is not used, {risk}"
    public = f"the label table identifies patients but task.group is not set, {risk}"
    fix = 'set task.group to that column (fl data inspect at the site shows it), or to "" if the images are independent'
    may_be_motif = words.normalise(found.column) == "subject" and not any(map(str.isdigit, "".join(found.training)))
    if may_be_motif:
        data_warnings.warn(f"{finding}; {fix}", public=f"{public}; {fix}")
    else:
        data_warnings.refuse(finding, public=public, hint=fix, key="task.group")


def _read(path: Path, columns: Columns, own: SiteTask) -> _Patients:
    names = label_table.usual_columns(label_table.column_names(path, columns, own), _USUAL_NAMES)
    name = next((name for name in names if name not in (columns.file, columns.label)), None)
    if name is None:
        return _Patients()
    # The values stay at the site, so the owner's list of columns does not apply.
    access = DataAccess(invalid_rows=columns.access.invalid_rows)
    table, named = label_table.open_labels(path, dataclasses.replace(columns, group=name, access=access), own, ())
    is_test_N = holdout_rows.is_test(table, columns.holdout)
    sides: dict[bool, dict[str, str]] = {False: {}, True: {}}
    cells = zip(label_table.texts(table, named.file), label_table.texts(table, name), strict=True)
    for row, (file, patient) in enumerate(cells):
        if not words.is_missing(patient):
            sides[is_test_N is not None and bool(is_test_N[row])][file] = words.normalise(patient)
    return _Patients(name, tuple(sides[False].values()), tuple(sides[True].values()))
