"""Builds the command line and the environment of a script's process."""

from __future__ import annotations

import dataclasses
import json
import os
import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fl.config.fields import field_values
from fl.errors import TaskError
from fl.projects import manifest, script
from fl.projects.script import Command
from fl.system.network.ports import free_port
from fl.system.standalone import fedfleet_generators
from fl.tasks.base import Task
from fl.tasks.interface.site import Site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.script.pooling import Pooled
from fl.tasks.script.supplied import fedfleet_script
from fl.tasks.trainer import rank_processes

SUPPLIED = Path(fedfleet_script.__file__).parent
STANDALONE = Path(fedfleet_generators.__file__).parent
LAUNCHER = SUPPLIED / "fedfleet_launcher.py"

_INTERNAL_KEYS = ("metrics", "personalisation")
_THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")


@dataclasses.dataclass(frozen=True, kw_only=True)
class LocatedScript(Command, Task):
    """A script of a project, with the options of ``Command``."""

    file: str = dataclasses.field(default="", init=False)
    """The script's path in the project."""
    project: Path = dataclasses.field(default=Path(), init=False)
    pooled: Pooled = dataclasses.field(default_factory=dict, init=False, repr=False)
    """What the script's calls of ``pooled`` get."""

    @property
    def command(self) -> Command:
        """The options."""
        values = field_values(self)
        return Command(**{field.name: values[field.name] for field in dataclasses.fields(Command)})


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """All that a script's process is started with. A loaded process serves only requests with an equal one."""

    interpreter: str
    arguments: tuple[str, ...]
    """The script and its arguments."""
    directory: Path
    variables: Mapping[str, str]
    """The variables to add to this process's own."""
    ranks: int | None
    """The most processes that torchrun may start, or ``ALL_GPUS``; ``None`` without torchrun."""
    pooled: Pooled = dataclasses.field(default_factory=dict, compare=False, repr=False)
    """Not compared, because a process that waits for further values can continue with them."""
    wrapper: tuple[str, ...] = ()
    """A command that runs the interpreter."""

    def command_line(self) -> list[str]:
        """Return the command."""
        torchrun = [] if self.ranks is None else ["--torchrun", str(self.ranks), str(free_port())]
        return [*self.wrapper, self.interpreter, str(LAUNCHER), *torchrun, *self.arguments]


def settings_of(training: TrainingConfig, site: Site, *, number: int = 0, seed: int = 0) -> dict[str, Any]:
    """Return the values of ``fedfleet_script.setting``."""
    values = {key: value for key, value in field_values(training).items() if key not in _INTERNAL_KEYS}
    num_rounds = max(1, site.num_rounds)
    return {
        **values,
        "round": number,
        "seed": seed % 2**31,
        "rounds": num_rounds,
        "only_tests": site._only_tests,
        "total_epochs": num_rounds * training.epochs,
    }


def launch_of(command: Command, path: str, directory: Path, site: Site, pooled: Pooled) -> Launch:
    """Return how a site starts a script of the project in ``directory``.

    Raises:
        TaskError: If the site lacks the script's environment, or a directory that its arguments name.
    """
    training = site._training or TrainingConfig()
    settings = settings_of(training, site)
    values = _placeholders(command, site, settings["total_epochs"])
    interpreter = _interpreter(command, site)
    libraries = [] if command.environment else _wheelhouse_directories()
    import_path = [SUPPLIED, STANDALONE, directory, directory / manifest.SOURCE_DIRECTORY, *libraries]
    if not command.environment:
        import_path += map(Path, filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)))
    programs = [Path(interpreter).parent, *(library / script.PROGRAMS for library in libraries)]
    variables = {
        **dict.fromkeys(_THREAD_VARIABLES, str(training.cpu_threads)),
        "PYTHONHASHSEED": "0",
        "PYTHONUNBUFFERED": "1",
        "GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo",
        **{name: script.expand(text, values) for name, text in command.variables.items()},
        "PATH": os.pathsep.join([*map(str, programs), os.environ.get("PATH", os.defpath)]),
        "PYTHONPATH": os.pathsep.join(map(str, import_path)),
        fedfleet_script.SETTINGS_VARIABLE: json.dumps(settings),
        fedfleet_script.PIPELINE_SEED_VARIABLE: str(_pipeline_seed(site)),
    }
    return Launch(
        interpreter=interpreter,
        arguments=(path, *(script.expand(text, values) for text in command.arguments)),
        directory=directory,
        variables=variables,
        ranks=rank_processes.allowed_size() if command.torchrun else None,
        pooled=pooled,
    )


def _pipeline_seed(site: Site) -> int:
    """Return TensorFlow's first seed. It decides a split, and also any noise that a pipeline adds during training."""
    key = site._run_secret and fedfleet_generators.subkey(site._run_secret, "TensorFlow's pipelines")
    return int.from_bytes(key[:7])


def _placeholders(command: Command, site: Site, total_epochs: int) -> dict[str, str]:
    values = {"site": site.id, "epochs": str(total_epochs)}
    if "data" in command.placeholders:
        if site.data_dir is None:
            hint = "its owner can add a dataset; in a simulation, set population.data"
            raise TaskError(f"site {site.id} has no data directory for {{data}}", hint=hint, public=True)
        values["data"] = str(site.data_dir.absolute())
    if "work" in command.placeholders:
        if site.work_dir is None:
            hint = "its owner can enable one with work_mib"
            raise TaskError(f"site {site.id} has no work directory for {{work}}", hint=hint, public=True)
        values["work"] = str(site.work_dir.absolute())
    return values


def _interpreter(command: Command, site: Site) -> str:
    name = command.environment
    if name is None:
        return sys.executable
    variable = script.environment_variable(name)
    path = site._interpreter or os.environ.get(variable)
    if not path:
        hint = f"its owner can add it to environments in site.toml; on your own computer, set {variable} to its python"
        raise TaskError(f"site {site.id} has no environment {name}", hint=hint, public=True)
    if not (os.path.isabs(path) and shutil.which(path)):
        problem = f"the interpreter of the environment {name} is not an executable file"
        raise TaskError(f"{problem}: {path}", hint="give the absolute path of its python", public=problem)
    return path


def _wheelhouse_directories() -> list[Path]:
    """Return the directories in which the runner has installed ``code.requirements``."""
    entries = [Path(entry) for entry in sys.path if entry.endswith("-packages")]
    return [entry for entry in entries if entry.name not in ("site-packages", "dist-packages")]
