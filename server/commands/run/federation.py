"""``fl.connect``: what ``fl run start`` and ``fl model export`` do, for Python programs."""

from __future__ import annotations

import contextlib
import html
import json
import math
import os
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, Unpack, cast

from fl import console
from fl.config.toml import read_toml
from fl.errors import BusyError, ConfigError, FLError, StorageError, TaskError, UnreachableError
from fl.protocol.port import EVALUATION
from fl.report import history
from fl.report.summary import RunSummary
from fl.runfile import RunConfig, options, raw_tables
from fl.tasks import Task, registry
from fl.tasks.registry import naming
from fl.tasks.weights.sent_base.local import with_local_base
from fl.workflows import export as workflow
from server import journals
from server.client import Client
from server.commands import connect as discovery
from server.commands import query_result, settings
from server.commands.run import activity, run_client, run_submission
from server.settings.submission import Submission

if TYPE_CHECKING:
    import pandas as pd
    from torch import nn

    from fl.tasks.export.export_file import Exported
    from server.client.parameters import AppFields
    from server.views.model.models import ModelRow

POLL_S = 1.0


def connect(
    server: str | None = None,
    *,
    token_file: Path | str | None = None,
    ca: Path | str | None = None,
    home: Path | str | None = None,
    proxy: str | None = None,
) -> Federation:
    """Connect to the federation that the ``fl`` commands would use in this directory.

    Args:
        server: The URL of a remote control plane; by default ``FEDFLEET_SERVER``, else the local one, else the centre
            that ``fl server login`` remembered.
        token_file: A file (0600) with an access token for ``server``; by default ``FEDFLEET_TOKEN_FILE``.
        ca: The CA certificate of ``server``; by default ``FEDFLEET_CA_FILE``, or else the system's.
        home: The state directory of ``fl up`` or of a centre on this computer.
        proxy: As for ``Client``; by default ``FEDFLEET_PROXY``, else the remembered one, else none.

    Raises:
        UnreachableError: If no local federation is running.
        ConfigError: If ``server`` is not a URL, or has no token.
    """
    given, token, authority = (None if path is None else Path(path) for path in (home, token_file, ca))
    where = None if discovery.is_remote(given, server) else discovery.choose_home(given).absolute()
    if server and "://" not in str(server):
        raise ConfigError(f"{server} is not a URL", hint='use "https://HOST:8444", or home= for a state directory')
    if server and not (token or os.environ.get(discovery.TOKEN_VARIABLE)):
        raise ConfigError(f"{server} needs an access token", hint="run fl server user token NAME, and pass token_file=")
    if not discovery.is_available(where, server):
        raise discovery.not_running(given)
    federation = discovery.open_client(Federation, where, server, token, authority, proxy=proxy)
    federation._has_local_sites = discovery.uses_local_federation(where, server)
    return federation


class Federation(Client):
    """A ``Client`` that also submits run files and tasks. ``fl.connect`` returns one."""

    _has_local_sites = False

    def submit(
        self,
        run: Path | str | Mapping[str, Any] | RunConfig | Task | type[Task],
        *,
        version: int | None = None,
        rounds: int | None = None,
        overrides: Mapping[str, Any] | None = None,
        idempotency_key: str | None = None,
        **submission: Unpack[Submission],
    ) -> DeployedRun:
        """Queue a run, with the module of its custom task.

        Args:
            run: A run file, its tables, or a task that is defined in a module and reads its data from ``site``.
                The paths and modules that tables name are relative to the working directory.
            version: Has no effect.
            rounds: The value of ``run.rounds``.
            overrides: Values for dotted keys of the run file, such as ``{"secagg": {}, "training.epochs": 2}``.
            idempotency_key: Repeating the call with this key returns the same run.
            submission: ``project``, ``priority``, ``sites`` (labels), ``start_s``, ``tags`` and ``note``.

        Raises:
            ConfigError: If the run is invalid.
            TaskError: If the task holds data in memory, or sites cannot import it.
            RefusedError: If the user may not submit code.
        """
        if not isinstance(submission.get("sites") or {}, Mapping):
            hint = 'use sites={"region": "north"}, or overrides={"round.sites": [ID, ...]}'
            raise ConfigError("sites must be the labels that select a federation's sites", hint=hint)
        tables, file = _read(run)
        changes = {**(overrides or {}), **({} if rounds is None else {"run.rounds": rounds})}
        if version is not None:
            changes["version"] = version
        if isinstance(run, RunConfig):
            loaded = run.as_new_run(changes)
        else:
            loaded = RunConfig.from_dict(raw_tables.plain(raw_tables.overridden(RunConfig, tables, changes)))
        config = journals.prepare(loaded, file, for_centre=True, is_local=self._has_local_sites)
        printed = settings.review(loaded, file)
        fields = cast("AppFields", dict(submission))
        if idempotency_key is not None:
            fields["idempotency_key"] = idempotency_key
        name = run_submission.start(self, file, config, submission=fields)
        code = file.resolve().parent if ":" in config.task["name"] else None
        return DeployedRun(self, name, code=code, _printed=printed)

    def register(
        self,
        weights: Path | str,
        run: Path | str | Mapping[str, Any] | RunConfig | Task | type[Task],
        *,
        threshold: float | None = None,
        score_threshold: float | None = None,
        preprocessing: Mapping[str, Any] | None = None,
        project: str | None = None,
        note: str = "",
    ) -> ModelRow:
        """Register a model that was trained elsewhere, as ``fl model register`` does; errors as for ``submit``.

        Args:
            weights: A safetensors file, or a state dictionary from ``torch.save``.
            run: As for ``submit``. Its task or script builds the model, and nothing is trained.
            threshold: The probability from which the model predicts the second of two classes.
            score_threshold: The same for the log odds, or for a script's own score.
            preprocessing: For a script, the values of each call of ``pooled``; otherwise keys such as ``scale``.
            project: The model's project.
            note: Where the model comes from.
        """
        from fl.workflows.imported_model import Supplied
        from server.commands.model.model_register import register_file

        tables, file = _read(run)
        values = json.loads(json.dumps(preprocessing, default=lambda array: array.tolist()))
        supplied = Supplied(threshold=threshold, score_threshold=score_threshold, preprocessing=values)
        return register_file(self, Path(weights), tables, file, supplied, project=project, note=note)

    def attach(self, name: str, *, code: Path | str | None = None) -> DeployedRun:
        """Return an existing run. ``code`` is the directory with the module of its custom task, if it has one."""
        return DeployedRun(self, self.run(name).row.name, code=code)

    def __repr__(self) -> str:
        return f"<Federation at {self.url}>"


def _read(run: Path | str | Mapping[str, Any] | RunConfig | Task | type[Task]) -> tuple[Mapping[str, Any], Path]:
    """Return a run's tables, and the place of its run file, which need not exist."""
    if isinstance(run, Path | str):
        if Path(run).is_dir():
            raise ConfigError(f"{run} is a directory", hint="name a run file; start_app submits a Flower app")
        return read_toml(Path(run)), Path(run)
    tables: dict[str, Any]
    tables = run.to_dict() if isinstance(run, RunConfig) else dict(run) if isinstance(run, Mapping) else {"task": run}
    directory = None
    if not isinstance(task := tables.get("task", {}), Mapping | str):
        tables["task"], directory = naming.reference(task, portable=True)
    return tables, (directory or Path.cwd()) / "<run>"


def _number(value: float | None) -> float:
    return math.nan if value is None else value


class DeployedRun:
    """A run of a federation, from ``Federation.submit`` or ``Federation.attach``.

    Attributes:
        name: The run's name, for the ``fl run`` commands and the methods of ``Client``.
    """

    def __init__(
        self, client: Client, name: str, *, code: Path | str | None = None, _printed: Sequence[str] = ()
    ) -> None:
        self.name, self._client, self._code = name, client, None if code is None else Path(code).resolve()
        self._progress = run_client.Progress(client, name, _printed)

    @property
    def status(self) -> str:
        """The current state, such as ``queued``, ``running`` or ``completed``."""
        return self._client.run_state(self.name).state

    def wait(self, timeout_s: float | None = None, *, quiet: bool = False) -> Self:
        """Wait until the run completes, also across restarts of the centre, and print its progress unless ``quiet``.

        Raises:
            RunError: If the run failed, or was stopped or paused. The message has the reason.
            TimeoutError: After ``timeout_s``. The run continues, as it does after Ctrl-C.
            UnreachableError: If the centre stays unreachable for ten minutes.
        """
        seen_at = time.monotonic()
        deadline = seen_at + (math.inf if timeout_s is None else timeout_s)
        while True:
            try:
                row = self._progress.fetch()
            except (UnreachableError, StorageError) as err:
                if time.monotonic() - seen_at > run_client.RECONNECT_TIMEOUT_S:
                    raise
                words = err.message
            else:
                seen_at, words = time.monotonic(), row.words
                if not quiet:
                    self._progress.print_new(row)
                if row.state in run_client.ENDED:
                    break
            if (left_s := deadline - time.monotonic()) <= 0:
                raise TimeoutError(f"run {self.name} has not ended after {timeout_s:g} s, and continues: {words}")
            time.sleep(min(POLL_S, left_s))
        run_client.check_outcome(row)
        for warning in self._progress.summary.failure_lines():
            console.warn(warning)
        return self

    def stop(self) -> None:
        """Ask the centre to stop the run."""
        self._client.change_run(self.name, "stop")

    @property
    def metrics(self) -> dict[str, float]:
        """The metrics of the result, or of the newest model during the run, as in ``SimulatedRun.metrics``."""
        run = self._client.run(self.name)
        if not run.run_kind.has_rounds:
            return query_result.figures(self._client, run)
        summary = run.summary or RunSummary()
        if summary.evidence and (table := summary.evidence.own_metrics()) is not None:
            return table
        curves, last, found = self._curves(), summary.result_round or run.row.rounds_done, {}
        late = [("sites", last - 1)] if "epsilon" in curves else []  # a private run evaluates one round later
        for name, places in curves.items():
            for place, number in [("centre", last), ("sites", last), *late, ("training", last)]:
                if (value := places.get(place, {}).get(number)) is not None:
                    found[f"training_{name}" if place == "training" and name != "epsilon" else name] = value
                    break
        if personalisation := summary.personalisation:
            found |= {f"personalised_{name}": _number(it) for name, it in personalisation.overall.personalised.items()}
        return found

    @property
    def warnings(self) -> list[str]:
        """The warnings of the run and of its sites so far, as in ``SimulatedRun.warnings``."""
        summary = self._client.run(self.name).summary
        return [*summary.run_warnings, *summary.site_warnings()] if summary else []

    def history(self) -> pd.DataFrame:
        """Return the metrics so far, indexed by round, with the columns of ``SimulatedRun.history``."""
        rounds = self._client.run(self.name).row.rounds_done
        return history.frame(self._curves(), rounds)

    def _curves(self) -> dict[str, dict[str, dict[int, float]]]:
        found: dict[str, dict[str, dict[int, float]]] = {}
        for key, points in self._client.curves(self.name).items():
            place, _, name = key.partition("/")
            if not name.startswith(EVALUATION):  # repeats the previous round's evaluation
                found.setdefault(name, {})[place] = {number: _number(value) for number, value in points}
        return found

    def model(self) -> nn.Module:
        """Download the final model, and return it on the CPU in evaluation mode.

        Raises:
            BusyError: If the run has not ended.
            RunError: If it has not completed.
        """
        from fl.arrays import ArrayFile
        from fl.tasks import load_model
        from fl.workflows import standardisation

        with self._trained() as (trained, task), ArrayFile(trained.path) as file:
            agreed = standardisation.of_model(file)
            return load_model(task.with_options(agreed) if agreed else task, file.arrays()).eval()

    def export(
        self, path: Path | str, *, example: Any = None, classes: Sequence[str] = (), **description: Any
    ) -> Exported:
        """Write the final model as a verified ONNX file; errors as for ``model``.

        ``example`` is one input without the batch axis, for a task that does not describe its export. It and the other
        arguments are those of ``ServingModule.from_example``. A script takes only ``data`` and ``read``, as in
        ``fl model export``.
        """
        directory = Path.cwd()
        description |= {key: workflow.absolute_paths(description[key]) for key in description.keys() & {"data", "read"}}
        with self._trained() as (trained, task):
            out = Path(path) if Path.cwd() == directory else directory / path
            return workflow.export_task(trained, task, out, example=example, classes=classes, **description)

    @contextlib.contextmanager
    def _trained(self) -> Iterator[tuple[workflow.TrainedModel, Task]]:
        from server.commands.model.model_export import download

        run = self._client.run(self.name)
        if run.row.state not in run_client.ENDED:
            raise BusyError(f"run {self.name} has no final model yet: {run.row.words}", hint="call wait() first")
        run_client.check_outcome(run.row)
        if run.row.is_app or not run.models:
            raise ConfigError(f"run {self.name} has no model of a task", hint=f"fl run show {self.name}")
        table = run.config["task"]
        if ":" in table["name"] and self._code is None:
            raise TaskError(
                f"the run's task is {table['name']}, and building its model runs that code on this computer",
                hint="if you trust the code, call attach with code=DIR, the directory that holds its module",
            )
        with tempfile.TemporaryDirectory(prefix="fl-model-") as directory:
            # The result is registered last.
            trained = download(self._client, str(max(run.models)), None, Path(directory, "model.safetensors"))
            with workflow.in_project(run.config, self._code):
                yield trained, registry.create(table["name"], options(with_local_base(table)), search_path=self._code)

    def __repr__(self) -> str:
        return f"<DeployedRun {self.name} at {self._client.url}>"

    def _repr_html_(self) -> str:
        try:
            return activity.as_html(self._client.run(self.name))
        except (FLError, RuntimeError):  # httpx raises the latter if the client is closed
            return f"<pre>{html.escape(repr(self))}</pre>"
