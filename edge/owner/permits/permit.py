"""An admitted request, and the decision whether it is still allowed. Deciding writes nothing and charges no limit."""

from __future__ import annotations

import dataclasses
import time

from edge.home import Home
from edge.owner import admission, datasets
from edge.owner.datasets import Dataset
from edge.owner.datasets.dataset_paths import path_problem
from edge.owner.egress import site_pause
from edge.owner.permits import task_limits
from edge.request import SiteRequest
from edge.site_file import SiteFile
from fl.data.access import DataAccess
from fl.errors import FLError, InputError, NotNowError, RefusedError
from fl.policy import reloading
from fl.policy.loader import UNUSABLE, Policy
from fl.protocol.study import DEFAULT_DATASET

CHECK_EVERY_S = 1.0
SETTLE_S = 0.2
"""A refusal counts only if it lasts this long, because an editor can remove or truncate a file while it saves."""


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a repeated admission."""

    refusal: InputError | None = None
    """Set if the task must end, and its result be discarded."""
    obstacle: str = ""
    """Set while an owner's file is invalid. A running task continues, but its result must wait."""

    @property
    def is_allowed(self) -> bool:
        """Whether a task may start, and a result may leave."""
        return not (self.refusal or self.obstacle)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Permit:
    """A request with the policy, the dataset and the access that its task was given."""

    request: SiteRequest
    policy: Policy
    dataset: Dataset
    access: DataAccess
    study_id: str = ""
    last_pause_ns: int = 0
    rows: int | None = None
    """The rows behind the result, once the task has finished."""

    def check(self, home: Home, site: SiteFile) -> Verdict:
        """Decide as for a new request, except that hours and daily budgets only keep a task from starting."""
        verdict = self._decide(home, site)
        if verdict.refusal:
            time.sleep(SETTLE_S)
            return self._decide(home, site)
        return verdict

    def _decide(self, home: Home, site: SiteFile) -> Verdict:
        try:
            # The admitted version replaces an invalid file, so that any other withdrawal still acts.
            policy = _valid_policy(home)
            dataset = self._valid_dataset(home, site)
            self._readmit(home, policy or self.policy, dataset or self.dataset)
            site_pause.check_since(home, self.last_pause_ns)  # last, because it alone leaves the retained work
        except InputError as err:
            return Verdict(refusal=err)
        except (FLError, OSError):
            return Verdict(obstacle="the site cannot read its owner's decisions")
        if policy is None:
            return Verdict(obstacle=UNUSABLE)
        return Verdict() if dataset else Verdict(obstacle=datasets.UNUSABLE)

    def _valid_dataset(self, home: Home, site: SiteFile) -> Dataset | None:
        name = self.request.study.dataset
        try:
            dataset = datasets.offered(home, site).get(name or DEFAULT_DATASET)
        except FLError:
            return None
        if dataset is None:
            raise RefusedError(datasets.not_offered(name))
        if dataset.name and path_problem(dataset.path, home, must_exist=site.pods is None):
            return None
        return dataset

    def _readmit(self, home: Home, policy: Policy, dataset: Dataset) -> None:
        access = admission.decide(home, policy, self.request, dataset, is_repeat=True).access
        if _identity(dataset, access) != _identity(self.dataset, self.access):
            raise _outdated("the dataset")
        if (policy, access) == (self.policy, self.access):
            return
        before = task_limits.Limits(self.policy, self.access)
        after = task_limits.Limits(policy, access)
        if key := task_limits.recheck(home, self.request, dataset, before, after, rows=self.rows):
            raise _outdated(key)


def _valid_policy(home: Home) -> Policy | None:
    try:
        return reloading.current(home.policy)
    except FLError:
        return None


def _identity(dataset: Dataset, access: DataAccess) -> object:
    """Return what decides which records a task reads, whose they are, and which budget it charges."""
    return dataset.path, dataset.task, access.id_column, access.budget


def _outdated(what: str) -> NotNowError:
    """Return the refusal for work that a new request may repeat at once."""
    reason = f"the owner has changed {what} since the task began"
    return NotNowError(reason, until_s=time.time() + CHECK_EVERY_S)
