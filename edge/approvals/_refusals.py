"""Asks the policy's own checks whether today's data is too small for a study, even if the owner approves it."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from edge.approvals._rows import Reading
from edge.approvals.scope import Scope
from fl.analyses import Analysis
from fl.analyses._study import Study
from fl.config._fields import field_values
from fl.config._task_specs import ANALYSES
from fl.data.holdout import Holdout
from fl.policy import analysis_checks, minimums
from fl.policy._request import DecodedRequest
from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy
from fl.protocol.operations import CheckData
from fl.protocol.protection import MinimumProtection
from fl.secagg.errors import PolicyError
from fl.tasks import registry
from fl.tasks.site import Site
from fl.tasks.training import TrainingConfig


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Refusal:
    """A minimum count that the data does not reach. It names the limit, but never the count."""

    analysis: str = ""
    subgroup: str = ""
    """The variable, without the level that is too small."""
    reason: str
    is_fatal: bool = True
    """Whether the site refuses the whole study; otherwise it only leaves the subgroup variable out."""

    def describe(self) -> str:
        if not self.is_fatal:
            return (
                f"This site will send nothing for the subgroups by {self.subgroup} in the analysis {self.analysis}, "
                f"which does not stop the study. In at least one of them, {self.reason}."
            )
        where = f" because of the analysis {self.analysis}" if self.analysis else ""
        return f"Even with an approval, this site will refuse the study{where}: {self.reason}."


def find(policy: Policy, scope: Scope, site: Site, reading: Reading) -> Iterator[Refusal]:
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
            minimums.check(job, "training", reading.num_training_rows())
        elif is_private:  # the noised query counts incomplete rows too
            policy.data.check_rows(len(reading.rows_N))
            policy.data.check_people(None if reading.people_N is None else len(set(reading.people_N)))
        else:
            yield from _of_parts(job, task)
    except PolicyError as err:
        yield Refusal(reason=err.message)


def _of_parts(job: DecodedRequest, task: Analysis) -> Iterator[Refusal]:
    refused: set[tuple[str, str]] = set()
    for name, part in task._parts().items():
        subgroup = task._expanded[name][2] if isinstance(task, Study) else None
        analysis = subgroup.parent if subgroup else name
        variable = subgroup.by if subgroup else ""
        if refused & {(analysis, ""), (analysis, variable)}:
            continue
        rows = part.read(job.site)
        part_job = dataclasses.replace(job, task=part)
        try:
            analysis_checks.check_rows(part_job, len(rows), rows.people, is_subgroup=subgroup is not None)
        except PolicyError as err:
            refused.add((analysis, variable))
            yield Refusal(analysis=analysis, subgroup=variable, reason=err.message, is_fatal=subgroup is None)
