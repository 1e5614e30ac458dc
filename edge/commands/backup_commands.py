"""``fl site backup``, ``restore`` and ``confirm``."""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from edge.commands.options import HomeOption, home_of
from edge.commands.privacy_commands import OnlyPrivate, parse_spent
from fl import console
from fl.errors import ConfigError, StorageError

_PIPE = Path("-")


def backup(
    file: Annotated[Path, typer.Argument(metavar="FILE|-", help="The new backup; - writes it to stdout.")],
    home: HomeOption = None,
) -> None:
    """Back up this site's keys, decisions, ledgers and models.

    The site may be running. The backup contains private keys, so only you can read the file. It has no records of a
    dataset, and no unsent replies.
    """
    from edge.backup import writer
    from fl.system.files import open_atomic

    directory = home_of(home)
    site = writer.check(directory)
    if file == _PIPE:
        _write_to_stdout(home)
    elif os.path.lexists(file):
        raise ConfigError(f"{file} already exists", hint="choose another file name: a backup is never overwritten")
    elif file.resolve().is_relative_to(directory.path.resolve()):
        raise ConfigError(f"{file} is in the state directory, and would be lost with it", hint="choose another disk")
    else:
        with open_atomic(file, mode=0o600) as stream:
            writer.write(directory, stream)
    if names := writer.left_out(directory):
        console.warn(f"the backup does not contain {', '.join(names)} of {directory.path}")
    destination = "stdout" if file == _PIPE else file
    console.say(f"wrote the backup of {site.id} to {destination}; it contains the site's private keys")


def _write_to_stdout(home: Path | None) -> None:
    from edge.backup import writer

    if sys.stdout.isatty():
        raise ConfigError("stdout is a terminal", hint="add > FILE, and omit -t from kubectl or add -T to compose")
    with contextlib.suppress(OSError):  # the shell creates a file that others can read
        if Path(f"/dev/fd/{sys.stdout.fileno()}").is_file():
            os.fchmod(sys.stdout.fileno(), 0o600)
    try:
        writer.write(home_of(home), sys.stdout.buffer)
        sys.stdout.buffer.flush()
    except OSError as err:
        raise StorageError(f"cannot write the backup to stdout: {err.strerror or err}", hint="discard it") from err


def restore(
    file: Annotated[Path, typer.Argument(metavar="FILE|-", help="A backup of fl site backup; - reads it from stdin.")],
    home: HomeOption = None,
    at_restart: Annotated[
        bool, typer.Option("--at-restart", help="If the site is running, as in a pod, restore at its next start.")
    ] = False,
) -> None:
    """Restore this site from a backup.

    Newer keys, ledgers, log entries and decisions in the state directory are kept. Afterwards, all work waits for
    fl site confirm, and each approval must be given again.
    """
    from edge.backup import restorer
    from fl.system.files.file_errors import reading

    with contextlib.ExitStack() as stack:
        if file == _PIPE and sys.stdin.isatty():
            raise ConfigError("stdin is a terminal", hint="add < FILE, and omit -t from kubectl or add -T to compose")
        with reading(file):
            stream = sys.stdin.buffer if file == _PIPE else stack.enter_context(file.open("rb"))
        source = "stdin" if file == _PIPE else str(file)
        restorer.restore(home_of(home), stream, source, say=console.say, at_restart=at_restart)


def confirm(
    spent: Annotated[
        list[str] | None,
        typer.Option(metavar="[POPULATION=]EPSILON", help="The total ε that each budget has spent, or 0."),
    ] = None,
    reason: Annotated[str, typer.Option(help="What happened; recorded in the egress log.")] = "confirmed by the owner",
    only_private: OnlyPrivate = False,
    home: HomeOption = None,
) -> None:
    """Let the site work again after a restore or the loss of its state.

    First repeat what you revoked in the time that is lost. Private work waits until you give --spent. A total is raised
    to what the ledger, the egress log or the centre records.
    """
    from edge.owner.egress import acceptance, ledger_guard, lost_state
    from edge.reports import privacy

    directory = home_of(home)
    directory.check_not_restoring()
    site = directory.site()
    stated = dict(map(parse_spent, spent or ()))
    is_unconfirmed = bool(lost_state.notice(directory))
    rollback = ledger_guard.rollback(directory)
    if not (is_unconfirmed or (rollback and rollback.is_unstated)):
        console.say(f"site {site.id} has no restore to confirm")
    elif rollback and (stated or not is_unconfirmed):
        for population, total in privacy.recover(directory, reason, stated, only_private=only_private).items():
            note = ", which is known to be more than you stated" if total > stated.get(population, 0.0) + 0.005 else ""
            console.say(f"{f'population {population}' if population else 'the site'} has spent ε = {total:.2f}{note}")
    if is_unconfirmed:
        for finding in acceptance.accept(directory, reason):
            console.say(f"accepted the gap in the egress log: {finding.text}")
        console.say(f"site {site.id} accepts work again; fl site study list shows the studies that wait for you")
    for alert in ledger_guard.alerts(directory):
        console.warn(alert)
