"""Writes the console scripts of the packages that were installed from a wheelhouse, for a script's ``PATH``."""

from __future__ import annotations

import importlib.metadata
import re
import shlex
import sys
from pathlib import Path

from fl.projects.script import PROGRAMS

_NAME = re.compile(r"\w[\w.+-]*")
_TARGET = re.compile(r"([\w.]+)\s*:\s*([\w.]+)\s*(\[.*\])?")

# The shell's line is a string to Python. A plain #! line would limit the length and the letters of the path.
_PROGRAM = """\
#!/bin/sh
'''exec' {python} "$0" "$@"
' '''
import importlib
import operator
import sys

if __name__ == "__main__":
    sys.exit(operator.attrgetter({function!r})(importlib.import_module({module!r}))())
"""


def write(installation: Path) -> None:
    """Create a program for each valid entry point of the distributions in a directory."""
    for distribution in importlib.metadata.distributions(path=[str(installation)]):
        try:
            entry_points = distribution.entry_points.select(group="console_scripts")
        except (ValueError, TypeError):  # the package may still be importable
            continue
        for entry_point in entry_points:
            target = _TARGET.fullmatch(entry_point.value)
            if not (target and _NAME.fullmatch(entry_point.name)):
                continue
            program = installation / PROGRAMS / entry_point.name
            program.parent.mkdir(exist_ok=True)
            text = _PROGRAM.format(python=shlex.quote(sys.executable), module=target[1], function=target[2])
            program.write_text(text, encoding="utf-8")
            program.chmod(0o700)
