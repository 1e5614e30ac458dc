"""Asks the policy's own checks whether today's data is too small for a study, even if the owner approves it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator

from edge.owner.approvals.scope import Scope
from edge.owner.approvals.selected_rows import Reading
from fl.analyses import Analysis
from fl.analyses.study import Study
from fl.config.fields import field_values
from fl.config.task_specs import ANALYSES
from fl.data.holdout import Holdout
from fl.policy import analysis_checks, minimums
from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.request import DecodedRequest
from fl.protocol.operations import CheckData
from fl.protocol.protection import MinimumProtection
from fl.secagg.errors import PolicyError
from fl.tasks import registry
from fl.tasks.interface.site import Site
from fl.tasks.interface.training import TrainingConfig


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Refusal:
    """A minimum count that the data does not reach. It names the limit, but never the count."""

    subgroup: str = ""
    """The variable, without the level that is too small."""
    reason: str
    is_fatal: bool = True
    """Whether the site refuses the whole study; otherwise it only leaves the subgroup variable out."""
    used_by: tuple[str, ...] = ()
    """The analyses whose sums still depend on the variable."""

    def describe(self) -> str:
        if self.is_fatal:
            return f"Even with an approval, this site will refuse the study: {self.reason}."
        return f"The study can run, but without the subgroups by {self.subgroup}: {self.reason}."


def find(policy: Policy, scope: Scope, site: Site, read: Callable[[], Reading]) -> Iterator[Refusal]:
    """Yield the refusals of a built-in task. Raises ``FLError`` if the task cannot read the data."""
    protection = MinimumProtection.decode(scope.protection)
    is_private = protection.epsilon is not None
    owner_policy = OwnerPolicy(**field_values(policy)).with_aliases()
    options = dict(scope.settings)
    task = registry.create(options.pop("name"), options)
    if isinstance(task, Analysis) and not (scope.holdout or ANALYSES[task.kind].holds_out):
        site = dataclasses.replace(site, split=Holdout(fraction=0).as_split())
    operation = CheckData()
    job = DecodedRequest(
        request=operation.request(round=0, attempt=1, seed=0),
        operation=operation,
        arrays=None,
        task=task,
        training=TrainingConfig(),
        site=owner_policy.restrict(site, protection.protects if is_private else None, is_masked=protection.masked),
        secure=None,
        private=None,
        directory=None,
        policy=owner_policy,
    )
    try:
        if not isinstance(task, Analysis):
            minimums.check(job, "training", read().num_training_rows())
        elif is_private:  # the noised query counts incomplete rows too
            reading = read()
            policy.data.check_rows(len(reading.rows_N))
            policy.data.check_people(None if reading.people_N is None else len(set(reading.people_N)))
        elif withheld := analysis_checks.check_parts(job):
            yield from _of_subgroups(job, withheld)
    except PolicyError as err:
        yield Refusal(reason=err.message)


def _of_subgroups(job: DecodedRequest, withheld: set[str]) -> Iterator[Refusal]:
    """Say why the site leaves out each variable that uses a withheld column."""
    study = job.task
    assert isinstance(study, Study)
    refusals = {
        variable: Refusal(subgroup=variable, reason="they share a column with one that is too small", is_fatal=False)
        for variable in study.variables_of(withheld)
    }
    for name, subgroup in study.subgroups().items():
        if subgroup.by not in refusals:
            continue
        part = study._parts()[name]
        rows = part.read(job.site)
        try:
            analysis_checks.check_rows(dataclasses.replace(job, task=part), len(rows), rows.people, is_subgroup=True)
        except PolicyError as err:
            reason = f"in one of them, {err.message}"
            refusals[subgroup.by] = Refusal(subgroup=subgroup.by, reason=reason, is_fatal=False)
    for variable, refusal in refusals.items():
        yield dataclasses.replace(refusal, used_by=tuple(study.analyses_using(variable)))
