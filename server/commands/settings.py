"""Prints what a run file's author should know before the run: settings without effect, and selected defaults."""

from __future__ import annotations

from pathlib import Path

from fl import console
from fl.config.fields import field_values
from fl.projects import plugins
from fl.runfile import RunConfig, defaults, ineffective_keys, privacy_defaults
from fl.runfile.masking import with_default_masking
from fl.runfile.written import written_of
from fl.tasks.user_code.outline import Outline, of_source


def outline(config: RunConfig, path: Path) -> Outline:
    """Read the task of the run file at ``path`` without importing it."""
    name = config.task["name"]
    return of_source(name, plugins.task_files(name, path.resolve().parent, config.code))


def review(config: RunConfig, path: Path, *, explains_defaults: bool = False) -> list[str]:
    """Print the notes and warnings about a run file as it was loaded, and return the printed lines."""
    config = with_default_masking(config)
    task, written = outline(config, path), written_of(config)
    ineffective_keys.check_strategy(config, task)
    ineffective_keys.with_task_directions(config, task)  # refuses a best_by without a direction
    ineffective_keys.with_task_study(config, task)  # and a final test without a set
    lines = [f"note: {note}"] if (note := privacy_defaults.describe(config.to_dict(), written)) else []
    if explains_defaults:
        lines += [f"note: {note}" for note in defaults.notes(field_values(config), written)]
    lines += [f"warning: {warning}" for warning in ineffective_keys.warnings(config, task, written)]
    for line in lines:
        console.say(line)
    return lines
