"""``fl server user``: manages the control plane's users, roles and access tokens."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fl import console
from fl.commands.options import AsJson
from fl.commands.output import print_rows
from fl.config import unknown
from fl.errors import StorageError
from fl.system.files import write_atomic
from server.commands.access.created_tokens import show_created
from server.commands.options import Centre, ConnectedGroup, TokenOut

if TYPE_CHECKING:
    from fl.config.remembered_login import Login
    from server.commands.access.user_admin import UserAdmin
    from server.views.model.models import TokenRow

app = ConnectedGroup(help="Manage users, roles and access tokens.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="NAME", help="The user's name.")]
Projects = Annotated[
    list[str] | None,
    typer.Option("--project", help="A project that the user can access; repeatable. [dim]default: all[/]"),
]
Permission = Annotated[
    str, typer.Argument(metavar="PERMISSION", help="submit-code: upload a custom task or a Flower app.")
]
Days = Annotated[float, typer.Option(help="Validity of the token.")]
_AsLogin = Annotated[
    bool, typer.Option("--login", help="Add the centre's CA and address to the token, for fl server login.")
]


@app.command()
def add(
    name: Name,
    role: Annotated[str, typer.Option(help="viewer, operator or admin.")] = "viewer",
    projects: Projects = None,
    days: Days = 90.0,
    out: TokenOut = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    *,
    permission: Annotated[
        str | None, typer.Option("--grant", metavar="PERMISSION", help="submit-code: upload custom tasks and apps.")
    ] = None,
    as_login: _AsLogin = False,
) -> None:
    """Create a user and their first access token.

    The token is shown only once, and works for the dashboard and the API.
    """
    from server.actions.users import SUBMIT_CODE

    if permission not in (None, SUBMIT_CODE):
        raise unknown("permission", str(permission), [SUBMIT_CODE])
    _check_out(out)
    login = _login_template(centre) if as_login else None
    with _admin(centre) as admin:
        admin.add_user(name, role, projects or ["*"])
        if permission is not None:
            admin.set_permission(name, permission, is_granted=True)
        new_token = admin.add_token(name, "first", days)
    _output_token(name, new_token.secret, new_token.expires_s, out, as_json, login)


@app.command("list")
def list_users(centre: Centre = Centre(), as_json: AsJson = False) -> None:
    """List users with their roles, projects and tokens."""
    from server.commands.centre.server import age
    from server.commands.run.run_client import as_plain

    with _admin(centre) as admin:
        found = admin.users()
    rows = [
        (
            user.name,
            ", ".join([user.role, *user.permissions, *(["disabled"] if user.disabled_s else [])]),
            ", ".join(user.projects),
            access_token.id if access_token else "",
            (access_token.name or "no name") if access_token else "",
            ("revoked" if access_token.revoked_s else f"until {_date(access_token.expires_s)}") if access_token else "",
            age(access_token.used_s) if access_token else "",
            access_token.origin if access_token else "",
        )
        for user in found
        for access_token in (user.tokens or (None,))
    ]
    columns = ["user", "role", "projects", "token", "purpose", "valid", "last used", "created by"]
    print_rows(as_plain(found), columns, rows, as_json=as_json)


@app.command()
def token(
    name: Name,
    purpose: Annotated[str, typer.Option("--for", help="The token's purpose.")] = "",
    days: Days = 90.0,
    out: TokenOut = None,
    centre: Centre = Centre(),
    as_json: AsJson = False,
    *,
    as_login: _AsLogin = False,
) -> None:
    """Create an access token.

    A new token is shown only once.
    """
    _check_out(out)
    login = _login_template(centre) if as_login else None
    with _admin(centre) as admin:
        new_token = admin.add_token(name, purpose, days)
    _output_token(name, new_token.secret, new_token.expires_s, out, as_json, login)


@app.command("revoke-token")
def revoke_token(
    name: Name,
    token_id: Annotated[str, typer.Argument(metavar="ID", help="The token's id, from fl server user list.")],
    centre: Centre = Centre(),
    *,
    with_created: Annotated[
        bool, typer.Option("--with-created", help="Also revoke the tokens that it created. Needs an admin.")
    ] = False,
) -> None:
    """Revoke one of a user's access tokens.

    Ends the sessions that it opened, and lists the tokens that it or they created, also through other tokens.
    """
    with _admin(centre) as admin:
        created = admin.revoke_token(name, token_id, with_created=with_created)
    console.say(f"token {token_id} of {name} is revoked, and its sessions have ended")
    if with_created:
        show_created(created, "these tokens were created with it, and are revoked too")
    elif created:
        show_created(created, "these tokens were created with it, and stay valid")
        console.say(f"if it was misused, an admin runs: fl server user revoke-token {name} {token_id} --with-created")


@app.command()
def role(
    name: Name,
    wanted: Annotated[str, typer.Argument(metavar="ROLE", help="viewer, operator or admin.")],
    projects: Projects = None,
    centre: Centre = Centre(),
) -> None:
    """Change a user's role and projects.

    Takes effect with their next request. Projects are unchanged unless --project is given.
    """
    with _admin(centre) as admin:
        created = admin.set_role(name, wanted, projects)
    console.say(f"{name} is {wanted} now")
    _show_created_by(name, created)


@app.command()
def grant(name: Name, permission: Permission, centre: Centre = Centre()) -> None:
    """Allow a user to upload custom tasks and Flower apps.

    No role includes it. The user must also be an operator or an admin.
    """
    with _admin(centre) as admin:
        admin.set_permission(name, permission, is_granted=True)
    console.say(f"{name} has the permission {permission}")


@app.command()
def revoke(name: Name, permission: Permission, centre: Centre = Centre()) -> None:
    """Revoke a user's permission.

    Their queued and active runs continue; stop them with fl run stop.
    """
    with _admin(centre) as admin:
        admin.set_permission(name, permission, is_granted=False)
    console.say(f"{name} no longer has the permission {permission}")


@app.command()
def disable(name: Name, centre: Centre = Centre()) -> None:
    """Disable a user and revoke their tokens and sessions."""
    with _admin(centre) as admin:
        created = admin.change_user(name, "disable")
    console.say(f"{name} is disabled")
    _show_created_by(name, created)


@app.command()
def enable(name: Name, centre: Centre = Centre()) -> None:
    """Enable a disabled user.

    The user needs a new token from fl server user token.
    """
    with _admin(centre) as admin:
        admin.change_user(name, "enable")
    console.say(f"{name} is enabled; next: fl server user token {name}")


def _show_created_by(name: str, tokens: Sequence[TokenRow]) -> None:
    show_created(tokens, f"{name} may know these tokens of other users, which stay valid")
    if tokens:
        console.say("to revoke one: fl server user revoke-token NAME ID --with-created")


def _admin(centre: Centre) -> AbstractContextManager[UserAdmin]:
    from server.commands.access.user_admin import user_admin

    return user_admin(**centre._asdict())


def _login_template(centre: Centre) -> Login:
    from server.commands.access.login import template

    return template(centre)


def _output_token(
    name: str, secret: str, expires_s: float, out: Path | None, as_json: bool, login: Login | None
) -> None:
    if login is not None:
        secret = dataclasses.replace(login, token=secret, user=name, expires=_date(expires_s)).encode()
        if out is None:
            typer.echo(secret)
            return
    if out is not None:
        write_atomic(out, secret + "\n", mode=0o600)
    if as_json:
        console.print_json({"user": name, "expires": _date(expires_s), **({} if out else {"token": secret})})
        return
    console.say(f"token of {name}, valid until {_date(expires_s)}; it is shown only once")
    if out is None:
        console.out.print(secret, markup=False, soft_wrap=True)
    elif login is not None:
        command = "fl server login" if login.url else "fl server login URL"
        console.say(f"wrote {out}; send it as you would a password; to log in: {command} < {out.name}")
    else:
        console.say(f"wrote {out}")


def _check_out(out: Path | None) -> None:
    if out is not None and not out.parent.is_dir():
        raise StorageError(f"no such directory: {out.parent}")


def _date(at_s: float) -> str:
    from fl.secagg.roster import iso

    return iso(at_s)
