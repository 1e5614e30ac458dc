"""Runs a rehearsal's trainings, and prints its answers.

Each process has a new copy of the bundle, so that it shares no files with another. That of a task is a new interpreter,
with a hash seed of its own. A script's hash seed is fixed, so its processes are forks, as in a simulation.
Models are compared as arrays, so any trainer can be rehearsed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl import console
from fl.config.names import printable
from fl.errors import ConfigError, TaskError
from fl.projects import plugins, script
from fl.projects.script import is_script
from fl.runfile import RunConfig
from fl.system.confinement import local_confinement, task_confinement
from fl.system.confinement.task_confinement import Access
from fl.system.current_task import task_variables
from fl.system.text import one_line
from server.checks.project.trial import library_path
from server.checks.rehearsal.answers import FOR_SCRIPTS, QUESTIONS, Answer, Trainings, about_sets
from server.checks.rehearsal.messages import HALFWAY, INITIAL, Order, OrderOutcome, Step

_WORDS = {True: "yes", False: "no", None: "unknown"}

NOT_CONFINED = (
    "this computer cannot confine the code, so the rehearsal does not show whether it needs the network or other files"
)


@dataclasses.dataclass(frozen=True, slots=True)
class Report:
    """A rehearsal's answers by question, and all warnings, including those that a site would give."""

    answers: dict[str, Answer]
    warnings: list[str]

    def show(self) -> None:
        """Print the report to the standard error stream."""
        for key, answer in self.answers.items():
            note = f" ({answer.note})" if answer.note else ""
            console.say(f"rehearsal: {QUESTIONS[key]}: {_WORDS[answer.holds]}{note}")
        for warning in self.warnings:
            console.warn(printable(warning))

    def as_json(self) -> dict[str, Any]:
        """Return the report as plain data."""
        return {**{key: answer.holds for key, answer in self.answers.items()}, "warnings": self.warnings}


def rehearse(config: RunConfig, directory: Path, data: Path) -> Report:
    """Rehearse the run file in ``directory`` on one site's data.

    Raises:
        ConfigError: If the run has no training, or the data is missing.
        TaskError: If the task fails.
    """
    if not config.kind.has_rounds:
        raise ConfigError("--data rehearses a training, but this run has none", hint="try it with fl sim run --data")
    if not data.is_dir():
        raise ConfigError(f"--data: {data} is not a directory", hint="name the directory with one site's data")
    files = plugins.task_files(config.task["name"], directory, config.code)
    with (
        tempfile.TemporaryDirectory(prefix="fl-rehearsal-", ignore_cleanup_errors=True) as scratch,
        _confined_access(config, directory, data.resolve(), Path(scratch).resolve()) as access,
    ):
        rehearsal = _Rehearsal(config, files, directory, data.resolve(), Path(scratch).resolve(), access)
        if access is None and files:
            rehearsal.warnings.append(NOT_CONFINED)
        answers = rehearsal.answers()
    warnings = [answer.warning for answer in answers.values() if answer.warning]
    if is_script(config.task["name"]):
        warnings = [FOR_SCRIPTS.get(warning, warning) for warning in warnings]
    return Report(answers, list(dict.fromkeys([*warnings, *rehearsal.warnings])))


@dataclasses.dataclass
class _Rehearsal:
    config: RunConfig
    files: Mapping[str, bytes]
    directory: Path
    data: Path
    scratch: Path
    access: Access | None
    warnings: list[str] = dataclasses.field(default_factory=list)

    def answers(self) -> dict[str, Answer]:
        first = Step(name="first", start=INITIAL)
        second = Step(name="second", start=first.name, round=2, seed=2)
        other_seed = Step(name="other-seed", start=INITIAL, seed=3)
        resumed = dataclasses.replace(second, name="resumed")
        reseeding = self._order(other_seed, describes_sets=True)
        if reseeding.is_per_example:
            reseeded, restarted = self._outcomes(reseeding, self._order(resumed, describes_sets=True))
            return about_sets(reseeded.sets, restarted.sets, may_resample=False)
        diverted = dataclasses.replace(second, name="diverted", start=HALFWAY)
        reseeded, loaded, restarted, repeated, shifted = self._outcomes(
            reseeding,
            self._order(first, second),
            self._order(resumed, state_of=first, describes_sets=True),
            self._order(Step(name="again", start=INITIAL), diverted),
            self._order(Step(name="shifted", start=HALFWAY)),
        )
        trainings = Trainings(
            first=loaded.trainings[0],
            first_again=repeated.trainings[0],
            first_from_other_model=shifted.trainings[0],
            first_with_other_seed=reseeded.trainings[0],
            second=loaded.trainings[1],
            second_from_other_model=repeated.trainings[1],
            second_in_new_process=restarted.trainings[0],
        )
        return trainings.answers() | about_sets(reseeded.sets, restarted.sets, may_resample=True)

    def _order(self, *steps: Step, state_of: Step | None = None, describes_sets: bool = False) -> Order:
        """Return some steps for a new process. It has no site state, or that of the process that began with a step."""
        return Order(
            config=self.config,
            data=self.data,
            models=self.scratch,
            state=(self.scratch / (state_of or steps[0]).name).with_suffix(".state"),
            steps=steps,
            describes_sets=describes_sets,
        )

    def _outcomes(self, *orders: Order) -> list[OrderOutcome]:
        """Carry out the orders in turn. Those of a script share an interpreter, because it has its own processes."""
        groups = [orders] if is_script(self.config.task["name"]) else [(order,) for order in orders]
        return [outcome for group in groups for outcome in self._process(group)]

    def _process(self, orders: Sequence[Order]) -> list[OrderOutcome]:
        for order in orders:
            plugins.write_files(self.files, order.path(".bundle"))
        first = orders[0]
        first.path(".orders").write_bytes(pickle.dumps(orders))
        command = [sys.executable, "-P", "-m", f"{__package__}.site_process", str(first.path(".orders"))]
        variables = dict(os.environ)
        if self.access:
            command = [*local_confinement.wrapper(self.access, first.path(".access")), *command]
            variables = task_variables.select(os.environ) | {"TMPDIR": str(self.scratch)}
        with first.path(".log").open("wb") as log, console.busy(f"rehearsing on {self.data.name}"):
            status = subprocess.run(
                command,
                cwd=first.path(".bundle") if self.files else None,
                env=variables | {"PYTHONPATH": os.pathsep.join(library_path(self.directory))},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                check=False,
            ).returncode
        return [self._read_outcome(order, status, first.path(".log")) for order in orders]

    def _read_outcome(self, order: Order, status: int, log: Path) -> OrderOutcome:
        if not order.path(".outcome").exists():
            last_line = log.read_text(errors="replace").strip().rpartition("\n")[2]
            problem = f"the rehearsal's process ended with status {status}: {one_line(last_line, 300) or 'no output'}"
            raise TaskError(printable(problem), hint=self._hint(""))
        outcome: OrderOutcome = pickle.loads(order.path(".outcome").read_bytes())  # noqa: S301  # from the child
        if outcome.error:
            raise TaskError(printable(f"in the rehearsal, {outcome.error}"), hint=self._hint(outcome.hint))
        self.warnings += outcome.warnings
        return outcome

    def _hint(self, own: str) -> str:
        hint = own or "fl sim train RUN.toml --data DIR shows the task's output; code.files lists its other files"
        if is_script(self.config.task["name"]) and (not own or "log" in own):
            hint = "run the script by hand to see its output; code.files lists its other files"
        entries = sorted(self.data.glob("[!.]*"))
        has_trained = (self.scratch / HALFWAY).exists()
        if entries and all(entry.is_dir() for entry in entries) and not has_trained:
            hint += f"; if --data has a directory for each site, name one, such as {entries[0]}"
        return printable(hint)


@contextlib.contextmanager
def _confined_access(config: RunConfig, directory: Path, data: Path, scratch: Path) -> Iterator[Access | None]:
    """Yield the rights of the processes that rehearse the run file in ``directory``.

    They are those of custom code at a site, so that a researcher meets each refusal before submitting.
    """
    if ":" not in config.task["name"] or task_confinement.obstacle():
        yield None
        return
    name = config.task.get("environment") if script.is_script(config.task["name"]) else None
    # A site's owner supplies a base model, or the run sends it.
    bases = [
        directory / value for key in ("base", "weights") if isinstance(value := config.task.get(key), str) and value
    ]
    with local_confinement.site_access(
        directory,
        scratch,
        [*bases, data],
        interpreter=name and os.environ.get(script.environment_variable(name)),
        has_network=bool(config.code and config.code.network),
        has_ranks=bool(config.task.get("torchrun")),
        with_sources=True,
    ) as access:
        yield access
