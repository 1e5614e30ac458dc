"""Implements ``fl run check``: validates a run file or a Flower app without running it, for example in CI."""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fl import console
from fl.aggregation.private import check_initial_model
from fl.config.overrides import parse_overrides
from fl.errors import ConfigError
from fl.flower.strategy_factory import preview_warnings
from fl.projects import plugins
from fl.runfile import RunConfig, options, raw_tables
from fl.tasks import registry
from fl.tasks.registry.naming import check_deployable
from server import journals
from server.checks.project import report
from server.commands import weights
from server.commands.settings import review
from server.flower import fab


def check(what: Path, *, as_json: bool, overrides: Sequence[str] = (), data: Path | None = None) -> None:
    """Print a summary of the run file or app. With ``data``, one site's directory, also rehearse the training.

    Raises:
        InputError: If it is invalid.
    """
    if what.is_dir() and data:
        raise ConfigError("--data rehearses a run file, but this is a Flower app", hint="try the app with fl sim run")
    if what.is_dir():
        console.print_runnable(what, _app(what, overrides), as_json=as_json)
        return
    config = _run_file(what, overrides)
    facts = {"task": config.task["name"], "strategy": config.strategy["name"], "rounds": config.run.rounds}
    if data:
        from server.checks.rehearsal.run import rehearse  # imports the readers of data

        rehearsal = rehearse(config, what.resolve().parent, data)
        rehearsal.show()
        if as_json:
            facts["rehearsal"] = rehearsal.as_json()
    console.print_runnable(what, facts, as_json=as_json)


def _run_file(path: Path, overrides: Sequence[str]) -> RunConfig:
    loaded = RunConfig.from_file(path, overrides=raw_tables.settings(overrides))
    config, base_dir = journals.prepare(loaded, path), path.resolve().parent
    check_initial_model(config)
    preview_warnings(config, base_dir)
    name = config.task["name"]
    if ":" in name:
        files = plugins.module_files(name, base_dir, code=config.code)
        # Without [code], the report only warns. Without torch, as at a centre, only the sites check the task.
        if not config.code and importlib.util.find_spec("torch"):
            check_deployable(registry.create(name, options(config.task), search_path=base_dir))
        report.check(config.task, files, base_dir)
        report.list_contents(files)
    weights.check(config, base_dir)
    review(loaded, path, explains_defaults=True)
    return config


def _app(directory: Path, overrides: Sequence[str]) -> dict[str, Any]:
    from fl.flower.apps import requirements  # imports Flower, which the check of a run file does not need

    bundle, title, _ = fab.prepared(directory, parse_overrides(overrides))
    for warning in requirements.check_locally(bundle):
        console.warn(warning)
    return {"app": title, "keys of its run config": len(fab.flattened(fab.run_config(directory)))}
