"""Runs Flower's ServerApp process with a wrapper around the app, atomic app installation and output capture."""

from __future__ import annotations

import errno
import hashlib
import importlib
import logging
import os
import tempfile
import threading
import types
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import httpx
from flwr.app import Context
from flwr.serverapp import Grid
from flwr.superlink.cli.flwr_serverapp import flwr_serverapp

from fl.flower.wire import bundles
from fl.flower.wire.lease import HEARTBEAT
from fl.flower.wire.leftovers import APPS
from fl.flower.wire.retries import retry_cut_connections
from fl.system.files import state_directory, storage_error

Run = Callable[[Grid, Context, str], Context]
"""Takes the app's Grid, its context, and where its ServerApp is (``module:attribute``)."""

_RUNTIME_API = HEARTBEAT.rpartition("/")[0] + "/"


def run_process(around: Callable[[Run, Grid, Context, str], Context]) -> None:
    """Run ``flwr-serverapp`` with the arguments of this process.

    Args:
        around: Called instead of the app, with a function that runs the app and that function's arguments.
    """
    module: Any = importlib.import_module("flwr.superlink.runtime.run_serverapp")
    original_run = module.run_

    def run(grid: Grid, context: Context, server_app_dir: str, server_app_attr: str) -> Context:
        def inner(grid: Grid, context: Context, reference: str) -> Context:
            found: Context = original_run(
                grid=grid, context=context, server_app_dir=server_app_dir, server_app_attr=reference
            )
            return found

        return around(inner, grid, context, server_app_attr)

    module.run_ = run
    module.install_from_fab = _install
    module.get_project_dir = lambda _name, _version, digest: _apps_directory() / digest
    retry_cut_connections()
    _silence_revoked_token()
    flwr_serverapp()


def intercept_output(
    write: Callable[[str], str],
    flush: Callable[[], str],
    on_run: Callable[[int, str, str, Mapping[str, Any]], None],
    *,
    is_context_needed: Callable[[], bool] = lambda: True,
) -> None:
    """Intercept the output that Flower uploads to SuperLink. Call this before ``run_process``.

    Args:
        write: Called with each piece of ``sys.stdout`` and ``sys.stderr``; returns the text to upload instead.
        flush: Called at the end of the run; returns the last text to upload.
        on_run: Called before the app is installed, with the run's ID, app ID, bundle digest and run config overrides.
        is_context_needed: Called at the end of the run; returns whether SuperLink should store the final context for
            the next run of the series. It does so after it has marked the run as finished (flwr 1.42), even if the run
            has been deleted in between.
    """
    cli: Any = importlib.import_module("flwr.superlink.cli.flwr_serverapp")
    module: Any = importlib.import_module("flwr.superlink.runtime.run_serverapp")
    mirror, flush_logs = cli.mirror_output_to_queue, module.flush_logs
    run_from_proto, output_request = module.run_from_proto, module.PushTaskOutputRequest

    def upload(log_queue: Any, text: str) -> None:
        if text:
            log_queue.put(text)

    def flush_all(log_queue: Any, *arguments: Any, **options: Any) -> Any:
        upload(log_queue, flush())
        return flush_logs(log_queue, *arguments, **options)

    def read_run(run_proto: Any) -> Any:
        run = run_from_proto(run_proto)
        on_run(run.run_id, run.fab_id, run.fab_hash, run.override_config)
        return run

    def build_output(*, details: str = "", context: Any = None, **fields: Any) -> Any:
        if is_context_needed():
            fields["context"] = context
        return output_request(details=state_directory.abbreviate(details), **fields)

    cli.mirror_output_to_queue = lambda log_queue: mirror(
        types.SimpleNamespace(put=lambda text: upload(log_queue, write(text)))
    )
    module.flush_logs, module.run_from_proto = flush_all, read_run
    module.PushTaskOutputRequest = build_output


def _apps_directory() -> Path:
    return Path(os.environ.get("FLWR_HOME") or Path.home() / ".flwr") / APPS


def _install(content: bytes, *, skip_prompt: bool) -> None:
    """Install an app atomically, under its whole digest.

    Flower treats a directory left incomplete by a full disk or a kill as installed, so the directory is renamed last.
    Flower's own name has only 32 bits of the digest, which an uploaded app could choose to match those of another app.

    Raises:
        StorageError: If a write fails.
    """
    del skip_prompt  # this process is not interactive
    apps = _apps_directory()
    try:
        apps.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=apps) as part:
            app = bundles.unpack(content, Path(part))
            app.rename(apps / hashlib.sha256(content).hexdigest())
    except OSError as err:
        if err.errno not in (errno.EEXIST, errno.ENOTEMPTY):  # these mean that an earlier run has installed the app
            raise storage_error(apps / "app", err) from err


def _silence_revoked_token() -> None:
    """Keep the expected errors of a stopped or paused ServerApp out of its run's log.

    SuperLink stops a run by revoking its task's token. Flower ends the process at the first status 401, but then still
    uploads the last log lines and the task's output. Those calls fail too, one with a traceback from its thread.
    """
    report = threading.excepthook

    def report_others(failure: threading.ExceptHookArgs) -> None:
        if not _is_revoked(failure.exc_value):
            report(failure)

    threading.excepthook = report_others
    logging.getLogger("flwr").addFilter(_is_unexpected)


def _is_revoked(err: BaseException | None) -> bool:
    if not isinstance(err, httpx.HTTPStatusError):
        return False
    return err.response.status_code == httpx.codes.UNAUTHORIZED and err.request.url.path.startswith(_RUNTIME_API)


def _is_unexpected(record: logging.LogRecord) -> bool:
    return not (str(record.msg).startswith("Failed to push task output") and "401 Unauthorized" in record.getMessage())
