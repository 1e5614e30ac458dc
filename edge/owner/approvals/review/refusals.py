"""Asks the policy's own checks whether they would refuse an approved study's main request. No data is read."""

from __future__ import annotations

import dataclasses

from edge.home import Home
from edge.owner.approvals.checkable_task import checkable_task
from edge.owner.approvals.scope import Scope
from edge.owner.datasets import Dataset
from fl.analyses import Analysis
from fl.config import load
from fl.config.fields import field_values
from fl.data.holdout import Holdout
from fl.policy import analysis_checks, request_checks
from fl.policy.data import check_access
from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.request import DecodedRequest
from fl.privacy.cost import Cost
from fl.privacy.ledger import Charge, ledger_path
from fl.protocol.operations import ANALYSIS, RunQuery, Train
from fl.protocol.protection import MinimumProtection
from fl.queries.base import KIND
from fl.tasks.base import Site, Task
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.registry.unloaded import UnloadedTask


def task_of(scope: Scope) -> Task:
    """Return a study's task, as ``checkable_task`` does."""
    return checkable_task(scope.settings) if scope.kind == "built-in task" else UnloadedTask()


def check(policy: Policy, scope: Scope, dataset: Dataset, task: Task) -> None:
    """Raise the error with which the site would answer a request that has just the declared protection."""
    declared = MinimumProtection.decode(scope.protection)
    job = _main_request(policy, scope, dataset, task, declared)
    if declared.epsilon is None:
        request_checks.authorise(job)
        return
    # ``authorise`` needs a private request's terms, which are not stored. These are its checks that need none.
    check_access(task, job.site)
    if isinstance(task, Analysis):
        analysis_checks.check_options(job)
    if not declared.masked:
        rule = request_checks.RULES[type(job.operation)]
        job.policy.secagg.check_unmasked(rule.releases, is_approved=True)
        if rule.is_query:
            job.policy.data.check_unmasked()
    privacy = job.policy.privacy
    mode = privacy.modes[0] if declared.masked and privacy.modes else "local"
    cost = Cost.of(declared.epsilon, declared.delta, answers=1)
    privacy.check(cost, mode, declared.protects, getattr(task, "group", privacy.group))


def check_budget(home: Home, policy: Policy, scope: Scope, dataset: Dataset) -> None:
    """Raise the ledger's error if it cannot cover a new run with the declared ε. Nothing is charged."""
    declared = MinimumProtection.decode(scope.protection)
    if declared.epsilon is None:
        return
    cost = Cost.of(declared.epsilon, declared.delta, answers=1)
    charge = Charge(run="", round=1, rho=cost.rho, answers=1, protects=declared.protects, terms="", question="")
    ledger = policy.privacy.ledger(ledger_path(home.secagg, dataset.population))
    ledger.check_against(ledger.read(), charge)  # unlike ``check``, this needs no directory and writes no checkpoint


def _main_request(
    policy: Policy, scope: Scope, dataset: Dataset, task: Task, declared: MinimumProtection
) -> DecodedRequest:
    """Return a sum of a fit or a round of training, with the access that an approval gives."""
    owner_policy = OwnerPolicy(**field_values(policy)).with_aliases()
    access = dataset.access(policy)
    access = dataclasses.replace(
        access,
        columns=None if access.columns is None else (*access.columns, *(scope.columns or ())),
        approved_analysis=task.kind if isinstance(task, Analysis) else None,
        approved_selections=True,
        permits_unmasked=not declared.masked,
    )
    split = load(Holdout, scope.holdout or {}).as_split()
    site = Site("review", dataset.path, task=dataset.task, split=split, access=access)
    protects = None if declared.epsilon is None else declared.protects
    operation = RunQuery(query={KIND: ANALYSIS}) if isinstance(task, Analysis) else Train()
    stage = "mask" if declared.masked else ""
    return DecodedRequest(
        request=operation.request(round=1, attempt=1, seed=0, stage=stage, cohort=policy.secagg.min_cohort),
        operation=operation,
        arrays=None,
        task=task,
        training=TrainingConfig(),
        site=owner_policy.restrict(site, protects, is_masked=declared.masked),
        secure=object(),
        private=None,
        directory=None,
        policy=owner_policy,
    )
