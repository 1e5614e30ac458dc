"""Holds an exact answer if the data differs for only a few people from a version that the site has answered from.

The runner may have no access to the data. It therefore asks the task for digests (``fl.worker.data_version``),
compares them afterwards, and replaces the reply, whatever it was. A query is checked at its data check, at the first
stage of each secure sum, and when it computes, so that a change during a run is held too.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from typing import NoReturn

from edge.home import Home
from edge.owner.admission import Admission
from edge.owner.approvals import held_studies, store
from edge.request import SiteRequest
from edge.runner.holds.data_versions import History
from edge.runner.task.task_state import TaskState
from fl.causes import Cause
from fl.config.task_specs import AnalysisSpec, spec_of
from fl.data.tables.words import normalise
from fl.errors import ConfigError, NotNowError, RefusedError
from fl.policy.loader import Policy
from fl.protocol import operations
from fl.protocol.approval import PENDING, probe_interval_s
from fl.protocol.release import Release
from fl.worker.update_slot import PREFIX
from fl.worker.version_slot import DIGESTS, Order, Report

KEY = "approvals.hold_small_changes"
UNSTABLE = "the site's data changed while the request was reading it"
MAX_RUNS = 64

_EVALUATIONS = ("evaluation", "vote", *operations.INTERVAL_QUERIES)
_querying_runs: dict[str, None] = {}
"""The recent runs that have had a data check, and no training since. The stage ``advertise`` does not name its query,
but an evaluation has no data check. After a restart, the stage ``mask`` is still checked."""


class ChangeCheck:
    """The check of one admitted request. It does nothing unless the policy covers the request."""

    def __init__(self, home: Home, policy: Policy, request: SiteRequest, admission: Admission) -> None:
        self._home = home
        self._policy = policy
        self._dataset = admission.dataset
        self._study_id = admission.approval.id if admission.approval else ""
        self._holds = held_studies.of_id(home, self._study_id) if self._study_id else {}
        self._run = request.study.run or str(request.run_id)
        self._history: History | None = None
        self._report: Report | None = None
        self._error: RefusedError | None = None
        self._is_covered = policy.holds_small_changes and self._covers(request)
        if not policy.holds_small_changes:
            self._clear_holds()

    @contextlib.contextmanager
    def offered(self, state: TaskState | None) -> Iterator[TaskState | None]:
        """Enclose the task, and yield its state with the order for digests; raises ``StorageError``."""
        if not (self._is_covered and state):
            yield state
            return
        self._history = history = History(self._home, self._dataset.name)
        id_column = self._dataset.access(self._policy).id_column or self._policy.privacy.group
        order = Order(
            key=history.key.hex(),
            id_column=self._dataset.task.of(id_column)[0] if id_column else None,
            columns=self._offered_columns(),
            known_stamp=history.latest.stamp,
        )
        try:
            order.write(state.store)
            yield dataclasses.replace(state, prefixes=state.prefixes | {PREFIX})
            with contextlib.suppress(ValueError, TypeError, KeyError):  # ``judge`` refuses a task without a report
                self._report = Report.read(state.store)
            if self._report and self._report.is_stable and self._report.stamp != order.known_stamp:
                try:
                    history.add(state.store.path / DIGESTS, self._report.stamp, self._report.digested)
                except RefusedError as err:
                    self._error = err
        finally:
            shutil.rmtree(state.store.path / PREFIX, ignore_errors=True)

    def judge(self, release: Release | None, *, beat: Callable[[], None] = lambda: None) -> str:
        """Return an empty string if the task's reply may leave, or a failure that a repeated request may avoid.

        Raises:
            NotNowError: While the study waits for the owner.
            RefusedError: If the data cannot be checked, or the site has no approvals.
            StorageError: If a write fails.
        """
        if not self._is_covered:
            return ""
        if self._error:
            raise self._error
        history, report = self._history, self._report
        if history is None or report is None:
            return f"the task failed before it had checked the site's data for {KEY}; see the site's log"
        if not report.is_stable:
            return UNSTABLE
        offered = {normalise(name) for name in self._offered_columns()}
        earlier_s = history.similar_answer_s(self._policy.data.min_cell, offered, beat)
        if earlier_s is not None:
            self._require_release(history.latest.version, earlier_s)
        self._clear_holds()
        if release is None or release.protection != "none" or release.rows is not None:
            if not set(report.used) <= set(history.latest.files):
                history.expire()
                raise RefusedError(
                    f"the site cannot read its whole table, which {KEY} requires",
                    hint="its owner must save it with a header row and a usual separator, as UTF-8 or with the "
                    "dataset's encoding; see the site's runner.log",
                    code="data_not_compared",
                )
            history.note_answer()
        return ""

    def _covers(self, request: SiteRequest) -> bool:
        job = request.job
        if not (job and request.is_builtin) or operations.privacy_terms(job.request) is not None:
            return False
        spec = spec_of(job.task)
        if not (isinstance(spec, AnalysisSpec) or spec.standardises):  # no other task has statistics of columns
            return False
        try:
            operation = operations.operation_of(job.request)
        except (ConfigError, TypeError, ValueError):  # the task refuses it
            return False
        match operation:
            case operations.Ping():  # the centre's probe must not report a decision before there is one
                return any(self._run in hold.runs for hold in self._holds.values())
            case operations.CheckData():
                _querying_runs[self._run] = None
                if len(_querying_runs) > MAX_RUNS:
                    del _querying_runs[next(iter(_querying_runs))]
                return True
            case operations.RunQuery(query=query) if operations.computes(job.request):
                return not (isinstance(query, Mapping) and query.get("kind") in _EVALUATIONS)
            case operations.RunQuery():
                return job.request.stage == "advertise" and self._run in _querying_runs
        _querying_runs.pop(self._run, None)
        return False

    def _offered_columns(self) -> list[str]:
        return [self._dataset.task.of(name)[0] for name in self._dataset.access(self._policy).columns or ()]

    def _clear_holds(self) -> None:
        for digest in self._holds:
            held_studies.clear(self._home, digest)

    def _require_release(self, version: str, earlier_s: float) -> None:
        if not self._study_id:
            raise RefusedError(
                f"the request needs the owner's approval ({KEY}), but the site has approvals off",
                hint="its owner can set approvals.enabled = true",
                code="small_change",
            )
        try:
            digest = store.find(self._home, self._study_id).scope.digest
            pinned_key = store.pinned_key(self._home)
        except ConfigError as err:
            raise RefusedError(
                "the request needs the owner's approval, but the site cannot store or identify its study",
                hint="its owner must decide on other studies first: fl site study list",
                code="small_change",
            ) from err
        if not held_studies.is_released(self._home, digest, version, pinned_key):
            self._hold(digest, version, earlier_s)

    def _hold(self, digest: str, version: str, earlier_s: float) -> NoReturn:
        now_s = time.time()
        known = self._holds.get(digest)
        runs = known.runs if known else ()
        hold = held_studies.Hold(
            version=version,
            min_cell=self._policy.data.min_cell,
            since_s=known.since_s if known and known.version == version else now_s,
            earlier_day=time.strftime("%Y-%m-%d", time.gmtime(earlier_s)),
            runs=tuple(dict.fromkeys([*runs, self._run]))[-MAX_RUNS:],
        )
        if hold != known or hold.runs != runs:
            held_studies.write(self._home, digest, hold)
        reason = f"{PENDING} of study {self._study_id}"  # as for any other pending study
        raise NotNowError(
            reason,
            until_s=now_s + probe_interval_s(now_s - hold.since_s),
            code="approval_pending",
            cause=Cause.APPROVAL,
            study=self._study_id,
        )
