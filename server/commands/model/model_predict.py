"""``fl model predict``: scores a file or folder with an exported model. It needs neither a centre nor torch."""

from __future__ import annotations

import enum
from pathlib import Path
from typing import Annotated, Any

import typer

from fl import console
from fl.commands.options import Encoding
from fl.system.files import check_exists
from fl.system.text import counted


class DateOrder(enum.StrEnum):
    """The values of ``--date-order``."""

    DAY_FIRST = "day-first"
    MONTH_FIRST = "month-first"


def predict(
    model: Annotated[Path, typer.Argument(metavar="MODEL", help="A file from fl model export.")],
    source: Annotated[
        Path,
        typer.Argument(metavar="INPUT", help="A table, a folder of images or .txt files, or tensors as NumPy or JSON."),
    ],
    out: Annotated[
        Path | None, typer.Option(help="A .csv, .parquet or .npz file. [dim]default: CSV on stdout[/]")
    ] = None,
    keep: Annotated[
        list[str] | None,
        typer.Option(help="A column to copy to the output; repeatable. [dim]default: all except the model's inputs[/]"),
    ] = None,
    mapping: Annotated[
        Path | None, typer.Option(help="A site.toml or column mapping with the table's own names, units and codes.")
    ] = None,
    decimal: Annotated[str | None, typer.Option(help="The decimal separator of numbers such as 11.250.")] = None,
    date_order: Annotated[DateOrder | None, typer.Option(help="The order in dates such as 01/03/2024.")] = None,
    encoding: Encoding = None,
    frames: Annotated[str | None, typer.Option(help="The pages of an image file: first, middle or all.")] = None,
    threads: Annotated[int, typer.Option(min=0, max=1024, help="Inference threads; 0 for one per core.")] = 0,
) -> None:
    """Predict with an exported model.

    Reads files as training does, in batches, and needs no target column. After an error, nothing is written.
    """
    from fl.data import data_warnings
    from fl.data.column_mapping import SiteTask
    from fl.predict import ReadOptions, load

    check_exists(model, source, mapping)
    out = None if out == Path("-") else out
    notation: dict[str, Any] = {"decimal": decimal, "date_order": date_order, "encoding": encoding, "frames": frames}
    options = ReadOptions(keep=keep or None, mapping=SiteTask.from_file(mapping) if mapping else SiteTask(), **notation)
    with data_warnings.collect() as warnings, console.busy("loading the model") as update:
        predictor = load(model, threads=threads)
        count = predictor.predict_file(
            source,
            out,
            options,
            progress=lambda rows, done: update(f"{counted(rows, 'row')} scored", int(1000 * done), 1000),
        )
    for warning in warnings:
        console.warn(warning.message)
    if out is not None:
        console.say(f"wrote {count:,} prediction{'s' * (count > 1)} to {out}")
