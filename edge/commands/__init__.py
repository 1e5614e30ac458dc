"""Registers the ``fl site`` commands of a site's owner. Each command module imports its dependencies lazily."""

from __future__ import annotations

import typer

from edge.commands import (
    _conformance,
    _console,
    _notify,
    _pause,
    _write_file,
    backup_commands,
    dataset_commands,
    egress_commands,
    model_commands,
    personal_commands,
    policy_commands,
    privacy_commands,
    site_commands,
    state_commands,
    study_commands,
)

app = typer.Typer(help="Run a site, and control what leaves it.", no_args_is_help=True)


@app.callback()
def site() -> None:
    """Run a site, and control what leaves it."""


for _command in (
    site_commands.run,
    site_commands.status,
    _pause.pause,
    _pause.resume,
    backup_commands.backup,
    backup_commands.restore,
    backup_commands.confirm,
    site_commands.selftest,
    _conformance.conformance,
    _write_file.write_file,
):
    app.command()(_command)
app.add_typer(policy_commands.policy, name="policy")
app.add_typer(dataset_commands.app, name="dataset")
app.add_typer(study_commands.app, name="study")
app.add_typer(_console.app, name="console")
app.add_typer(_notify.app, name="notify")
app.add_typer(model_commands.app, name="model")
app.add_typer(personal_commands.app, name="personal")
app.add_typer(state_commands.app, name="state")
app.add_typer(egress_commands.log, name="log")
app.command()(egress_commands.report)
app.add_typer(privacy_commands.privacy, name="privacy")
