"""Submits, resumes and follows the runs of a sweep, and compares copies of their journals."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import secrets
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from fl import console
from fl.config import load, to_dict
from fl.errors import ConfigError, RefusedError, RunError
from fl.journal.event_log import EVENTS
from fl.projects import plugins
from fl.report import formatting
from fl.runfile import RunConfig
from fl.system.files import write_atomic
from fl.system.files.file_errors import reading, writing
from fl.system.text import counted
from server.commands import weights
from server.commands.run import first_round, run_client, run_submission
from server.commands.run.sweep import plan
from server.commands.run.sweep.plan import Variant

if TYPE_CHECKING:
    from server.client import Client
    from server.client.parameters import AppFields

FILE = "sweep.json"
FORMAT = 1
REPORT = "report.html"

_RESUMABLE = ("failed", "stopped", "paused")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Submitted:
    """One variant's run."""

    run: str
    digest: str
    """Of its settings and its code."""


@dataclasses.dataclass(slots=True, kw_only=True)
class Record:
    """What a sweep's directory remembers."""

    directory: Path
    id: str
    """The tag of its runs, and the start of their idempotency keys."""
    cohort: tuple[str, ...] = ()
    runs: dict[str, Submitted] = dataclasses.field(default_factory=dict)
    """By variant."""

    @classmethod
    def read(cls, directory: Path) -> Record:
        """Return a directory's record, or a new one. Raises ``ConfigError`` if it is invalid."""
        path = directory / FILE
        if not path.exists():
            if directory.exists() and not (directory.is_dir() and not any(directory.iterdir())):
                raise ConfigError(
                    f"{directory} exists, but is not the directory of a sweep", hint="choose another --out"
                )
            return cls(directory=directory, id=f"sweep-{secrets.token_hex(4)}")
        with reading(path, ConfigError):
            content = path.read_bytes()
        try:
            fields = json.loads(content)
            if fields.pop("format") != FORMAT:
                raise ValueError("another format")
            return load(cls, {**fields, "directory": str(directory)})
        except (ValueError, KeyError, TypeError, AttributeError, ConfigError) as err:
            hint = "restore it or upgrade fedfleet; another --out starts a new sweep"
            raise ConfigError(f"{path} is damaged, or from a later release", hint=hint) from err

    def save(self) -> None:
        """Write the record."""
        with writing(self.directory):
            self.directory.mkdir(parents=True, exist_ok=True)
        fields = to_dict(self)
        del fields["directory"]
        write_atomic(self.directory / FILE, json.dumps({"format": FORMAT, **fields}, indent=1))


def confirm() -> None:
    """Ask before a privacy budget is spent, because that cannot be undone."""
    if not sys.stdin.isatty():
        raise ConfigError("the sweep spends the sites' privacy budget, and nobody can confirm that", hint="add --yes")
    if not typer.confirm("Spend this privacy budget?", err=True):
        raise RefusedError("no run was submitted")


def submit(client: Client, record: Record, variants: Sequence[Variant], file: Path, submission: AppFields) -> None:
    """Submit the new variants, and resume the runs that have ended without completing.

    Raises:
        ConfigError: If a submitted variant has changed.
    """
    directory = file.resolve().parent
    digests = {variant.name: _digest(variant.config, directory, submission) for variant in variants}
    for name, submitted in record.runs.items():
        if digests.get(name, submitted.digest) != submitted.digest:
            problem = f"the settings or the code of {name} have changed since it was submitted as {submitted.run}"
            raise ConfigError(problem, hint="undo the change, or start a new sweep with another --out")
    _fix_cohort(client, record, variants, submission.get("sites") or {})
    record.save()  # first, so that a repeated command has the same idempotency keys
    for variant in variants:
        if variant.name in record.runs:
            submitted = record.runs[variant.name]
            if client.run_state(submitted.run).state in _RESUMABLE:
                run_client.resume(client, submitted.run)
                console.say(f"{variant.name}: run {submitted.run} is resumed")
            continue
        config = plan.with_fixed_cohort(variant.config, record.cohort)
        fields: dict[str, Any] = {**submission, **run_submission.task_code(client, config, directory)}
        fields["tags"] = [record.id]
        fields["note"] = variant.name
        fields["idempotency_key"] = f"{record.id}-{hashlib.sha256(variant.name.encode()).hexdigest()[:16]}"
        tables = weights.with_uploads(client, config.to_dict(), project=submission.get("project"))
        run = client.start_run(config=tables, **fields)
        record.runs[variant.name] = Submitted(run=run, digest=digests[variant.name])
        record.save()
        console.say(f"{variant.name}: run {run} is in the queue")


def _digest(config: RunConfig, directory: Path, submission: AppFields) -> str:
    files = plugins.task_files(config.task["name"], directory, config.code)
    code = {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
    tables = {name: table for name, table in config.to_dict().items() if table is not False}  # as without secagg
    return hashlib.sha256(json.dumps([tables, code, submission], sort_keys=True).encode()).hexdigest()


def _fix_cohort(client: Client, record: Record, variants: Sequence[Variant], labels: Mapping[str, str]) -> None:
    """Choose the sites of the secure variants, once for the whole sweep."""
    config = next((variant.config for variant in variants if variant.config.secagg), None)
    if config is None:
        return
    if not record.cohort:
        enrolled = [site for site, _ in first_round.hours_by_site(client, config, labels)]
        record.cohort = tuple(sorted(set(config.round.sites or enrolled)))
    if not record.cohort:
        raise ConfigError("no site is enrolled for the sweep", hint="fl server site list shows the sites")
    sites = formatting.names(record.cohort, 10)
    if config.round.sites and set(config.round.sites) != set(record.cohort):
        raise ConfigError(f"round.sites has changed, but {plan.SAME_SITES}", hint=f"the sweep began with {sites}")
    console.say(f"the secure runs need all of {sites} in every sum, and wait for them")


def follow(client: Client, record: Record, variants: Sequence[Variant]) -> None:
    """Wait for each run, and copy its journal without the models."""
    for place, variant in enumerate(variants, 1):
        run = record.runs[variant.name].run
        state = run_client.last_state(client, run)
        console.say(f"{place} of {len(variants)}, {variant.name}: {state.state}, {state.words}")
        copy = client._journal(run)
        directory = record.directory / variant.name
        with writing(directory):
            directory.mkdir(exist_ok=True)
        write_atomic(directory / "config.json", copy.config)
        write_atomic(directory / EVENTS, copy.events)


def states(client: Client, record: Record, variants: Sequence[Variant]) -> list[dict[str, str]]:
    """Return each variant's run and its state."""
    runs = {variant.name: record.runs[variant.name].run for variant in variants}
    return [{"name": name, "run": run, "status": client.run_state(run).state} for name, run in runs.items()]


def report(client: Client, record: Record, variants: Sequence[Variant], *, as_json: bool) -> None:
    """Print the comparison, and write its page.

    Raises:
        RunError: If a run has not completed.
    """
    from fl.simulation.report import present

    runs = states(client, record, variants)
    failed = [entry["name"] for entry in runs if entry["status"] != "completed"]
    journals = [record.directory / entry["name"] for entry in runs if entry["status"] == "completed"]
    page = record.directory / REPORT
    comparison = present(journals, page, title=record.directory.resolve().name, as_json=as_json) if journals else None
    if as_json:
        facts = {"directory": str(record.directory), "runs": runs, "comparison": comparison}
        console.print_json(plan.as_dict(variants) | facts)
        if failed:
            raise typer.Exit(RunError.exit_status)
        return
    if journals:
        console.say(f"report: {page}; for other metrics: fl sim compare {shlex.quote(str(record.directory))}")
    if failed:
        problem = f"{len(failed)} of {counted(len(runs), 'run')} did not complete: {formatting.names(failed, 5)}"
        raise RunError(problem, hint="fl run show RUN has the cause; repeat the command to resume them")
