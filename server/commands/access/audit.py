"""``fl server audit``: list, verify and export the audit log, through the API or directly from the store."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.errors import StorageError
from fl.system.text import counted
from server.commands.options import Centre, ConnectedGroup

if TYPE_CHECKING:
    from server.store import Store

app = ConnectedGroup(help="List, export and verify the audit log.", no_args_is_help=True)

VERIFY_HINT = (
    "record the last chain hash outside the centre, and check it later with fl server audit verify --expect-hash"
)


@app.command("list")
def list_rows(
    who: Annotated[str, typer.Option("--user", help="Only changes by this user.")] = "",
    action: Annotated[str, typer.Option(help="Only this action, such as run.stop, or run for all run actions.")] = "",
    subject: Annotated[str, typer.Option(help="Only changes to this run, site or user.")] = "",
    limit: Annotated[int, typer.Option(min=1, help="Maximum number of entries.")] = 50,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """List audit log entries, newest first."""
    from fl.secagg.roster import iso
    from server.commands.run.run_client import as_plain
    from server.views.model import models

    filters = {"who": who, "action": action, "subject": subject}
    with centre.optional_client() as client:
        if client is not None:
            found = client.audit(limit=limit, **filters)
        else:
            with _store(centre.home).read() as session:
                found = list(models.audit(session, limit=min(limit, 1000), **filters).items)
    rows = [
        (
            str(row.number),
            iso(row.at_s),
            row.who,
            f"{row.via} {row.address}".strip(),
            row.action,
            row.subject,
            _changed(dict(row.before), dict(row.after)),
        )
        for row in found
    ]
    print_rows(as_plain(found), ["row", "time", "user", "from", "action", "subject", "changes"], rows, as_json=as_json)


@app.command()
def export(
    out: Annotated[Path | None, typer.Argument(metavar="FILE", help="Output file; default: stdout.")] = None,
    after: Annotated[int, typer.Option(min=0, help="Only rows after this number.")] = 0,
    centre: Centre = Centre(),
) -> None:
    """Export the audit log as JSON Lines, with chain hashes."""
    with centre.optional_client() as client:
        lines = client.export_audit(after) if client is not None else _lines(centre.home, after)
        if out is None:
            for line in lines:
                console.out.print(line, markup=False, soft_wrap=True)
            return
        try:
            with out.open("w", encoding="utf-8") as file:
                count = sum(1 for line in lines if file.write(line + "\n"))
        except OSError as err:
            raise StorageError(f"cannot write {out}: {err.strerror}") from err
    console.say(f"wrote {counted(count, 'row')} to {out}")


@app.command()
def verify(
    expect: Annotated[
        str | None, typer.Option("--expect-hash", metavar="CHAIN", help="A previously recorded chain hash.")
    ] = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
) -> None:
    """Verify the audit log's hash chain.

    If a row was altered or removed, prints the first invalid row and exits with status 1.
    """
    from server.store import audit

    with centre.optional_client() as client:
        if client is not None:
            result = client.verify_audit(expect)
            if not result.holds:
                raise audit.AuditError(result.problem)
            rows, chain = result.rows, result.chain
        else:
            with _store(centre.home).read() as session:
                rows, chain = audit.verify(audit.rows(session), expect=expect)
    if as_json:
        console.print_json({"holds": True, "rows": rows, "chain": chain})
        return
    console.say(f"{counted(rows, 'row')} verified; {VERIFY_HINT}")
    console.out.print(chain, markup=False, soft_wrap=True)


def _lines(home: Path | None, after: int) -> Iterator[str]:
    from server.store import audit

    with _store(home).read() as session:
        for row in audit.rows(session, after=after):
            yield json.dumps({**audit.as_dict(row), "chain": row.chain}, sort_keys=True)


def _store(home: Path | None) -> Store:
    """Open the store directly, for when the control plane is not running."""
    from server.home import choose

    return choose(home).open_store()


def _changed(before: dict[str, object], after: dict[str, object]) -> str:
    """Summarise the changed values in at most 120 characters."""
    changes = []
    for key in dict.fromkeys((*before, *after)):
        old, new = before.get(key), after.get(key)
        if key in before and key in after and old != new:
            changes.append(f"{key}: {old} → {new}")
        elif old != new:
            changes.append(f"{key}: {new if key in after else old}")
    return ", ".join(changes)[:120]
