"""Options that the centre's commands share. One parameter, ``centre``, stands for the connection options."""

import functools
import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from fl.config import remembered_login
from server.commands import connect

if TYPE_CHECKING:
    from server.client import Client
    from server.client.membership import RemoteSiteAdmin
    from server.commands.access.site_admin import LocalSiteAdmin

HomeOption = Annotated[
    Path | None, typer.Option("--home", help="The centre's state directory. [dim]default: .fedfleet/server[/]")
]
Labels = Annotated[
    list[str] | None, typer.Option("--label", metavar="KEY=VALUE", help="Only sites with this label; repeatable.")
]
NumSites = Annotated[int, typer.Option("--num-sites", help="Number of sites.")]
TokenOut = Annotated[Path | None, typer.Option(help="Write the token to this file (mode 0600) instead of stdout.")]


class Centre(NamedTuple):
    """The options that select a control plane."""

    home: connect.Home = None
    server: connect.Server = None
    token_file: connect.TokenFile = None
    ca: connect.CaFile = None
    proxy: connect.Proxy = None

    @property
    def is_local_federation(self) -> bool:
        """Whether the options address the federation of ``fl up``."""
        return connect.uses_local_federation(self.home, self.server)

    @property
    def is_remembered(self) -> bool:
        """Whether the options address the centre of ``fl server login``."""
        return remembered_login.is_selected(self.home, self.server)

    @property
    def journals(self) -> Path | None:
        """The directory of journals; ``None`` if the control plane is remote."""
        is_remote = connect.is_remote(self.home, self.server)
        return None if is_remote else connect.choose_home(self.home).resolve() / "runs"

    def client(self) -> AbstractContextManager["Client"]:
        """Connect to the control plane; see ``connect.required_client``."""
        return connect.required_client(**self._asdict())

    def optional_client(self) -> AbstractContextManager["Client | None"]:
        """Connect to the control plane if it is running; see ``connect.optional_client``."""
        return connect.optional_client(**self._asdict())

    def site_admin(self, *, is_quiet: bool = False) -> AbstractContextManager["LocalSiteAdmin | RemoteSiteAdmin"]:
        """Open the centre's registry and roster; see ``server.commands.access.site_admin``."""
        from server.commands.access.site_admin import site_admin

        return site_admin(**self._asdict(), is_quiet=is_quiet)


def connected(command: Callable[..., None]) -> Callable[..., None]:
    """Replace a command's ``centre`` parameter, if any, with one option for each field of ``Centre``."""
    return _expand(command, connect.Home, rare=("proxy",))


def administers(command: Callable[..., None]) -> Callable[..., None]:
    """Like ``connected``, for a command that usually works on a centre's state directory."""
    return _expand(command, HomeOption, rare=("server", "token_file", "ca", "proxy"))


def _expand(command: Callable[..., None], home: Any, *, rare: tuple[str, ...]) -> Callable[..., None]:
    """The help lists the ``rare`` options with the command's keyword-only parameters, after all others."""
    declared = inspect.signature(command, eval_str=True)
    if "centre" not in declared.parameters:
        return command
    fields = dict(inspect.signature(Centre).parameters)
    fields["home"] = fields["home"].replace(annotation=home)
    for name in rare:
        fields[name] = fields[name].replace(kind=inspect.Parameter.KEYWORD_ONLY)
    parameters = list(declared.parameters.values())
    place = list(declared.parameters).index("centre")
    parameters[place : place + 1] = fields.values()
    parameters.sort(key=lambda parameter: parameter.kind)

    @functools.wraps(command)
    def call(**options: Any) -> None:
        centre = Centre(**{name: options.pop(name) for name in Centre._fields})
        command(**options, centre=centre)

    vars(call)["__signature__"] = declared.replace(parameters=parameters)
    call.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    return call


class ConnectedGroup(typer.Typer):
    """A group whose commands are all ``connected``."""

    def command(self, *arguments: Any, **options: Any) -> Callable[[Callable[..., Any]], Any]:
        """Return the decorator that adds a command; see ``typer.Typer.command``."""
        register = super().command(*arguments, **options)
        return lambda command: register(connected(command))


UsedSite = Annotated[str, typer.Option("--site", help="Only those that used this site's data, and their descendants.")]
UsedDataset = Annotated[
    str, typer.Option("--dataset", help="Only those that used this dataset, and their descendants.")
]
