"""Prints the result of a command: one JSON document with ``--json``, and text otherwise."""

from collections.abc import Callable, Iterable, Sequence

from fl import console


def print_result(result: object, text: str | Callable[[], object], *, as_json: bool) -> None:
    """Print a result as JSON, or else its text: a message for stderr, or a function that prints it."""
    if as_json:
        console.print_json(result)
    elif isinstance(text, str):
        console.say(text)
    else:
        text()


def print_rows(
    result: object,
    columns: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    as_json: bool,
    empty: str = "",
    prose: bool = False,
) -> None:
    """Print a result as JSON, or else as a table. ``empty`` is a message that replaces a table without rows."""
    if as_json:
        console.print_json(result)
    elif (rows := list(rows)) or not empty:
        console.print_table(columns, rows, prose=prose)
    else:
        console.say(empty)
