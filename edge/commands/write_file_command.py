"""``fl site write-file``."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from edge.commands.options import HomeOption, home_of
from fl import console
from fl.errors import ConfigError

Name = Annotated[str, typer.Argument(help="site.toml, policy.toml, datasets.toml, a signature, or secrets/NAME.")]


def write_file(name: Name, home: HomeOption = None) -> None:
    """Replace one of the owner's files with standard input.

    For a state directory that your editor cannot reach, such as a container's volume. Settings, policies and datasets
    are checked first. The file is replaced atomically, and only the site's user can read it.
    """
    from edge import given_files
    from edge.enrolment.first_policy import is_enrolled
    from edge.reports import policy_report
    from fl.config.toml import MAX_BYTES

    given_files.check_name(name)
    if sys.stdin.isatty():
        raise ConfigError(f"the content of {name} must come from a file", hint="add < FILE, and give Compose -T")
    state = home_of(home)
    content = sys.stdin.buffer.read(MAX_BYTES + 1)
    path = given_files.write(state, name, content)
    console.say(f"wrote {path}")
    if not is_enrolled(state):
        return
    if path == state.site_file:
        console.say("restart the site to apply it")
    for warning in policy_report.warnings(state):
        console.warn(warning)
