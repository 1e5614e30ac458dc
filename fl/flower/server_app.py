"""The ServerApp of every run file: opens the run's journal and runs the round engine on Flower's Grid.

SuperLink's executor starts it. Its run config has two keys: ``journal``, the directory with the run's whole state, and
the optional ``secagg``, the directory with the server's credentials for secure aggregation (``Credentials``). Both
may start with ``$STATE_DIR`` (``fl.system.files.state_directory``).
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import sys
import traceback
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp
from packaging.requirements import Requirement

from fl import disclosure
from fl.aggregation.aggregator import Aggregator
from fl.aggregation.encoding import bytes_per_parameter, rounding_for
from fl.aggregation.exchange import Exchange
from fl.aggregation.secure import Credentials
from fl.aggregation.site_state import state_ref_for
from fl.aggregation.waiting.deadlines import deadline_for
from fl.config import to_dict
from fl.errors import BudgetError, ConfigError, InputError, RunError, TaskError
from fl.flower.apps import unmet_requirements
from fl.flower.apps.environment import Declaration
from fl.flower.grid import capacity
from fl.flower.grid.grid_sites import GridSites
from fl.flower.grid.sent_base import SentBase
from fl.flower.strategy_factory import create_aggregator
from fl.journal import checkpoint, events, live, spool
from fl.journal.event_log import Journal, load_config
from fl.projects import manifest, plugins, uploads
from fl.projects.manifest import Manifest
from fl.protocol.operations import Ping
from fl.protocol.requirements import REPORT_KEY, Report
from fl.report.scaling import scaling_warning
from fl.runfile import RunConfig, ineffective_keys
from fl.runfile.timeouts import Timeouts
from fl.system.current_task import command_line
from fl.system.files import state_directory
from fl.system.logs import log_records
from fl.tasks.user_code.outline import Outline, of_source
from fl.tasks.weights import sent_base
from fl.workflows.central_evaluation import PRIVATE_LOG, centre_evaluation
from fl.workflows.kinds import engine_for
from fl.workflows.training import CentreEvaluation

app = ServerApp()
log = logging.getLogger(__name__)


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run or resume the journal named in the run config."""
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(levelname)s %(message)s")
    run_config = state_directory.expand(context.run_config)
    directory = Path(str(run_config["journal"])).resolve()
    plugin_directory = directory / plugins.MODULES_DIRECTORY
    with (
        _log_to_centre(directory.name, context.run_id),
        command_line.hidden(),
        live.marking_full(directory),
        Journal(directory) as journal,
        _record_failure(journal),
        _complete_if_budget_spent(),
        contextlib.ExitStack() as stack,
    ):
        config = RunConfig.from_dict(load_config(directory))
        _check_models_exist(config, journal)
        _import_custom_analysis(config, directory)
        tables = config.to_dict()
        if warning := scaling_warning(tables):  # also for runs that were submitted in the dashboard or through the API
            log.warning("%s", warning)
        files = _task_files(config, directory)
        outline = of_source(config.task["name"], files)
        _warn_about_settings(config, outline, journal)
        project = manifest.of_files(files)
        base = SentBase.of(config, directory)
        base_folder = None
        if base and ineffective_keys.evaluates_at_centre(config):
            base_folder = stack.enter_context(base.unpacked(directory))
        sites = GridSites(
            grid,
            tables["task"],
            to_dict(config.training),
            rounding=partial(rounding_for, config, journal),
            item_bytes=partial(bytes_per_parameter, config, journal),
            state_of=partial(state_ref_for, config, journal.state) if config._stores_at_sites else None,
            digest_of=partial(_digest, journal),
            blake3_of=lambda digest: journal.blake3_of.get(digest, ""),
            deadline_of=partial(deadline_for, config, journal),
            min_cell=config.analysis.min_cell if config.analysis else None,
            num_rounds=config.run.rounds if config.kind.has_rounds else 0,
            keep_loaded=config.run.keep_loaded,
            await_space=partial(capacity.await_space, directory, config.round.wait_s),
            base=base,
            awaits_room=bool(config.kind.step) and Timeouts.of(config.round).outage_s is not None,
        )
        journal.recycle = sites.recycle
        strategy = create_aggregator(config.strategy, plugin_directory if plugin_directory.is_dir() else None)
        engine = engine_for(config.kind)(
            journal,
            config,
            sites,
            strategy,
            evaluate_centre=_centre_evaluation(config, directory, base_folder),
            credentials=_credentials(config, str(run_config.get("secagg", ""))),
        )
        engine.exchange.metric_names = outline.metric_names
        engine.calls_pooled = outline.calls_pooled
        if project and project.requirements:
            engine.preflight = partial(_check_requirements, engine.exchange, config, project)
        engine.run()
    sites.close()


def _task_files(config: RunConfig, directory: Path) -> Mapping[str, bytes]:
    name = config.task["name"]
    return uploads.load(directory) or plugins.task_files(name, directory / plugins.MODULES_DIRECTORY)


def _warn_about_settings(config: RunConfig, outline: Outline, journal: Journal) -> None:
    """Journal the settings without effect, so that the dashboard and the report show them too."""
    for warning in ineffective_keys.warnings(config, outline):
        if warning not in journal.state.warnings and not journal.state.ended:
            log.warning("%s", warning)
            journal.append(events.DataChecked(warnings=(warning,)))


def _check_models_exist(config: RunConfig, journal: Journal) -> None:
    """Fail before any site is asked if a model that the run still needs was deleted after its submission."""
    needs_initial_model = config.kind.has_rounds and not journal.state.initialised
    needed = {
        "run.initial_model": (config.run.initial_model,) if needs_initial_model else (),
        "measure.models": config.measure.models if config.measure and not journal.state.measured else (),
    }
    for key, paths in needed.items():
        for path in filter(None, paths):
            if not os.path.isfile(path):
                raise ConfigError(
                    f"{key}: no such file: {path}", hint="restore the file and resume, or start a new run"
                )


def _import_custom_analysis(config: RunConfig, directory: Path) -> None:
    """Import a custom analysis, whose workflow runs in this process like a custom strategy."""
    if config.kind.runs_task_at_centre and ":" in (name := config.task["name"]):
        if uploads.load(directory):
            raise ConfigError(f"the analysis {name} was uploaded, and the centre does not import uploaded code")
        _import_task(name, directory)


def _import_task(name: str, directory: Path) -> None:
    """Import the local operator's task. As at a site, a project finds its files by relative paths."""
    modules = directory / plugins.MODULES_DIRECTORY
    project = manifest.of_directory(modules)
    if project and project.resources:
        os.chdir(modules)
    plugins.import_module(name, "task", modules, TaskError)


def _centre_evaluation(config: RunConfig, directory: Path, base: Path | None = None) -> CentreEvaluation | None:
    """Return the run's centralised evaluation, if it has one. An uploaded task is never imported in this process."""
    if not ineffective_keys.evaluates_at_centre(config):
        return None
    if base:
        config = dataclasses.replace(config, task=sent_base.with_folder(config.task, base))
    if files := uploads.load(directory):
        from fl.workflows.confined import ConfinedEvaluator

        return ConfinedEvaluator(config, files, directory, base=base)
    if ":" in config.task["name"]:
        _import_task(config.task["name"], directory)
    return centre_evaluation(config, private_log=directory / PRIVATE_LOG)


def _digest(journal: Journal, model: Path) -> str:
    """Return the journal's digest if ``model`` is the newest model, which the engine verified at start-up."""
    is_newest = model == checkpoint.model_path(journal.directory, journal.state.committed_rounds)
    return (is_newest and journal.state.model_digest) or ""


@contextlib.contextmanager
def _log_to_centre(run: str, run_id: int) -> Iterator[None]:
    """Copy the engine's log, and the error that ends it, to the file that ``fl server up`` follows."""
    path = os.environ.get(log_records.SERVERAPP_LOG_ENV_VAR)
    if not path:
        yield
        return
    handler = log_records.file_handler(Path(path), {"run": run, "run_id": run_id})
    handler.addFilter(lambda record: record.name != disclosure.log.name)  # unredacted errors
    logging.getLogger("fl").addHandler(handler)
    try:
        yield
    except Exception as err:
        # Without its causes, which may quote the centre's evaluation data. Flower adds the error to the run's log.
        trace = "".join(traceback.format_exception(err, chain=False)).rstrip()
        handler.handle(log.makeRecord(log.name, logging.ERROR, "", 0, "the ServerApp failed\n%s", (trace,), None))
        raise
    finally:
        logging.getLogger("fl").removeHandler(handler)
        handler.close()


@contextlib.contextmanager
def _record_failure(journal: Journal) -> Iterator[None]:
    """End the run in its journal after an error that a restart would only repeat.

    The scheduler takes a ServerApp that exits without ``RunEnded`` for a crash, and restarts it.
    """
    ended_before = journal.state.ended  # of the previous attempt, if the run was resumed
    try:
        yield
    except (InputError, RunError) as err:
        ended = journal.state.ended
        if ended is None or (ended is ended_before and ended.status != "completed"):
            reason = err.message_with_hint
            spool.discard_sums(journal)
            journal.append(events.RunEnded(status="failed", reason=reason, cause=err.cause))
        raise


@contextlib.contextmanager
def _complete_if_budget_spent() -> Iterator[None]:
    """Exit normally when the privacy budget is spent, because the journal records such a run as completed."""
    try:
        yield
    except BudgetError as err:
        log.warning("%s; %s", err.message, err.hint)


def _credentials(config: RunConfig, directory: str) -> Credentials | None:
    return Credentials.from_directory(Path(directory)) if config.has_masked_sums and directory else None


def _check_requirements(exchange: Exchange, config: RunConfig, project: Manifest) -> None:
    """Check a project's requirements at the sites before a run's first round or sum, and journal the warnings.

    A site knows the unmet ones once it has admitted the project's code.

    Raises:
        RunError: If no site can import the task.
    """
    state = exchange.journal.state
    if any(entry.opened for entry in state.rounds.values()) or state.sums or state.measured:
        return
    if config.kind.has_rounds:
        sites = exchange.await_sites("checking the sites for [code]")
    elif config.measure and config.measure.cohort:  # only a sample of the sites may be asked
        return
    else:
        sites = exchange.online()
    reports = _requirement_reports(exchange, config, sites)
    declaration = Declaration(requirements=dict(enumerate(map(Requirement, project.requirements))))
    unmet_requirements.require_one_site(
        declaration, reports, "task", then="; then fl run resume, which needs no new approval"
    )
    for warning in unmet_requirements.limited(unmet_requirements.site_warnings(declaration, reports, "task")):
        exchange.warn(warning)


def _requirement_reports(exchange: Exchange, config: RunConfig, sites: Sequence[str]) -> dict[str, Report]:
    """Return each site's report, after its owner's decision."""
    aggregator = Aggregator(exchange, dataclasses.replace(config, privacy=None), None)
    aggregator.label = "project"
    failures: dict[str, str] = {}
    replies = aggregator.ask(Ping(with_requirements=True), sites, failures)
    reports = {reply.site: Report.decode(reply.report.get(REPORT_KEY)) for reply in replies}
    return reports | {site: Report(unchecked=reason) for site, reason in failures.items()}
