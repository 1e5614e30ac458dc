"""Submits a run file or a Flower app to the control plane, with the options of ``fl run start``."""

from __future__ import annotations

import contextlib
import datetime
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from fl import console
from fl.config.overrides import parse_overrides
from fl.errors import ConfigError
from fl.projects import plugins, uploads
from fl.report.scaling import scaling_warning
from fl.tasks.registry.naming import check_module
from server.commands import connect, weights
from server.commands.run import first_round

if TYPE_CHECKING:
    from fl.runfile import RunConfig
    from server.client import Client
    from server.client.parameters import AppFields


def submission(
    *, sites: Iterable[str] = (), at: str | None, idempotency_key: str | None = None, **more: object
) -> AppFields:
    """Convert the options of ``fl run start`` to the fields of a request; those in ``more`` only if they are set."""
    fields = cast("AppFields", given(**more))
    fields["sites"] = parse_labels(sites)
    fields["start_s"] = parse_start_time(at) if at else 0.0
    if idempotency_key is not None:  # send an empty key, such as that of an unset shell variable, so that it is refused
        fields["idempotency_key"] = idempotency_key
    return fields


def start(client: Client, file: Path, config: RunConfig, *, submission: AppFields) -> str:
    """Submit a run file and return the run's name."""
    labels = submission.get("sites") or {}
    code = task_code(client, config, file.resolve().parent)
    first_round.announce(client, config, labels, start_s=submission.get("start_s", 0.0))
    tables = weights.with_uploads(client, config.to_dict(), project=submission.get("project"))
    name = client.start_run(config=tables, **submission, **code)
    _report_submission(name, submission.get("idempotency_key"))
    if warning := scaling_warning(config.to_dict()):
        has_several = config.round.min_online > 1 or len(dict(first_round.hours_by_site(client, config, labels))) > 1
        # A single site loses no accuracy, but its model cannot be exported either.
        console.say(f"{'warning' if has_several else 'note'}: {warning}")
    return name


def task_code(client: Client, config: RunConfig, directory: Path) -> dict[str, Any]:
    """Return the fields of a submission that provide a custom task: its directory, or from elsewhere its files.

    Raises:
        ConfigError: If the module is missing, the upload exceeds a limit, or a project cannot work at the sites.
    """
    task = str(config.task["name"])
    is_local = client.me().name == "local"
    fields: dict[str, Any] = {"beside": str(directory)} if is_local else {}
    if ":" not in task:
        return fields
    from server.checks.project import report

    check_module(task, directory, code=config.code)
    files = plugins.module_files(task, directory, code=config.code)
    if not is_local:
        uploads.check(task, files)
        fields["upload"] = uploads.encode(files)
    report.check(config.task, files, directory, fork_socket=connect.fork_socket(client))
    report.list_contents(files)
    return fields


def given(**fields: object) -> dict[str, Any]:
    """Return the fields that are set, so that the centre applies its defaults."""
    return {name: value for name, value in fields.items() if value}


def _report_submission(name: str, idempotency_key: str | None) -> None:
    # With a key, the run may be that of an earlier command and so in any state.
    console.say(f"run {name} has the key {idempotency_key}" if idempotency_key else f"run {name} is in the queue")


def start_app(client: Client, directory: Path, options: list[str], *, submission: AppFields) -> str:
    """Submit a Flower app and return the run's name."""
    name = client.start_app(directory, parse_overrides(options), **submission)
    _report_submission(name, submission.get("idempotency_key"))
    return name


def parse_labels(pairs: Iterable[str]) -> dict[str, str]:
    """Parse the values of ``--label``."""
    labels = {}
    for text in pairs:
        key, equals, value = text.partition("=")
        if not equals or not key:
            raise ConfigError(f"--label {text[:80]} is not a valid label", hint="--label region=north")
        labels[key] = value
    return labels


def parse_start_time(at: str) -> float:
    """Parse a local time to a Unix time. A time of day that has passed today means tomorrow."""
    now = datetime.datetime.now().astimezone()
    with contextlib.suppress(ValueError):
        clock = datetime.time.fromisoformat(at)
        start_at = datetime.datetime.combine(now.date(), clock, now.tzinfo)
        return (start_at if start_at > now else start_at + datetime.timedelta(days=1)).timestamp()
    try:
        return datetime.datetime.fromisoformat(at).astimezone().timestamp()
    except ValueError as err:
        raise ConfigError(f"--at {at[:40]} is not a valid time", hint="--at 22:30 or --at 2026-01-31T22:30") from err
