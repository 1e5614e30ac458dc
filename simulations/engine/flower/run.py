"""Implements ``simulate_app``: the ServerApp runs in this process; clients run here, in workers or on Ray."""

from __future__ import annotations

import contextlib
import functools
import logging
import multiprocessing
import os
import pickle
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from flwr.app import Context, RecordDict, UserConfig
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from fl.config import read_toml
from fl.errors import BusyError, ConfigError, RunError, StorageError
from fl.flower import app_settings
from fl.flower.apps.exits import handling_exit
from fl.flower.apps.seed import seeded
from fl.flower.apps.waiting import on_too_few_nodes
from fl.flower.wire import legacy
from fl.flower.wire.messages import identity
from fl.flower.wire.simulation import SUPERLINK_NODE_ID, Run, run_with_ray
from fl.protocol.site_names import NumberedSiteNames
from fl.seeding import derive
from fl.system.gpu import nvml_check
from fl.system.machine import random_state
from simulations.engine import cuda
from simulations.engine.flower import keys, project, site_log
from simulations.engine.flower.client import Client
from simulations.engine.flower.contexts import Contexts, check_node_config
from simulations.engine.flower.forked import ForkedDispatcher
from simulations.engine.flower.grid import Dispatcher, InProcessGrid
from simulations.engine.flower.project import App
from simulations.engine.flower.result import AppResult
from simulations.engine.flower.seeding import preserve_global_state, seed_all
from simulations.engine.flower.sequential import SequentialDispatcher
from simulations.engine.process import FORK_IS_UNSAFE, fork_obstacle
from simulations.engine.ray.connection import LOCAL, RayOptions, check_installed, connected, last_line

_app_lock = threading.Lock()  # Flower stores the sender's identity in a process-wide global

log = logging.getLogger("flwr")


class TooFewClientsError(ConfigError):
    """A strategy waits for more clients than the simulation has."""


@nvml_check.enabled()
def run_app(
    app: Path | tuple[ServerApp, ClientApp],
    *,
    sites: int,
    run_config: Mapping[str, Any],
    workers: int,
    threads: int,
    seed: int,
    backend: str,
    node_config: Mapping[str, Any] | None = None,
    journal: Path | None = None,
    ray_address: str | None = None,
    ray_gpus: float | None = None,
) -> AppResult:
    """Run an app. See ``simulations.app.simulate_app`` for the arguments."""
    with_ray = backend == "ray"
    if not with_ray and (ray_address is not None or ray_gpus is not None):
        raise ConfigError("a Flower app runs on Ray only with Flower's Ray backend", hint="add --backend ray")
    if ray_address is None:
        ray_address = "auto" if os.environ.get("RAY_ADDRESS", LOCAL) not in ("", LOCAL) else LOCAL
    ray = RayOptions(ray_address, ray_gpus)
    node_config = dict(node_config or {})
    check_node_config(node_config)
    if with_ray and (node_config or journal):
        what = "node config" if node_config else "journal"
        raise ConfigError(f"Flower's Ray backend supports no {what}", hint="use the default backend, in-process")
    with _exclusive(), contextlib.ExitStack() as stack:
        # Flower's Ray backend registers its nodes after the ServerApp has started.
        stack.enter_context(on_too_few_nodes(lambda _, needed: _check_nodes(sites, needed, "nodes")))
        if not with_ray:
            stack.enter_context(legacy.without_threads(_has_enough_nodes))
        if isinstance(app, Path):
            with seeded(str(seed).encode()):  # many apps create their initial model when they are imported
                found = stack.enter_context(project.loaded(app, run_config))
        else:
            found = project.from_objects(app, run_config)
        work = None
        if isinstance(app, Path) and _asks_for_work_directory(app):
            if with_ray:
                raise ConfigError("Flower's Ray backend has no work directories", hint="use the default backend")
            work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fl-work-", ignore_cleanup_errors=True)))
        if with_ray:
            return _run_with_ray(found, run_config, ray, sites=sites, workers=workers, seed=seed)
        site_keys = None
        # An explicit override is kept, even an empty one.
        if found.project and keys.RUN_CONFIG_KEY not in run_config and found.run_config.get(keys.RUN_CONFIG_KEY) == "":
            site_keys = stack.enter_context(keys.temporary_keys(NumberedSiteNames(sites)))
        client = Client(found.client, seed, threads)
        run = _flower_run(found, run_config, seed)
        return _run(
            found,
            run,
            client,
            site_keys,
            sites=sites,
            workers=workers,
            node_config=node_config,
            journal=journal,
            work=work,
        )


def _asks_for_work_directory(directory: Path) -> bool:
    try:
        return app_settings.work_directory(read_toml(directory / "pyproject.toml"))
    except ValueError:  # the submission reports it
        return False


def _run(
    app: App,
    run: Run,
    client: Client,
    site_keys: keys.Keys | None,
    *,
    sites: int,
    workers: int,
    node_config: UserConfig,
    journal: Path | None,
    work: Path | None,
) -> AppResult:
    # IDs are large, so that they cannot be mistaken for partition IDs, and consecutive, so that no list is needed.
    first = 2**62 + 2**40 * derive(client.seed, "nodes") % 2**61
    node_ids = range(first, first + sites)
    run_config = app.run_config | ({keys.RUN_CONFIG_KEY: str(site_keys.directory)} if site_keys else {})
    contexts = Contexts(run.run_id, node_ids, run_config, node_config, site_keys, work=work)
    with contextlib.closing(_dispatcher(app, client, contexts, workers, sites)) as dispatcher:
        errors = site_log.SiteLog(journal and journal / site_log.NAME)
        grid = InProcessGrid(run, node_ids, dispatcher, errors, has_names=site_keys is not None)
        context = Context(run.run_id, SUPERLINK_NODE_ID, {}, RecordDict(), dict(run_config))
        serve = functools.partial(_serve, app, sites=grid, context=context, seed=client.seed)
        began = time.perf_counter()
        if journal is None:
            serve(grid)
        else:
            from simulations.engine.flower.recording import create_journal, record

            # Opened after the workers' fork server has started, so that no worker holds the journal's lock.
            with create_journal(journal, app, sites=sites, seed=client.seed, node_config=node_config) as opened:
                record(opened, grid, serve, context=context)
    return AppResult(context.state, time.perf_counter() - began, grid.answered, grid.errors, journal)


def _has_enough_nodes(count_nodes: Callable[[], int], required: int, timeout_s: float) -> bool:
    """Implement ``ClientManager.wait_for`` without waiting, because no node joins a simulation later.

    Raises:
        TooFewClientsError: Instead of waiting for a day, as Flower does by default.
    """
    available = count_nodes()
    if timeout_s >= legacy.DEFAULT_WAIT_S:
        _check_nodes(available, required, "clients")
    return available >= required


def _check_nodes(available: int, required: int, noun: str) -> None:
    if available < required:
        raise TooFewClientsError(
            f"the strategy waits for {required} {noun}, but the simulation has {available}",
            hint=f"pass --num-sites {required} (sites={required} in Python), "
            f"or lower the strategy's min_available_{noun}",
        )


def _dispatcher(app: App, client: Client, contexts: Contexts, workers: int, sites: int) -> Dispatcher:
    """Return a dispatcher with this many workers, or a sequential one if the process cannot be forked."""
    if workers == 1:
        return SequentialDispatcher(client, contexts)
    if multiprocessing.current_process().daemon:
        log.warning("clients run in one process: a daemonic process cannot start workers")
    elif obstacle := fork_obstacle():
        level = logging.INFO if obstacle == FORK_IS_UNSAFE else logging.WARNING
        log.log(level, "clients run in one process: %s", obstacle)
    elif app.directory and (held := random_state.module_generators(app.directory)):
        log.warning("clients run in one process: each worker would draw the same numbers from %s", held[0])
    elif not cuda.can_fork():
        log.warning("clients run in one process: %s; do not put tensors on the GPU at import", cuda.USED_BEFORE_FORK)
    else:
        return ForkedDispatcher(client, contexts, min(workers, sites))
    return SequentialDispatcher(client, contexts)


def _serve(app: App, grid: Grid, sites: InProcessGrid, context: Context, seed: int) -> Context:
    """Run the ServerApp to its end, and return its context."""
    with identity(context.run_id, SUPERLINK_NODE_ID), preserve_global_state(), handling_exit():
        seed_all(derive(seed, "server"))
        try:
            app.server(grid, context)
        except (TooFewClientsError, StorageError):
            raise
        except Exception as err:
            log.exception("the ServerApp raised:")
            reason = f"the ServerApp raised {type(err).__name__}: {err}"
            if 0 < sites.answered == sum(map(len, sites.errors.values())):
                site = sites.site_of(sites.get_node_ids()[partition := min(sites.errors)])
                reason = f"every site failed; {site}: {sites.errors[partition][0]}; then {reason}"
            raise RunError(reason) from err
    return context


def _run_with_ray(
    app: App, overrides: Mapping[str, Any], options: RayOptions, *, sites: int, workers: int, seed: int
) -> AppResult:
    """Connect to Ray before Flower does, because Flower would pass ``num_cpus``, which an existing cluster refuses."""
    from simulations.engine.ray.actors import Resources

    check_installed("backend 'ray'")
    if app.project is None and app.run_config:
        raise ConfigError("Ray's clients get no run config from apps given as objects", hint="pass the app's directory")
    began = time.perf_counter()
    with connected(options.address, cpus=workers, runtime_env=_runtime_env(app, options)) as ray:
        resources = Resources(1, options.gpus or 0.0)
        resources.check_capacity(ray, "add worker nodes first, because Flower sizes its pool of actors at the start")
        _check_client_loads(ray, app.client, resources.gpus)
        context = run_with_ray(
            (app.server, app.client),
            sites=sites,
            run=_flower_run(app, overrides, seed),
            project=(app.directory, app.project) if app.directory and app.project else None,
            config=app.run_config,
            workers=workers,
            gpus=resources.gpus,
        )
    return AppResult(context.state, time.perf_counter() - began)


def _check_client_loads(ray: Any, client: ClientApp, gpus: float) -> None:
    """Load the ClientApp in a Ray worker, because Flower would go through all rounds with error replies."""

    def load(pickled: bytes) -> str:  # local, so that the worker need not import this module
        try:
            pickle.loads(pickled)  # noqa: S301  # from the driver
        except (Exception, SystemExit) as err:
            return f"{type(err).__name__}: {err}"
        return ""

    task = ray.remote(num_gpus=gpus, max_retries=0)(load)
    try:
        reason = ray.get(task.remote(ray.cloudpickle.dumps(client)))
    except (TypeError, pickle.PicklingError, ray.exceptions.RayError) as err:
        reason = last_line(err)
    if reason:
        raise ConfigError(
            f"a Ray worker cannot load the ClientApp: {reason}",
            hint="every node needs the packages and files that it imports; or use the default backend, in-process",
        )


def _runtime_env(app: App, options: RayOptions) -> dict[str, Any]:
    """Return Ray's runtime environment, in which workers can import the ClientApp."""
    from simulations.engine.ray.environment import imported_files

    if options.address == LOCAL or app.directory is None or app.project is None:
        return {"env_vars": {"PYTHONPATH": os.pathsep.join(sys.path)}}
    package = app.project.clientapp.partition(":")[0].partition(".")[0]
    entries = {app.directory / Path(name).parts[0] for name in imported_files([package], app.directory)}
    return {"py_modules": sorted(str(entry) for entry in entries if entry.is_dir() or entry.suffix == ".py")}


def _flower_run(app: App, overrides: Mapping[str, Any], seed: int) -> Run:
    run = Run.create_empty(derive(seed, "run"))
    if app.project:
        run.fab_id, run.fab_version = app.project.name, app.project.version
        run.override_config = dict(overrides)
    return run


@contextlib.contextmanager
def _exclusive() -> Iterator[None]:
    if not _app_lock.acquire(blocking=False):
        raise BusyError("this process is already simulating an app", hint="start another process")
    try:
        yield
    finally:
        _app_lock.release()
