"""``fl server prepare``: the Helm chart runs this before each start to set up the state directory and its config."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fl import __version__, console
from fl import config as configs
from fl.config.toml import parse_toml, read_text
from fl.errors import ConfigError, FLError
from fl.secagg.storage import read_public_key
from fl.system.files import write_atomic
from fl.system.files.modes import restore_modes
from server.commands.centre.recovery import print_erasures, print_rollback
from server.commands.centre.server import HomeOption, JournalsOption, parse_journals
from server.commands.local_actions import open_actions, operator
from server.home import Home, choose
from server.registry.registrar import init_home
from server.settings.control_plane import ControlPlaneConfig
from server.settings.server import ServerConfig

if TYPE_CHECKING:
    from server.backup import Journals

_RELEASE = "prepared-by"
"""The file in the state directory that names the release of its last start."""


def prepare(
    settings: Annotated[Path, typer.Option(help="The complete server.toml, which replaces the current one.")],
    roster_authority: Annotated[
        str | None, typer.Option(help="Public half of the roster signing key: 64 hex digits, or a file.")
    ] = None,
    roster_key_here: Annotated[
        bool, typer.Option("--roster-key-here", help="Keep the roster signing key in the state directory.")
    ] = False,
    home: HomeOption = None,
    backups: Annotated[
        Path | None, typer.Option(help="A directory of backups; gets one if it has none, and one before an upgrade.")
    ] = None,
    restore: Annotated[
        str, typer.Option(help="If there is no state yet: latest, a file name in --backups, or none for a new centre.")
    ] = "",
    journals: JournalsOption = "all",
) -> None:
    """Initialise the centre if needed and update server.toml.

    Idempotent, and safe to repeat after an interruption. An invalid server.toml changes nothing. The roster key
    options and --restore apply only when the state directory is created, so existing state is never overwritten.
    """
    from server.backup import scheduled

    where = choose(home)
    selection = parse_journals(journals)
    text = read_text(settings) if settings.is_file() else ""
    if not text.strip():
        raise ConfigError(
            f"{settings} is missing or empty", hint="pass a server.toml; see docs/reference/server-file.md"
        )
    config = configs.load(ServerConfig, parse_toml(text, str(settings)))
    ControlPlaneConfig.of(config)  # validates the control plane's tables too
    if restore and backups is None:
        raise ConfigError("--restore needs --backups DIR")
    if where.config_file.exists() and restore_modes(where.path):
        console.say("made the files private again that the volume's group could write")
    if backups and where.config_file.exists():
        _back_up_before_upgrade(where, backups)
    if backups and not where.config_file.exists() and (file := _chosen_backup(backups, restore, where)):
        _restore(file, where, text)
    elif restore and where.config_file.exists():
        console.say(f"nothing was restored, because {where.path} already has a centre")
    if not where.config_file.exists():
        if (roster_authority is None) == (not roster_key_here):
            raise ConfigError(
                "either --roster-authority KEY or --roster-key-here is needed", hint="fl server roster init"
            )
        init_home(where, config, roster_authority=read_public_key(roster_authority) if roster_authority else None)
        console.say(f"created the centre's state directory in {where.path}")
    if where.config_file.read_text(encoding="utf-8") != text:
        write_atomic(where.config_file, text)
        console.say(f"wrote {where.config_file}")
    if _last_release(where) != __version__:
        write_atomic(where.path / _RELEASE, __version__)
    if backups and not scheduled.files(backups):
        _try_backup(where, scheduled.new_name(backups), selection)


def _last_release(home: Home) -> str:
    """Return the release that last prepared the state directory; empty if none is recorded."""
    return read_text(file) if (file := home.path / _RELEASE).exists() else ""


def _back_up_before_upgrade(home: Home, directory: Path) -> None:
    """Keep the whole state as another release has left it, or at least its unfinished runs. No bound removes this."""
    from server.backup import scheduled

    if _last_release(home) != __version__:
        file = directory / f"before-{__version__}-{scheduled.timestamp()}.backup"
        if not _try_backup(home, file, "all"):
            _try_backup(home, file, "unfinished")


def _try_backup(home: Home, file: Path, journals: Journals) -> bool:
    from server.backup import scheduled
    from server.store.audit import Actor

    try:
        scheduled.take(home, file, Actor(who=operator(), via="cli"), journals=journals, may_free=True)
    except FLError as err:  # a full or read-only backup volume must not keep the centre down
        console.warn(f"the backup {file.name} failed: {err.message}")
        return False
    console.say(f"wrote {file}, with --journals {journals}")
    return True


def _newest_whole(backups: list[Path]) -> Path:
    """Return the newest backup that is not truncated or damaged; else the newest, whose restore reports the damage."""
    from server.backup import archive

    for file in reversed(backups):
        try:
            archive.verify(file)
        except ConfigError as err:
            console.warn(f"skipped a backup: {err.message}")
        else:
            return file
    return backups[-1]


def _chosen_backup(directory: Path, restore: str, home: Home) -> Path | None:
    """Return the backup to restore into an empty state directory; ``None`` to create a new centre."""
    from server.backup import scheduled

    found = scheduled.files(directory)
    if restore == "none" or not (restore or found):
        return None
    newest = f"the newest is {found[-1].name}" if found else "there are none"
    if not restore:  # a new centre would have a new CA, and its backups would replace the old ones within days
        raise ConfigError(
            f"{home.path} is empty, but {directory} has backups of a centre; {newest}",
            hint="set the chart value backup.restore (--restore) to latest, a file name, or none for a new centre",
        )
    file = _newest_whole(found) if restore == "latest" and found else directory / Path(restore).name
    if not file.is_file():
        raise ConfigError(f"{directory} has no backup {restore}; {newest}", hint="check backup.restore (--restore)")
    return file


def _restore(file: Path, home: Home, settings: str) -> None:
    from server.actions import recovery
    from server.store.audit import Actor

    restored = recovery.restore(file, home, Actor(who=operator(), via="cli"), settings=settings)
    console.say(f"restored {home.path} from {file}")
    print_erasures(restored)
    with open_actions(home.path) as (actions, _):
        if pending := recovery.unconfirmed(actions.registrar.registry, home):
            print_rollback(pending, actions.registrar)
    console.say("next: fl server confirm")
