"""Selects what an admitted task may read from the site's state directory, and where its results are stored."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Mapping
from pathlib import Path

from edge.home import Home
from edge.owner.approvals import sent_base
from edge.request import SiteRequest
from edge.runner.state import site_state
from edge.runner.state.app_state import AppState
from edge.runner.state.app_state_store import Store
from edge.runner.state.stored_reply import MESSAGE_TYPES, RepeatableReply
from edge.runner.state.stored_update import UpdateKeeper
from edge.runner.state.work_directory import WorkDirectory
from edge.runner.task import clientapp
from edge.runner.task.run_step import RunStep
from edge.runner.task.task_state import TaskState
from edge.runner.task_permit import TaskPermit
from edge.site_file import SiteFile
from edge.spool import stored_replies
from edge.status import work_directories
from fl.flower.wire import messages
from fl.flower.wire.task import Task
from fl.flower.wire.work import work_of
from fl.protocol.operations import privacy_terms
from fl.protocol.sent_base import needs_base
from fl.tasks.weights.sent_base.description import Description


class TaskStorage:
    """The stored data of one admitted task. Each method returns ``None`` if the task has no use for its kind.

    Args:
        home: The state directory.
        site: The site's configuration.
        task: The task.
        permit: Its admission.
        configs: The message's serialised ``ConfigRecord`` objects.
    """

    def __init__(
        self, home: Home, site: SiteFile, task: Task, permit: TaskPermit, configs: Mapping[str, bytes]
    ) -> None:
        assert permit.admission
        self._home = home
        self._site = site
        self._task = task
        self._permit = permit
        self._configs = configs
        self._request = permit.request
        self._dataset = permit.admission.dataset.name
        self._data_dir = permit.data_dir

    def app_state(self, store: Store) -> AppState | None:
        """Return the stored state of a resumable Flower app.

        Raises:
            RefusedError: If the state is damaged, or was computed from another dataset or run config.
        """
        if self._request.is_run_file or not self._request.study.state_id:
            return None
        return AppState(store, self._request, self._dataset, self._task, self._configs)

    def site_state(self) -> TaskState | None:
        """Return the site state that a run file's task may use."""
        job = self._request.job
        if job is None:
            return None
        run = self._request.study.run
        return site_state.for_task(self._home, self._dataset, job, self._task.message_id, self._configs, run)

    def reply_store(self) -> RepeatableReply | None:
        """Return the place for a reply that a resumed run file could use."""
        request = self._request
        if request.job is None or not request.study.run or request.message_type not in MESSAGE_TYPES:
            return None
        if request.job.request.phase != request.message_type:  # a stage of secure aggregation
            return None
        work = work_of(self._task.message, self._task.message_id, self._configs)
        return RepeatableReply(self._home, request, self._key_of(work))

    def update_store(self, step: RunStep) -> UpdateKeeper | None:
        """Return the place for the update of a masked training without noise, which another attempt could use."""
        job = self._request.job
        if job is None or not (self._request.study.run and step.is_secure and step.trains):
            return None
        if privacy_terms(job.request) is not None:
            return None
        record = dict(messages.config_record(self._task.message_id, self._configs, "request") or {})
        in_any_attempt = dataclasses.replace(job, request=dataclasses.replace(job.request, attempt=0))
        record["job"] = repr(in_any_attempt)
        work = messages.attachment_digest(self._task.message), repr(sorted(record.items()))
        return UpdateKeeper(self._home, self._request, self._key_of(work))

    def work_directory(self, step: RunStep) -> WorkDirectory | None:
        """Return the work directory of a task that has asked for one; raises ``StorageError``."""
        request = self._request
        reads_no_data = request.is_run_file and (step.is_ping or not step.needs_data)
        if not request.needs_work_directory or reads_no_data or step.is_trial:
            return None
        work = WorkDirectory(self._home, self._site, request, self._dataset, self._data_dir)
        self._permit.store_in(work.entry.path)
        return work

    def needed_base(self) -> Description | None:
        """Return the sent base that the task reads."""
        job = self._request.job
        description = sent_base.of_request(self._request)
        return description if description and job and needs_base(job.request) else None

    def data_version(self) -> str | None:
        """Return a digest of the metadata of the dataset's files; ``None`` if a change could be missed."""
        if self._site.pods is not None:  # only the pod sees them
            return None
        return clientapp.data_version(self._data_dir)

    def _key_of(self, work: tuple[str, ...]) -> str:
        """Return a digest of some work, and of all else that its task would be given."""
        inputs = {
            "work": work,
            "app": self._request.app_digest,
            "study": self._request.study.to_json(),
            "dataset": self._dataset,
            "node_config": self._permit.node_config,  # has the dataset's path, its column names and its restrictions
            "policy": [_digest_of(path) for path in (self._home.policy, self._home.secagg / self._home.policy.name)],
        }
        return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()


def erase_run(home: Home, request: SiteRequest) -> None:
    """Erase the stored replies and updates, and the work directory, of a request's run; raises ``StorageError``."""
    stored_replies.erase_run(home, request.study.run)
    work_directories.erase_run(home, request.study.run or str(request.run_id))


def _digest_of(path: Path) -> str:
    try:
        return hashlib.sha256(path.read_bytes()).hexdigest()
    except OSError as err:
        return str(err.errno)
