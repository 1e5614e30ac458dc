"""Implements ``fl pipeline release``: releases the models of the executions that wait for a release.

The releaser stores nothing and holds no lock. Its only lasting step is the creation of a release, which the centre
accepts once per release number and only for the model that the alias points at. The centre then completes the execution
(``server.pipelines.releases``). A releaser can therefore be killed at any point, and several can run at once.

What the key signs is limited by a ``Scope`` from the command line, which no response of the centre can widen. The
model's parameters and the gate's verdict come from the centre, and cannot be verified here. A custom task is imported
only from the holder's own ``--code`` directory, never from the centre.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import os
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from time import monotonic, sleep
from typing import TYPE_CHECKING, Any, NoReturn

from fl import console
from fl.config.names import printable
from fl.errors import ConfigError, FLError, RefusedError, StorageError, UnreachableError
from fl.projects import plugins, uploads
from server.commands.model import release_client
from server.settings.pipeline import PipelineConfig, ReleaseConfig, combined, flattened

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from server.client import Client
    from server.views.model.releases import ReleaseRow, Serving
    from server.views.pipelines import ExecutionRow

POLL_S = 5.0
RETRY_S = 60.0
"""Delay before ``--watch`` repeats a failed release, which may include an export."""

_SCHEDULING_KEYS = (
    "description",
    "schedule",
    "time_zone",
    "starting_deadline_s",
    "suspend",
    "priority",
    "min_new_data",
)
"""Keys that affect neither the model nor its release, so they may change while an execution waits."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """The releases that the key's holder allows."""

    project: str
    aliases: tuple[str, ...]
    pipeline: str | None = None
    """``None`` allows all pipelines of the project."""
    definitions: Path | None = None
    """The holder's own pipeline files. ``None`` accepts any definition that an operator has applied."""

    def read_definitions(self) -> dict[str, dict[str, Any]]:
        """Read the holder's pipeline files, by name. They are read for each release, so updates need no restart.

        Raises:
            ConfigError: If there is none, or one is invalid.
        """
        if self.definitions is None:
            return {}
        from server.commands.pipeline import pipeline_files

        found = pipeline_files.read(self.definitions)
        if found.problems:
            raise combined(found.problems)
        if not found.definitions:
            raise ConfigError(f"{self.definitions} has no pipeline files", hint="name the DIR of fl pipeline apply")
        return found.definitions

    def check_definition(self, name: str, config: PipelineConfig) -> None:
        """Raise ``RefusedError`` if an execution's snapshot differs from the holder's file of that pipeline."""
        if self.definitions is None:
            return
        hint = "review the difference; then update the files, or cancel the execution"
        if (reviewed := self.read_definitions().get(name)) is None:
            raise RefusedError(f"{self.definitions} does not define this pipeline", hint=hint)
        local, remote = _comparable(PipelineConfig.from_dict(reviewed)), _comparable(config)
        if keys := sorted(key for key in {*local, *remote} if local.get(key) != remote.get(key)):
            raise RefusedError(f"its definition differs from {self.definitions} in {', '.join(keys[:10])}", hint=hint)


class Releaser:
    """Releases promoted models with a key, within a scope."""

    def __init__(self, client: Client, key: Ed25519PrivateKey, scope: Scope, source: release_client.Source) -> None:
        self._client, self._key, self._scope, self._source = client, key, scope, source

    def release_waiting(self) -> list[ReleaseRow]:
        """Release the model of each waiting execution, and return the releases.

        Raises:
            FLError: The first execution's error, after all executions have been tried.
        """
        released, errors, waiting = [], list[FLError](), self._waiting()
        if not waiting:
            console.say(
                f"no execution of {self._scope.pipeline or f'project {self._scope.project}'} waits for a release"
            )
        for execution in waiting:
            try:
                if row := self._release(execution):
                    released.append(row)
            except FLError as err:
                errors.append(_located(execution, err))
        for error in errors[1:]:
            console.warn(error.message)
        if errors:
            raise errors[0]
        return released

    def watch(self) -> NoReturn:
        """Release each promoted model until interrupted, also across restarts of the centre.

        Raises:
            FLError: If the centre refuses to list the executions, for example because the token was revoked.
        """
        console.say(f"watching project {self._scope.project} for promotions to {', '.join(self._scope.aliases)}")
        attempts: dict[tuple[str, int], tuple[float, str]] = {}
        is_reachable = True
        while True:
            try:
                waiting = {(row.pipeline, row.number): row for row in self._waiting()}
            except (UnreachableError, StorageError) as err:
                if is_reachable:
                    console.warn(f"{err.message}; retrying")
                is_reachable = False
            else:
                is_reachable = True
                attempts = {key: self._attempt(row, *attempts.get(key, (0.0, ""))) for key, row in waiting.items()}
            sleep(POLL_S)

    def _attempt(self, execution: ExecutionRow, due_s: float, last_error: str) -> tuple[float, str]:
        """Release an execution's model if an attempt is due. Return the time of the next attempt, and the error."""
        if monotonic() < due_s:
            return due_s, last_error
        try:
            self._release(execution)
        except FLError as err:
            error = _located(execution, err).message + (f" ({err.hint})" if err.hint else "")
            if error != last_error:
                console.warn(printable(f"{error}; retrying every {RETRY_S:g} s"))
            return monotonic() + RETRY_S, error
        return math.inf, ""

    def _waiting(self) -> list[ExecutionRow]:
        scope = self._scope
        found = self._client.executions(scope.pipeline, project=scope.project, state="waiting_for_release")
        return [row for row in reversed(found) if scope.pipeline in (None, row.pipeline)]

    def _release(self, execution: ExecutionRow) -> ReleaseRow | None:
        """Return the release of an execution's model; ``None`` if the execution is skipped."""
        client, project = self._client, self._scope.project
        detail = client.execution(execution.pipeline, execution.number, project=project)
        config, model = PipelineConfig.from_dict(detail.definition), detail.row.model
        alias, subject = config.promote, printable(_subject(execution))
        if alias is None or config.release is None or model is None or detail.row.state != "waiting_for_release":
            return None
        if alias not in self._scope.aliases:
            reason, hint = f"it promoted to {alias}, which --alias does not allow", f"to sign it, add --alias {alias}"
            if self._scope.pipeline:
                raise RefusedError(reason, hint=hint)
            console.warn(f"skipped {subject}: {reason}; {hint}")
            return None
        self._scope.check_definition(execution.pipeline, config)
        serving = client.serving(alias, project=project)
        if not (row := _release_of(serving, model)):
            console.say(f"{subject} promoted model {model} to {alias}")
            expected = release_client.Expected(model=model, number=serving.next_number)
            try:
                with _verified_code(config, self._source.code) as code:
                    source = dataclasses.replace(self._source, code=code)
                    return release_client.release(
                        client, alias, self._key, _plan(config.release), source, project=project, expected=expected
                    )
            except FLError:
                # Another releaser may have been faster, or only the centre's response was lost.
                if not (row := _release_of(client.serving(alias, project=project), model)):
                    raise
        console.say(f"{alias} v{row.number} is already the release of model {model}")
        return row


@contextlib.contextmanager
def _verified_code(config: PipelineConfig, directory: Path | None) -> Iterator[Path | None]:
    """Yield a copy of the holder's module if it equals the execution's; ``None`` for a built-in task.

    The copy cannot change after the comparison, and its new path makes ``--watch`` import an updated module again.
    """
    from server.commands.pipeline import pipeline_files

    if not config.code or (run := config.run_config()) is None:
        yield None
        return
    if directory is None:
        raise RefusedError(
            f"its task is {run.task['name']}, and exporting it runs that code on this computer",
            hint="review the module, and add --code DIR with the directory that holds it",
        )
    files = pipeline_files.read_code(run.task["name"], directory, run.code)
    if differing := dict(uploads.file_digests(uploads.encode(files)).items() ^ config.code.items()):
        raise RefusedError(
            f"its code differs from {directory} in {', '.join(sorted(differing)[:10])}",
            hint="review and check out the revision that the execution ran, or cancel the execution",
        )
    with tempfile.TemporaryDirectory(prefix="fl-code-") as temporary:
        copy = Path(temporary).resolve()
        plugins.write_files(files, copy)
        # Ahead of PYTHONPATH, which may have another version. The slash keeps fl.projects.plugins from moving the
        # entry.
        sys.path.insert(0, f"{copy}/")
        try:
            yield copy
        finally:
            sys.path[:] = [entry for entry in sys.path if Path(entry) != copy]


def _release_of(serving: Serving, model: int) -> ReleaseRow | None:
    """Find a model's release. One that was halted or withdrawn counts, so that only an operator repeats it."""
    return next((row for row in serving.releases if row.model == model), None)


def _plan(config: ReleaseConfig) -> release_client.Plan:
    return release_client.Plan(
        shadow_s=config.shadow_s,
        limits=config.limits,
        sites=tuple(sorted(set(config.sites))),
        canary=config.canary,
        soak_s=config.canary_soak_s,
    )


def _comparable(config: PipelineConfig) -> Mapping[str, str]:
    """Return a definition's values as JSON. A task's paths lose their directory, which differs between checkouts."""
    if run := config.run_config():  # a value is the same whether it is written or a default
        config = dataclasses.replace(config, run=run.to_dict())
    values = flattened(uploads.with_code_digests(config.to_json()))
    for key, value in values.items():
        if key.startswith("run.task.") and isinstance(value, str) and os.path.isabs(value):
            values[key] = os.path.basename(value)
    return {key: json.dumps(value) for key, value in values.items() if key not in _SCHEDULING_KEYS}


def _subject(execution: ExecutionRow) -> str:
    return f"execution {execution.number} of {execution.pipeline}"


def _located(execution: ExecutionRow, err: FLError) -> FLError:
    """Prefix an error with its execution, and keep its class, which determines the exit status."""
    err.message = printable(f"{_subject(execution)} was not released: {err.message}")
    err.args = (err.message,)
    return err
