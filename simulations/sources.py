"""Resolve the arguments of ``fl sim`` commands (scenario, journal or Flower app), and prepare the output journal."""

from __future__ import annotations

import contextlib
import dataclasses
import shlex
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from fl import console
from fl.config.key_matching import closest
from fl.errors import ConfigError, InputError, JournalError, UnreachableError
from fl.journal.app_run import AppRun
from fl.journal.event_log import EVENTS, Journal, load_config, load_state
from fl.projects import plugins
from fl.runfile.ineffective_keys import with_resolved_overlap, with_task_directions, with_task_study
from fl.runfile.population import PopulationConfig, read_fleet, site_paths
from fl.runfile.raw_tables import settings as settings
from fl.system.files import timestamped_path
from fl.tasks.user_code.outline import Outline, of_task
from simulations import scenario as scenarios
from simulations.engine.worker_spec import create_task
from simulations.scenario import Scenario

RUNS = Path("runs")
"""Default parent directory of journals, relative to the working directory."""


@dataclasses.dataclass(frozen=True, slots=True)
class Source:
    """A scenario and where it was loaded from.

    Attributes:
        scenario: The scenario to simulate.
        directory: The directory that is searched for a custom task's module.
        journal: The journal that it was loaded from, if any.
    """

    scenario: Scenario
    directory: Path
    journal: Path | None = None

    @property
    def is_complete(self) -> bool:
        """Whether the source is the journal of a completed run."""
        return self.journal is not None and load_state(self.journal).status == "completed"

    @property
    def is_deployed(self) -> bool:
        """Whether it is the journal of a deployed run."""
        return self.journal is not None and not scenarios.is_simulation(self.journal)

    @property
    def is_unfinished(self) -> bool:
        """Whether it is a simulation that can be resumed."""
        return self.journal is not None and not self.is_deployed and not self.is_complete


def is_app(what: str) -> bool:
    """Return whether a command-line argument is the directory of a Flower app."""
    path = Path(what)
    return (path / "pyproject.toml").is_file() and not (path / EVENTS).exists()


def find(what: str) -> Source:
    """Resolve a command-line argument to a scenario.

    Raises:
        ConfigError: If it is not a file, a journal or a built-in scenario. The hint names the closest match.
        JournalError: If it is a journal that cannot be read.
    """
    path = Path(what)
    if path.suffix == ".json" and (path.parent / EVENTS).exists():
        path = path.parent
    if path.is_dir():
        if not (path / EVENTS).exists():
            raise JournalError(
                f"{path} is neither a journal nor a Flower app: it has no {EVENTS} and no pyproject.toml",
                hint="fl sim list shows the built-in scenarios",
            )
        modules = path / plugins.MODULES_DIRECTORY
        return Source(_of_journal(path), modules if modules.is_dir() else Path.cwd(), path)
    if path.suffix not in (".toml", ".json") and len(path.parts) == 1:
        try:
            path = scenarios.shipped_file(what)
        except ConfigError as err:
            if path.exists():
                raise ConfigError(f"{path} is not a TOML file", hint="a run file's name ends in .toml") from err
            if closest(what, scenarios.shipped()):
                raise
            raise ConfigError(f"{err.message}, and no such file or directory", hint=err.hint) from err
    return Source(Scenario.from_file(path), path.resolve().parent)


def _of_journal(directory: Path) -> Scenario:
    """Return a journal's scenario. A deployed run is simulated with as many sites as it had."""
    if AppRun.load(directory):
        raise JournalError(
            f"{directory} is the journal of a Flower app, which the simulator cannot resume or repeat",
            hint="pass the app's directory to fl sim run; the same --seed and --num-sites give the same result",
        )
    if scenarios.is_simulation(directory):
        return Scenario.from_journal(directory)
    attempts = [opened for entry in load_state(directory).rounds.values() for opened in entry.opened]
    if not attempts:
        raise JournalError(f"the run in {directory} never started a round", hint="simulate its run file instead")
    sites = max(opened.online for opened in attempts)
    return Scenario.from_dict({**load_config(directory), "population": {"sites": sites}})


def warn_about_scaling(scenarios: Iterable[Scenario]) -> None:
    """Print each distinct warning about per-site standardisation; only a note for a single site."""
    from fl.report.scaling import scaling_warning

    warnings = (
        f"{'warning' if _count_sites(scenario.population) > 1 else 'note'}: {warning}"
        for scenario in scenarios
        if (warning := scaling_warning(scenario.config.to_dict()))
    )
    for warning in dict.fromkeys(warnings):
        console.say(warning)


def _count_sites(population: PopulationConfig) -> int:
    if population.include:
        return len(population.include)
    if population.fleet:
        return len(read_fleet(Path(population.fleet)))
    if population.data:
        return len(site_paths(Path(population.data)))
    return 2 if population.column else population.sites  # a site column is not read only for this warning


def destination(source: Source, scenario: Scenario, out: Path | None, *, resume: bool) -> Path:
    """Return the journal directory to create or resume.

    Args:
        source: The resolved command-line argument.
        scenario: The source's scenario with overrides applied.
        out: The value of ``--out``.
        resume: Whether to resume an existing journal.

    Raises:
        JournalError: If ``out`` has content that cannot be resumed.
    """
    if out is None:
        if resume and source.is_unfinished and scenario == source.scenario:
            assert source.journal is not None
            return source.journal
        return timestamped_path(RUNS, scenario.config.run.name)
    if not out.exists() or (out.is_dir() and not any(out.iterdir())):
        return out
    if not (out / EVENTS).exists():
        raise JournalError(f"{out} is neither empty nor a journal", hint="pass a new directory to --out")
    if AppRun.load(out):
        raise JournalError(f"{out} is the journal of a Flower app", hint="pass a new directory to --out")
    if load_state(out).status == "completed":
        raise JournalError(f"the run in {out} is already complete", hint=f"fl sim report {shlex.quote(str(out))}")
    if not resume:
        raise JournalError(f"{out} contains an unfinished run", hint="use --resume, or a different --out")
    if different := scenario.as_stored_in(out).differences(Scenario.from_journal(out)):
        raise JournalError(
            f"the run in {out} was started with a different [{different[0]}] table",
            hint=f"to resume it with its original settings: fl sim run {shlex.quote(str(out))}",
        )
    return out


@contextlib.contextmanager
def prepared_journal(scenario: Scenario, directory: Path, *, search_path: Path) -> Iterator[None]:
    """Create the run's journal if it does not exist, and copy custom task and strategy modules into it.

    A new journal is deleted if the scenario proves invalid before the run starts, because it could not be resumed.

    Raises:
        ConfigError: If there is no such module.
        StorageError: If the journal cannot be written.
    """
    is_new = not (directory / EVENTS).exists()
    if is_new:
        name = scenario.config.task["name"]
        code = scenario.config.code
        modules = plugins.module_files(name, search_path, code=code, is_sent=False) if ":" in name else {}
        modules |= plugins.local_module_files(scenario.config.strategy["name"], search_path)
        config = scenario.run_config()
        outline = of_task(create_task(config, search_path)) if ":" in name else Outline()
        config = with_task_directions(config, outline)
        config = with_resolved_overlap(config, outline)
        config = with_task_study(config, outline)
        Journal.create(directory, config.to_dict()).close()
        plugins.write_files(modules, directory / plugins.MODULES_DIRECTORY)
    try:
        yield
    except (InputError, UnreachableError):
        if is_new and not load_state(directory).sessions:
            shutil.rmtree(directory)
        raise
