"""The stages of an execution: data check, train, gate, promote and release.

``Stages.advance`` makes one step within the executor's transaction. A stage without awaited runs is started, which
submits its runs. A stage with awaited runs is concluded, which reads their results and enters the next stage. These are
separate steps, so that an error in starting a stage does not roll back the result of the previous one.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Mapping
from typing import Any

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.config.names import printable
from fl.errors import ConfigError, RunError
from fl.projects import uploads
from fl.protocol.private_sum import BUDGET_SPENT
from fl.runfile import RunConfig
from fl.system.text import counted
from server import journals
from server.gates import plan, schemas, verdicts
from server.gates.coverage import lacking
from server.gates.queries import TrainedModel
from server.pipelines import data_check
from server.pipelines.submissions import Submitter, author_of
from server.scheduler.states import DELETED
from server.settings.gate import Gate
from server.settings.pipeline import PipelineConfig
from server.store import erased_mark, pipelines
from server.store.pipelines import EXECUTOR
from server.store.tables import Execution, Model, Pipeline, RoundReply, Run, StageRun
from server.views.model.models import find_alias
from server.views.model.serving_status import command

MAX_GATE_ATTEMPTS = 3
"""An execution fails if an alias moves during this many of its gates."""
MAX_REASON_CHARS = 2000


class Stages:
    """Advances one running execution, all of whose awaited runs have completed, or one of which never will."""

    def __init__(self, session: Session, execution: Execution, submitter: Submitter, now_s: float) -> None:
        self._session, self._execution, self._submitter, self._now_s = session, execution, submitter, now_s
        self._pipeline = session.get_one(Pipeline, execution.pipeline)
        self._config = PipelineConfig.from_dict(json.loads(execution.definition))
        self._home = submitter.actions.home

    def advance(self) -> None:
        """Make one step.

        Raises:
            FLError: If the execution cannot continue. The caller rolls the step back, and fails the execution.
        """
        execution = self._execution
        query = select(StageRun, Run).join(Run).where(StageRun.execution == execution.id, StageRun.is_awaited)
        awaited = self._session.execute(query.order_by(Run.number)).all()
        if not execution.stage:
            if missing := self._config.missing_alias(self._alias):
                raise ConfigError(missing, hint="correct or remove the key, or create the alias with fl model promote")
            self._enter(self._config.stages[0])
        elif not awaited:
            start = {"data_check": self._start_data_check, "train": self._start_training, "gate": self._start_gate}
            (start | {"promote": self._promote})[execution.stage]()
        elif self._have_completed([run for _, run in awaited]):
            for stage_run, _ in awaited:
                stage_run.is_awaited = False
            conclude = {"data_check": self._judge_data, "train": self._take_model, "gate": self._judge_gate}
            conclude[execution.stage]({stage_run.role: run for stage_run, run in awaited})

    # ---- data check ----

    def _start_data_check(self) -> None:
        query = data_check.plan(self._run_config(), self._config.min_new_data, self._previous_counts())
        self._submit(query, "data_check", self._config.sites)

    def _judge_data(self, runs: Mapping[str, Run]) -> None:
        result = self._result(runs["data_check"])
        decision = data_check.judge(self._run_config(), self._config.min_new_data, self._previous_counts(), result)
        self._execution.data_check = json.dumps(decision.to_dict())
        if decision.action == "fail":
            self._finish("failed", decision.reason)
        elif decision.action == "skip" and not self._execution.is_forced:
            self._finish("skipped", decision.reason)
        else:
            self._enter_next()

    def _previous_counts(self) -> Mapping[str, Any] | None:
        counts: Mapping[str, Any] | None = json.loads(self._pipeline.data_baseline or "null")
        return counts

    # ---- training ----

    def _start_training(self) -> None:
        config = self._run_config()
        if parent := self._model_of(self._config.warm_start):
            config = dataclasses.replace(config, run=dataclasses.replace(config.run, initial_model=parent.row.path))
        if baseline := self._baseline():  # fail now, and not after the training
            plan.check_baseline(config, baseline)
            config = plan.with_split_of(config, baseline)
        self._submit(config, "train", self._config.sites)

    def _take_model(self, runs: Mapping[str, Run]) -> None:
        run = runs["train"]
        final = select(func.max(Model.number)).where(Model.run == run.number)  # the result is registered last
        self._execution.model = self._session.scalar(final)
        if run.rounds_done < run.rounds_wanted and (refusal := self._budget_refusal(run)):
            rounds = f"{run.rounds_done} of {counted(run.rounds_wanted, 'round')}"
            self._finish("failed", f"run {run.name} ended after {rounds}: {refusal}", suspends=True)
        elif self._execution.model is None:
            raise RunError(f"run {run.name} completed without a model", hint=f"fl run show {run.name}")
        else:
            self._enter_next()

    # ---- gate ----

    def _start_gate(self) -> None:
        config, execution = self._config, self._execution
        names = filter(None, (config.model, config.baseline, config.promote))
        aliases = {name: self._alias(name) for name in names}
        execution.gate_plan, execution.gate_attempts = json.dumps({"aliases": aliases}), execution.gate_attempts + 1
        execution.previous_model = aliases.get(config.promote or "")
        if config.model:
            execution.model = aliases[config.model]
        if execution.model is None:
            raise ConfigError(
                f"project {self._pipeline.project} has no alias {config.model}", hint="fl model promote creates it"
            )
        model = plan.load_model(self._session, self._home, execution.model)
        # A new model is evaluated at the sites that trained it. A monitored one follows the pipeline's labels.
        labels = config.sites if config.model else {}
        sites: tuple[str, ...] | None = () if labels else None
        gate = self._gate()
        if not config.model and (gate.worst_site or gate.min_sites):
            # The training has left out any site that did not report the dataset at its start.
            labels, sites = config.sites, self._run_config().round.sites
        runs = plan.plan(gate, model, self._baseline(), sites=sites, unattended=True)
        for role, query in runs.items():
            self._submit(query, role, labels)
        if not runs:
            self._judge_gate({})

    def _judge_gate(self, runs: Mapping[str, Run]) -> None:
        execution = self._execution
        assert execution.model is not None
        results = {role: self._result(run) for role, run in runs.items()}
        model = plan.load_model(self._session, self._home, execution.model)
        found = verdicts.judge(self._gate(), model.row, results, quorum=model.quorum)
        metrics = results[plan.EVALUATION]["models"][0]["metrics"] if plan.EVALUATION in results else {}
        finite = {name: value for name, value in metrics.items() if value is not None and math.isfinite(value)}
        execution.verdict, execution.metrics = json.dumps([item.to_dict() for item in found]), json.dumps(finite)
        failures = verdicts.describe_failures(found)
        details = {"model": execution.model, "aliases": self._gated_aliases(), "metrics": finite}
        self._record("pipeline.gate", passed=not failures, reason=failures, **details)
        # A new model that misses an absolute threshold would miss it whatever the aliases point at.
        is_final = not self._config.model and any(not item.holds and item.where != "against" for item in found)
        if not is_final and self._repeat_gate_if_outdated():
            return
        if failures:
            self._finish("rejected", f"model {execution.model}: {failures}")
        else:
            self._enter_next()

    def _repeat_gate_if_outdated(self) -> bool:
        """Enter the gate again if an alias has moved since it started, and return whether one has."""
        for name, before in self._gated_aliases().items():
            now = self._alias(name)
            if now == before or (now == self._execution.model and name == self._config.promote):
                continue
            moved = f"{name} moved to model {now} during the gate"
            if self._execution.gate_attempts >= MAX_GATE_ATTEMPTS:
                self._finish("failed", f"{moved}, which was attempted {MAX_GATE_ATTEMPTS} times")
            else:
                self._execution.verdict, self._execution.metrics = "", "{}"
                self._enter("gate", f"the gate is repeated, because {moved}")
            return True
        return False

    def _missing_sites(self) -> str:
        checks = json.loads(self._execution.verdict or "[]")
        return lacking(site for check in checks for site in check.get("missing_sites", ()))

    def _lacks_needed_site(self) -> bool:
        """Whether a threshold that needs sites has failed without some, so that the same data may pass later."""
        return any(
            check["where"] in ("worst_site", "votes") or self._gate().min_sites
            for check in json.loads(self._execution.verdict or "[]")
            if check.get("missing_sites") and not check["holds"]
        )

    def _gated_aliases(self) -> dict[str, int | None]:
        return dict(json.loads(self._execution.gate_plan or "{}").get("aliases", {}))

    def _gate(self) -> Gate:
        return Gate.from_dict(self._config.gate or {})

    def _baseline(self) -> TrainedModel | None:
        return self._model_of(self._config.baseline) if self._config.gate and self._gate().against else None

    # ---- promotion ----

    def _promote(self) -> None:
        """Compare and swap: write transactions are serialised, so no alias moves between the check and the change."""
        execution, alias = self._execution, self._config.promote
        assert alias
        assert execution.model is not None
        author = author_of(self._session, execution, self._pipeline.project)
        if self._repeat_gate_if_outdated():
            return
        project, release = self._pipeline.project, self._config.release
        if release and (
            why := schemas.refusal(self._session, self._home, project, alias, execution.model, release.sites)
        ):
            declare = command("release", project, alias, "--key FILE --new-schema")
            fix = f"fl model promote {execution.model} {alias}, then {declare}"
            self._finish("rejected", f"model {execution.model}: {why}; if that is intended, run {fix}")
            return
        if (current := self._alias(alias)) != execution.model:
            execution.previous_model = current
        self._submitter.actions.models.set_alias(author, alias, execution.model, expected=current or 0)
        if earlier := pipelines.execution_in_state(self._session, self._pipeline, "waiting_for_release"):
            reason = f"superseded by execution {execution.number} before model {earlier.model} was released"
            pipelines.finish_execution(self._session, earlier, "cancelled", reason, now_s=self._now_s)
        self._enter_next()

    # ---- transitions ----

    def _enter(self, stage: str, reason: str = "") -> None:
        self._execution.stage, self._execution.reason, self._execution.changed_s = stage, reason, self._now_s
        self._record("pipeline.stage", **({"reason": reason} if reason else {}))

    def _enter_next(self) -> None:
        execution, stages = self._execution, self._config.stages
        following = stages[stages.index(execution.stage) + 1 :]
        if not following:
            outcomes = {"train": "was trained", "gate": "passed the gate"}
            outcome = outcomes.get(execution.stage, f"was promoted to {self._config.promote}")
            self._finish("succeeded", f"model {execution.model} {outcome}{self._missing_sites()}")
        elif following[0] != "release":
            self._enter(following[0])
        else:
            self._keep_counts()
            execution.state, execution.stage, execution.changed_s = "waiting_for_release", "release", self._now_s
            execution.reason = f"model {execution.model} was promoted to {self._config.promote}{self._missing_sites()}"
            self._pipeline.failures = 0
            self._record("pipeline.waiting_for_release", model=execution.model, reason=execution.reason)

    def _finish(self, state: str, reason: str, *, suspends: bool = False) -> None:
        if state == "succeeded" or (state == "rejected" and not self._lacks_needed_site()):
            self._keep_counts()
        reason = printable(reason, MAX_REASON_CHARS)
        pipelines.finish_execution(self._session, self._execution, state, reason, now_s=self._now_s, suspends=suspends)

    def _keep_counts(self) -> None:
        """Measure later growth from this execution's data. A failed one is not counted, so that it is repeated."""
        if counts := json.loads(self._execution.data_check or "{}").get("counts"):
            self._pipeline.data_baseline = json.dumps(counts)

    def _have_completed(self, runs: list[Run]) -> bool:
        """Return whether all runs have completed, and end the execution if one never will."""
        for run in runs:
            if run.state == "failed":
                refusal = self._budget_refusal(run)
                self._finish("failed", f"run {run.name} failed: {refusal or run.reason}", suspends=bool(refusal))
            elif run.state == "stopped":
                self._finish("cancelled", f"run {run.name} was stopped: {run.reason}")
            elif run.state == DELETED:
                self._finish("failed", f"run {run.name} was deleted by {run.deleted_by}")
            else:
                continue
            return False
        return all(run.state == "completed" for run in runs)

    # ---- utilities ----

    def _submit(self, config: RunConfig, role: str, labels: Mapping[str, str]) -> None:
        options: dict[str, Any] = {"priority": self._config.priority, "sites": labels}
        if self._config.code and self._execution.stage != "gate":  # a gate's runs get the code of their model's run
            options["modules" if self._execution.author_via == "cli" else "upload"] = uploads.decode(self._config.code)
        self._submitter.submit(self._session, self._execution, config, role, **options)

    def _run_config(self) -> RunConfig:
        config = self._config.run_config()
        assert config is not None
        return config

    def _result(self, run: Run) -> dict[str, Any]:
        try:
            return journals.read_query_result(self._home.runs / run.name)
        except FileNotFoundError:
            raise RunError(f"the result of run {run.name} is missing from the runs directory") from None

    def _budget_refusal(self, run: Run) -> str:
        """Describe a site's refusal of a run because its privacy budget is exhausted; empty if there was none."""
        refusals = select(RoundReply.reason).where(RoundReply.run == run.number, RoundReply.code == BUDGET_SPENT)
        reason = self._session.scalar(refusals.order_by(RoundReply.number.desc()).limit(1))
        return "" if reason is None else f"the privacy budget is exhausted ({reason})"

    def _alias(self, name: str) -> int | None:
        alias = find_alias(self._session, name, project=self._pipeline.project)
        return alias.model if alias else None

    def _model_of(self, alias: str | None) -> TrainedModel | None:
        number = self._alias(alias) if alias else None
        if number is None:
            return None
        erased_mark.check(self._session, number)
        return plan.load_model(self._session, self._home, number)

    def _record(self, action: str, **details: Any) -> None:
        details |= {"execution": self._execution.number, "stage": self._execution.stage}
        pipelines.record(self._session, EXECUTOR, action, self._pipeline, self._now_s, **details)
