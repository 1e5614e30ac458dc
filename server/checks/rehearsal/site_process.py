"""The program that answers a rehearsal's requests with a site's worker, in the unpacked bundle."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import pickle
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NoReturn

import numpy as np

from fl import seeding
from fl.aggregation import data_checks
from fl.arrays import ArrayFile, Arrays, Layout, vector_of, write_arrays
from fl.data import data_warnings
from fl.data.column_mapping import SiteTask
from fl.errors import TaskError
from fl.policy.owner_policy import OPEN
from fl.projects.script import OWN_VALUES, POOLED, is_script
from fl.protocol.operations import IS_IDLE, Evaluate, Initialise, Operation, RunQuery, Train
from fl.protocol.port import Reply, Request
from fl.protocol.site_state import StateRef
from fl.queries import Evaluation
from fl.queries.statistics import Moments
from fl.runfile import DataSection, options
from fl.runfile.ineffective_keys import with_task_study
from fl.secagg.vectors import vector_digest
from fl.system.current_task.task_process import TaskProcess, described_as
from fl.system.standalone import fedfleet_refusals
from fl.system.text import one_line
from fl.tasks import registry
from fl.tasks.base import Site, Task
from fl.tasks.data.reporting import unreported
from fl.tasks.interface import loaded_parts, rehearsal_evidence
from fl.tasks.interface.site import use_site
from fl.tasks.keep_loaded.run import for_request
from fl.tasks.runtime import work_directory
from fl.tasks.script import loaded_script
from fl.tasks.script.parents import Parents
from fl.tasks.trainer.selection import trainer_of
from fl.tasks.user_code.outline import of_task
from fl.worker.job import WorkerJob
from fl.worker.state_store import DirectoryStore
from fl.worker.worker import Worker
from fl.workflows.standardisation import from_moments
from server.checks.project.trial_process import describe_error
from server.checks.rehearsal.messages import HALFWAY, INITIAL, Order, OrderOutcome, Step, Training


class _RaisingWorker(Worker):
    """Does not redact an error, because the data is the user's own."""

    def failure_of(self, request: Request, err: Exception, job: WorkerJob | None) -> NoReturn:
        raise err


class _Session:
    """One process of a site."""

    def __init__(self, order: Order) -> None:
        self.outcome = OrderOutcome()
        self._order = order
        self._config = order.config
        self._bundle = Path.cwd()
        self._stage = "creating the model"

    def run(self) -> None:
        """Carry out the order, up to its first error."""
        order = self._order
        try:
            with described_as(TaskProcess(may_stay=order.may_stay)), data_warnings.collect() as warnings:
                if is_first := not (order.models / INITIAL).exists():
                    self._initialise()
                for index, step in enumerate(() if order.is_per_example else order.steps):
                    if index and self._config.evaluation.sites_every:
                        self._evaluate(step)
                    self._train(step)
                if is_first:
                    self._test()
            self.outcome.warnings += [warning.message for warning in warnings]
            if order.describes_sets:
                self._describe_sets(order.steps[-1])
        except (Exception, SystemExit) as err:  # a user's task may raise anything
            error = describe_error(err, self._bundle)
            self.outcome.error = self._as_text(error)
            self.outcome.hint = fedfleet_refusals.EXPLANATIONS.get(fedfleet_refusals.key_of(err), error["hint"])

    def _as_text(self, error: Mapping[str, str]) -> str:
        place = f" at {error['location']}" if error["location"] else ""
        return f"{self._stage} failed{place}: {one_line(error['text'], 500)}"

    def _create_task(self) -> Task:
        config = self._config
        task = registry.create(config.task["name"], options(config.task), search_path=self._bundle)
        if is_script(config.task["name"]):
            return task.with_options({POOLED: OWN_VALUES})
        if not (config.data and config.data.needs_query):
            return task
        path = self._order.models / "overrides.json"
        if not path.exists():
            path.write_text(json.dumps(self._standardise(task, config.data)), encoding="utf-8")
        overrides = json.loads(path.read_bytes())
        return task.with_options(overrides) if overrides else task

    def _standardise(self, task: Task, data: DataSection) -> dict[str, Any]:
        """Return the options that ``[data]`` would select if this were the only site. All classes are kept."""
        site = self._site()
        with use_site(site):
            columns = task.survey(site).columns
            if not columns:
                return {}
            query = Moments(columns=columns, training_only=data.training_only)
            moments = query.read(query.answer(task, site, self._config.training, None))["columns"]
        return from_moments(data, self._config.task, moments, is_suppressed=True, has_target=not columns[-1].is_input)

    def _site(self) -> Site:
        config = self._config
        mapping = self._order.data / "site.toml"
        work_dir = None
        if config.code and config.code.needs_work_directory:
            root = self._order.state.with_suffix(".work")
            work_directory.renew(root, None)
            work_dir = root / work_directory.FILES
        return Site(
            self._order.data.name,
            self._order.data,
            task=SiteTask.from_file(mapping) if mapping.is_file() else SiteTask(),
            secret=int(config.privacy is not None),
            split=data_checks.requested(config.evaluation.split, config.holdout, None),
            num_rounds=max(2, config.run.rounds),
            work_dir=work_dir,
        )

    def _ask(self, operation: Operation, arrays: Arrays | None, *, number: int, seed: int) -> Reply:
        training = self._config.training
        if training.class_weights == "balanced":  # the centre computes them from all sites
            training = dataclasses.replace(training, class_weights=None)
        state = None
        is_private_script = self._config.privacy and is_script(self._config.task["name"])  # it trains plainly here
        if (self._config.uses_site_state or is_private_script) and number:
            aggregated = number - 1 if isinstance(operation, Train) else number
            state = StateRef(run="rehearsal", round=aggregated, attempt=min(1, aggregated))
        loaded = for_request(self._bundle, self._create_task)
        store = DirectoryStore(self._order.state, durable=False)
        last_round = max((step.round for step in self._order.steps), default=None)
        worker = _RaisingWorker(loaded.task, training, self._site(), policy=OPEN, store=store, last_round=last_round)
        request = operation.request(round=number, attempt=1, seed=seeding.derive(self._config.run.seed, seed))
        with loaded_parts.using(loaded):
            return worker.answer(request, arrays, state=state)

    def _initialise(self) -> None:
        privacy = self._config.privacy
        operation = Initialise(protects=privacy.protects if privacy else "")
        reply = self._ask(operation, None, number=0, seed=0)
        assert reply.arrays is not None
        self._write(INITIAL, reply.arrays)

    def _train(self, step: Step) -> None:
        self._stage = f"training in round {step.round}"
        models = self._order.models
        start = self._read(step.start)
        rate = self._config.training.learning_rate_in(step.round, max(2, self._config.run.rounds))
        with rehearsal_evidence.collecting() as evidence:
            reply = self._ask(Train(overrides={"learning_rate": rate}), start, number=step.round, seed=step.seed)
        update = reply.arrays
        assert update is not None
        if not all(np.isfinite(array).all() for array in update.values()):
            raise TaskError("the update is not finite", hint="lower training.learning_rate, or scale the inputs")
        if reply.report.get(IS_IDLE):
            problem = "the update is zero, which ends a run; train the given model in place, and not a copy"
            data_warnings.warn(problem, public=problem)
        self._write(step.name, {name: start[name] + update[name] for name in start})
        if not (models / HALFWAY).exists():
            self._write(HALFWAY, {name: start[name] + update[name] * np.float32(0.5) for name in start})
        training = Training(
            start=models / step.start,
            model=models / step.name,
            loss=reply.metrics.get("loss"),
            device=reply.report["device"],
            evidence=evidence,
        )
        self.outcome.trainings.append(training)

    def _evaluate(self, following: Step) -> None:
        self._stage = "evaluation"
        try:
            self._ask(Evaluate(), self._read(following.start), number=following.round - 1, seed=0)
        except Exception as err:  # a run continues too
            self.outcome.warnings.append(self._as_text(describe_error(err, self._bundle)))

    def _test(self) -> None:
        """Try a final test, whose failure a run would meet only after its last round."""
        self._stage = "the final test"
        task = for_request(self._bundle, self._create_task).task
        if with_task_study(self._config, of_task(task)).evaluation.final_test:
            arrays = self._read(INITIAL)
            digest = vector_digest(vector_of(arrays)).hex()
            query = Evaluation(model=digest, metrics=(), asked=self._config.training.metrics or (), is_test=True)
            self._ask(RunQuery(query=query.to_options()), arrays, number=0, seed=0)

    def _describe_sets(self, step: Step) -> None:
        self._stage = "reading the data"
        site = dataclasses.replace(self._site(), round=step.round)
        try:
            with use_site(site), unreported():
                self.outcome.sets = trainer_of(self._create_task()).describe_sets(site, step.seed)
        except Exception:
            if self._order.is_per_example:  # any other run trains without an evaluation set
                raise

    def _read(self, name: str) -> Arrays:
        with ArrayFile(self._order.models / name) as file:
            return file.layout.split(file.vector_P.copy())

    def _write(self, name: str, arrays: Arrays) -> None:
        write_arrays(self._order.models / name, Layout.of(arrays), [vector_of(arrays)], durable=False)


@contextlib.contextmanager
def _in_own_bundle(order: Order, scripts: loaded_script.Processes) -> Iterator[None]:
    """Give a script a new process and a new copy of its project during the block."""
    os.chdir(order.path(".bundle"))
    log = order.path(".script-log")
    place = loaded_script.Place(processes=scripts, directory=Path.cwd(), may_stay=order.may_stay, log=log)
    with loaded_script.placed(place):
        yield
    scripts.end(place.directory)


def _main() -> None:
    path = Path(sys.argv.pop())  # a task sees no arguments
    scripts = loaded_script.Processes(parents=Parents())
    for order in pickle.loads(path.read_bytes()):  # noqa: S301  # from the parent
        with _in_own_bundle(order, scripts) if is_script(order.config.task["name"]) else contextlib.nullcontext():
            session = _Session(order)
            session.run()
        order.path(".outcome").write_bytes(pickle.dumps(session.outcome))
        if session.outcome.error:
            break
    scripts.close()
    os._exit(0)  # without waiting for the task's threads


if __name__ == "__main__":
    _main()
