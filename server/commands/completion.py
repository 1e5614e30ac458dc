"""Completes the names of runs, models and sites in the shell. Any failure gives no names, and prints nothing."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import typer

from fl.errors import FLError
from server.commands.options import Centre

_LIMIT = 200
_PATHS = ("home", "token_file", "ca")


def runs(ctx: typer.Context) -> Iterator[str]:
    """Yield the newest runs of the centre, or those that have a journal if it is not running."""
    centre = _centre(ctx)
    with contextlib.suppress(FLError, OSError), centre.optional_client() as client:
        if client is not None:
            yield from (row.name for row in client.runs(limit=_LIMIT))
        elif centre.journals:
            yield from sorted(path.name for path in centre.journals.iterdir() if path.is_dir())


def aliases(ctx: typer.Context) -> Iterator[str]:
    """Yield the aliases of the models."""
    with contextlib.suppress(FLError, OSError), _centre(ctx).client() as client:
        yield from sorted({row.name for row in client.aliases()})


def models(ctx: typer.Context) -> Iterator[str]:
    """Yield the aliases, and the numbers of the newest models."""
    yield from aliases(ctx)
    with contextlib.suppress(FLError, OSError), _centre(ctx).client() as client:
        yield from (str(row.number) for row in client.models(limit=_LIMIT))


def sites(ctx: typer.Context) -> Iterator[str]:
    """Yield the sites of the centre."""
    with contextlib.suppress(FLError, OSError), _centre(ctx).site_admin(is_quiet=True) as admin:
        yield from admin.site_ids()


def _centre(ctx: typer.Context) -> Centre:
    """Return the connection options typed so far. Typer converts paths only when it calls the command."""
    home, token_file, ca = (Path(ctx.params[name]) if ctx.params.get(name) else None for name in _PATHS)
    return Centre(home, ctx.params.get("server"), token_file, ca, ctx.params.get("proxy"))
