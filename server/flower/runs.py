"""Submit a run to SuperLink as a small generated Flower app whose ServerApp executes the run's journal.

The app's run config names the journal (see ``fl.flower.server_app``), so no separate mapping from Flower runs to
journals is needed. The scheduler calls this module each time it starts or resumes a run.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from fl.config import load
from fl.errors import ConfigError
from fl.flower import signing
from fl.journal.app_run import AppRun
from fl.journal.event_log import load_config
from fl.projects import plugins, uploads
from fl.projects.section import CodeSection
from fl.system.files import state_directory
from server.flower import fab

if TYPE_CHECKING:
    from fl.flower.wire.control import Control, FlowerRun

PYPROJECT = signing.TASK_PYPROJECT
JOURNAL_KEY = "journal"


def build_app(journal: Path, beside: Path | None = None) -> bytes:
    """Build a run's Flower app bundle, and copy custom modules into the journal so that the run can be resumed.

    A custom task is sent to the sites in the bundle. A custom strategy stays at the centre.

    Raises:
        ConfigError: If the task's module is not found, or the journal is a Flower app's.
    """
    tables, saved_modules = load_config(journal), journal / plugins.MODULES_DIRECTORY
    if AppRun.of(tables):
        raise ConfigError(f"{journal.name} is the run of a Flower app", hint=f"fl run resume {journal.name}")
    task, strategy = str(tables["task"]["name"]), str(tables["strategy"]["name"])
    source = saved_modules if saved_modules.is_dir() else beside
    files = {"pyproject.toml": PYPROJECT.encode()}
    if uploaded := uploads.load(journal):  # never written to the journal as modules, which a process could import
        files |= uploaded
    elif ":" in task:
        code = load(CodeSection, tables["code"]) if "code" in tables and source == beside else None
        files |= plugins.module_files(task, source, code=code)
        plugins.write_files(files, saved_modules)
    plugins.write_files(plugins.local_module_files(strategy, source), saved_modules)
    return signing.task_bundle(files)


def submit_run(control: Control, journal: Path, app: bytes, *, secagg: Path, root: Path) -> int:
    """Submit a journal's app to SuperLink and return the new Flower run ID.

    ``root`` is the centre's ``Home.root``. SuperLink stores the paths without that directory's location.
    """
    places = {JOURNAL_KEY: journal, fab.SECAGG_KEY: secagg}
    paths = {key: str(path.absolute()) for key, path in places.items()}
    return control.start_run(app, state_directory.contract(paths, root))


def journal_of(flower_run: FlowerRun, root: Path) -> Path | None:
    """Return the resolved path of the journal that a Flower run's config names. ``root`` is as for ``submit_run``."""
    stored = str(flower_run.config.get(JOURNAL_KEY, ""))
    return Path(state_directory.expand(stored, root)).resolve() if stored and "\0" not in stored else None
