"""Runs the conformance tasks on a target: one for each dataset, because each has its own mounts, and one for a GPU."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, Protocol

from edge.home import Home
from edge.owner import datasets
from edge.owner.datasets import data_mounts
from edge.owner.datasets.hints import how_to_reach
from edge.runner.conformance import task
from edge.runner.conformance.task import Question
from edge.runner.task.outcome import TaskOutcome
from edge.status import conformance
from edge.status.conformance import TRY_WHEN_IDLE
from edge.status.selftest import Check
from fl.errors import FLError, RefusedError
from fl.system.text import one_line

OVERRUN_S = 5.0
"""How long after the deadline a task is cancelled, so that the executor's more exact timeouts come first."""
MAX_DETAIL_CHARS = 1000
BUSY_GPU_ERRORS = ("out of memory", "busy or unavailable")
"""Phrases of CUDA's errors for a GPU that another program fills or holds exclusively."""
WITHOUT_CONFINEMENT = (
    "if fl site selftest can use the GPU, the confinement of custom code is the cause: add the driver's directories to "
    'code_paths in site.toml and its variables to code_variables, or set apps.confinement = "off" in the policy'
)
RAISE_TIMEOUT = "run fl site conformance with a higher --timeout"


class NoReplyError(Exception):
    """A task has failed, or has given way to other work."""

    def __init__(self, cause: str, fix: str, *, status: Literal["failed", "warning", "skipped"]) -> None:
        super().__init__(one_line(cause, MAX_DETAIL_CHARS))
        self.fix = fix
        self.status = status

    def as_check(self, name: str) -> Check:
        """Return the result of the check that needed the task."""
        return Check(name, self.status, str(self), self.fix)


class Target(Protocol):
    """Where the site's tasks run."""

    has_gpu: bool
    requires_gpu: bool
    """Whether the site's settings ask for the GPU."""
    is_confined: bool
    """Whether the tasks run in the confinement of custom code, which built-in tasks do not."""
    shares_memory: bool
    """Whether a conformance task takes its memory from that of real tasks."""

    def run(
        self, question: Question, received: Path, answered: Path, *, beat: Callable[[], None], within_s: float
    ) -> TaskOutcome:
        """Execute a task and free what it held, or raise ``NoReplyError``."""

    def suggest_fix(self) -> str:
        """Return what to do about the failure of the last task."""

    def network_checks(self) -> list[Check]:
        """Return what the tasks' pods found out about their isolation."""


class Conformance:
    """One execution of the test.

    Args:
        home: The state directory.
        target: Executes the tasks.
        timeout_s: The time for all tasks together.
    """

    def __init__(self, home: Home, target: Target, timeout_s: float) -> None:
        self._home = home
        self._target = target
        self._deadline = time.monotonic() + timeout_s
        self._last_task_s = 0.0
        self._findings: dict[tuple[Path | None, bool], dict[str, Any]] = {}
        """The replies so far, by the task's dataset and whether it had the GPU."""

    def run(self, *, checks_gpu: bool) -> Iterator[Check]:
        """Yield the result of each check. Nothing can be checked if the first task does not reply."""
        questions, refusals = self._dataset_questions()
        first_question = next(iter(questions.values()), Question())
        if len(questions) > 1:  # one mount that fails must not hide the others
            first_question = Question(mounts_data=False)
        must_save_memory = self._target.shares_memory and conformance.is_busy(self._home)
        trains_on_cpu = not (self._target.has_gpu or must_save_memory)
        # A pod without the GPU may run on another node than real tasks, where the data need not be.
        cpu_question = Question(mounts_data=False) if self._target.has_gpu else first_question
        try:
            findings = self._ask(dataclasses.replace(cpu_question, trains=trains_on_cpu))
        except NoReplyError as err:
            yield err.as_check("task")
            return
        yield Check("task", "ok", f"a task started and replied within {self._last_task_s:.1f} s")
        if findings.get("training"):
            yield _summarise_training("training", findings["training"])
        if self._target.has_gpu and checks_gpu:
            yield self._check_gpu(first_question)
        yield from refusals
        uses_gpu = (first_question.path, True) in self._findings
        for name, question in questions.items():
            reply = self._findings.get((question.path, uses_gpu))
            try:
                reply = reply or self._ask(dataclasses.replace(question, uses_gpu=uses_gpu))
            except NoReplyError as err:
                check = err.as_check(name)
                if self._target.has_gpu and not uses_gpu:
                    check = Check(name, "skipped", f"without the GPU, {check.detail}", check.fix)
                yield check
            else:
                yield _describe_dataset(name, question, reply["dataset"])
        yield from self._target.network_checks()

    def _dataset_questions(self) -> tuple[dict[str, Question], list[Check]]:
        """Return a question for each dataset by the name of its check, and the results for those that are refused."""
        site = self._home.site()
        fix = "fl site dataset check"
        try:
            offered = datasets.offered(self._home, site)
        except RefusedError as err:  # a new site may still wait for its owner's signature
            return {}, [Check("datasets", "warning", err.message, fix)]
        except FLError as err:
            return {}, [Check("datasets", "failed", err.message, fix)]
        questions = {}
        refusals = []
        for name, dataset in offered.items():
            if dataset.path is None:
                continue
            if problem := data_mounts.of_dataset(self._home, site, dataset.path):
                refusals.append(Check(f"dataset {name}", "failed", problem.cause, problem.fix))
                continue
            try:
                datasets.resolve(self._home, site, name)
            except FLError:
                cause = f"{dataset.path} is missing, or leads to other files than the dataset's"
                refusals.append(Check(f"dataset {name}", "failed", cause, fix))
            else:
                mount = dataset.path if dataset.name else None
                questions[f"dataset {name}"] = Question(path=dataset.path, mount=mount)
        if not refusals and (problem := data_mounts.of_custom_code(site, ())):
            refusals.append(Check("mounts", "failed", f"custom code is refused, because {problem.cause}", problem.fix))
        return questions, refusals

    def _check_gpu(self, question: Question) -> Check:
        question = dataclasses.replace(question, trains=True, uses_gpu=True, requires_gpu=self._target.requires_gpu)
        try:
            results = self._ask(question)["training"]
        except NoReplyError as err:
            return self._with_way_out(err.as_check("gpu"))
        if not results:
            return Check("gpu", "skipped", "tasks have no torch", "use a task image with torch")
        check = _summarise_training("gpu", results)
        if check.status == "failed" and any(phrase in check.detail for phrase in BUSY_GPU_ERRORS):
            return Check("gpu", "skipped", f"the GPU is busy: {check.detail}", TRY_WHEN_IDLE)
        return self._with_way_out(check)

    def _with_way_out(self, check: Check) -> Check:
        if check.status not in ("failed", "warning") or not self._target.is_confined:
            return check
        return dataclasses.replace(check, fix="; ".join(filter(None, (check.fix, WITHOUT_CONFINEMENT))))

    def _ask(self, question: Question) -> dict[str, Any]:
        """Run one task, and return its findings."""

        def beat() -> None:
            if question.uses_gpu and conformance.is_busy(self._home):
                raise NoReplyError("the GPU is busy with a run", TRY_WHEN_IDLE, status="skipped")
            if time.monotonic() > self._deadline + OVERRUN_S:
                raise NoReplyError("the task did not reply in time", RAISE_TIMEOUT, status="failed")

        began = time.monotonic()
        within_s = self._deadline - began
        if within_s <= self._last_task_s:
            raise NoReplyError("no time was left for it", RAISE_TIMEOUT, status="skipped")
        beat()
        work = conformance.work_directory(self._home)
        received = work / "received.parcel"
        answered = work / "answered.parcel"
        answered.unlink(missing_ok=True)
        task.write_input(received, question)
        outcome = self._target.run(question, received, answered, beat=beat, within_s=within_s)
        self._last_task_s = time.monotonic() - began
        if outcome.failure or outcome.raised:
            parts = [outcome.failure, outcome.detail, outcome.raised]
            if outcome.failure in outcome.detail:
                del parts[0]
            cause = ": ".join(filter(None, parts))
            fix = self._target.suggest_fix()
            if time.monotonic() > self._deadline:
                fix += f"; if it is only slow, {RAISE_TIMEOUT}"
            raise NoReplyError(cause, fix, status="failed")
        findings = task.read_findings(answered)
        self._findings[question.path, question.uses_gpu] = findings
        return findings


def _summarise_training(name: str, results: Sequence[Mapping[str, Any]]) -> Check:
    """Reduce the results of ``fl site selftest`` to the worst one."""
    details = {result["name"]: result["detail"] for result in results}
    for status in ("failed", "warning"):
        for result in results:
            if result["status"] == status:
                return Check(name, result["status"], f"{result['name']}: {result['detail']}", result["fix"], details)
    return Check(name, "ok", f"a training step is correct on {details['device']}", values=details)


def _describe_dataset(name: str, question: Question, finding: Mapping[str, Any]) -> Check:
    path = question.path
    if finding["error"]:
        fix = f"check the path and its links, and that user {finding['user']} or group {finding['group']} may read it"
        fix = how_to_reach(f"{fix}; custom code follows a link out of it only to code_paths in site.toml")
        if finding["has_readable_file"]:
            return Check(name, "warning", f"a task cannot open all of {path}: {finding['error']}", fix)
        return Check(name, "failed", f"a task cannot open {path}: {finding['error']}", fix)
    if not finding["has_readable_file"]:
        fix = how_to_reach("check the path, and which node has the data")
        return Check(name, "warning", f"a task finds no file in {path}", fix)
    return Check(name, "ok", f"a task can open the files of {path}")
