"""The ``fl site`` commands of a site's owner: options and output, with one module for each subject.

They are registered here; start at ``site_commands``. Each imports the code that does the work inside its functions.
"""

from __future__ import annotations

import typer

from edge.commands import (
    backup_commands,
    conformance_command,
    console_commands,
    dataset_commands,
    egress_commands,
    model_commands,
    notify_commands,
    pause_commands,
    personal_commands,
    policy_commands,
    privacy_commands,
    site_commands,
    state_commands,
    study_commands,
    write_file_command,
)

app = typer.Typer(help="Run a site, and control what leaves it.", no_args_is_help=True)


@app.callback()
def site() -> None:
    """Run a site, and control what leaves it."""


for _command in (
    site_commands.run,
    site_commands.status,
    pause_commands.pause,
    pause_commands.resume,
    backup_commands.backup,
    backup_commands.restore,
    backup_commands.confirm,
    site_commands.check_upgrade,
    site_commands.selftest,
    conformance_command.conformance,
    write_file_command.write_file,
):
    app.command()(_command)
app.add_typer(policy_commands.policy, name="policy")
app.add_typer(dataset_commands.app, name="dataset")
app.add_typer(study_commands.app, name="study")
app.add_typer(console_commands.app, name="console")
app.add_typer(notify_commands.app, name="notify")
app.add_typer(model_commands.app, name="model")
app.add_typer(personal_commands.app, name="personal")
app.add_typer(state_commands.app, name="state")
app.add_typer(egress_commands.log, name="log")
app.command()(egress_commands.report)
app.add_typer(privacy_commands.privacy, name="privacy")
