"""The task that stands for a script. It never imports the script."""

from __future__ import annotations

import dataclasses
import functools
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NoReturn

from fl.config import load, to_dict
from fl.errors import TaskError
from fl.projects import collection, manifest, script
from fl.projects.script import ScriptCode
from fl.tasks.base import Site
from fl.tasks.data.survey import Survey
from fl.tasks.script.command import LocatedScript
from fl.tasks.script.pooled_calls import WaitingCall
from fl.tasks.script.trainer import ScriptTrainer
from fl.tasks.user_code.outline import Outline, of_source


@dataclasses.dataclass(frozen=True, kw_only=True)
class Script(LocatedScript):
    """The task that the registry creates for a script."""

    _fedfleet_trainer = ScriptTrainer

    @classmethod
    def create(cls, name: str, options: Mapping[str, Any], directory: Path | None) -> Script:
        """Create the task of a ``[task]`` table. Without a directory, its project is the site's unpacked bundle.

        Raises:
            ConfigError: If an option is invalid, or the bundle has another command.
            TaskError: If the script is missing.
        """
        table = script.without_pooled({**options, "name": name})
        task = load(cls, script.normalised(table, with_name=False), table="task")
        if directory is None:
            directory = _bundle_directory()
            script.check_bundled({**options, "name": name}, manifest.of_directory(directory))
        file = script.file_of(name)
        if not (directory / file).is_file():
            raise TaskError(f"task.name is {file}, but there is no such file in {directory}")
        object.__setattr__(task, "file", file)
        object.__setattr__(task, "project", directory.absolute())
        object.__setattr__(task, "pooled", options.get(script.POOLED, {}))
        return task

    def with_options(self, options: Mapping[str, Any]) -> Script:
        """Return a copy with other options, such as a model's pooled values."""
        name = script.name_of(self.file)
        return self.create(name, {**to_dict(self), script.POOLED: self.pooled, **options}, self.project)

    @functools.cached_property
    def _outline(self) -> Outline:
        name = script.name_of(self.file)
        return of_source(name, collection.read(name, self.project, ScriptCode(command=self.command)) or {})

    def model(self) -> NoReturn:
        """Refuse, because only the script can build its model."""
        hint = "load the run's model.safetensors into your own model with fedfleet_script.load"
        raise TaskError(f"only the script {self.file} can build its model", hint=hint, public=True)

    def train_data(self, site: Site) -> NoReturn:
        """Refuse, because only the script can read its data."""
        hint = "fl run check RUN.toml --data DIR tries it on a site's data"
        raise TaskError(f"only the script {self.file} can read its data", hint=hint, public=True)

    def evaluation_data(self, site: Site) -> NoReturn:
        """As ``train_data``."""
        self.train_data(site)

    def has_stable_split(self, site: Site) -> bool:
        """Return true, because only a private run asks, and a script evaluates nothing there."""
        return True

    def check_export(self) -> NoReturn:
        """As ``model``."""
        self.model()

    def survey(self, site: Site) -> Survey:
        """Return the stated number of training examples, or the rows of a call of ``pooled`` without values."""
        trainer = ScriptTrainer(self)
        with trainer.request():
            waiting = trainer.waiting_call(site)
            if waiting is None:
                return Survey(rows=trainer.stated_count(site))
        return Survey(rows=len(waiting.data.people_N), people=waiting.data.num_people)

    def waiting_call(self, site: Site) -> WaitingCall | None:
        """See ``Pooling``."""
        return ScriptTrainer(self).waiting_call(site)


def _bundle_directory() -> Path:
    """Return the first project on the import path. The runner and Flower's SuperNode both put the bundle there."""
    return next((Path(entry) for entry in sys.path if Path(entry, manifest.FILE).is_file()), Path())
