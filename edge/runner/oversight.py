"""The owner's control over one task: its admission, which is repeated, and the egress log of its reply."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import hashlib
import json
from collections.abc import Mapping
from pathlib import Path

from edge import egress
from edge._permits import store as permits
from edge._permits.permit import Permit, Verdict
from edge.admission import _PRIVATE_WORK, Admission, admit
from edge.approvals import _base
from edge.egress import _pause, _withheld, ledger_guard
from edge.egress.entries import _record_withheld
from edge.home import Home, SiteFile
from edge.request import SiteRequest
from edge.runner import (
    _cohort_holds,
    _logged_study,
    _reply_texts,
    _reuse,
    clientapp,
    granting,
    run_secrets,
    site_state,
)
from edge.runner._kept_reply import MESSAGE_TYPES, KeptReply
from edge.runner._kept_update import UpdateKeeper
from edge.runner._small_changes import ChangeCheck
from edge.runner._withdrawal import WithdrawnError
from edge.runner._work_directory import WorkDirectory
from edge.runner.app_state import AppState
from edge.runner.app_state_store import Store
from edge.runner.clientapp import App
from edge.runner.grant import Grant
from edge.runner.run_step import RunStep
from edge.runner.task_state import TaskState
from edge.spool import _kept_replies, datagrams, studies
from edge.status import _work_directories
from edge.status.usage import Usage
from fl import disclosure
from fl.errors import FLError, InputError, NotNowError, RefusedError, StorageError
from fl.flower.node import _INTERPRETER, PUBLIC_SEEDS, RUN_SECRET
from fl.flower.records import (
    RunFileJob,
    _read_keep_loaded,
    _read_min_cell,
    _read_sent_base,
    read_split,
    request_content,
)
from fl.flower.wire import heads, messages
from fl.flower.wire._work import work_of
from fl.flower.wire.task import Task
from fl.policy import reloading, site_checks
from fl.privacy.ledger import note_unprotected
from fl.protocol._sent_base import needs_base
from fl.protocol.approval import is_pending
from fl.protocol.operations import privacy_terms
from fl.protocol.release import Release
from fl.protocol.study import Study
from fl.tasks.runtime._file_changes import metadata_digest
from fl.tasks.weights._sent_base.description import Description

NO_AGENTS = "this site runs client apps only"
MAX_FAILURE_CHARS = 600
"""Maximum length of a failure or refusal in the site's status; the log has the full text."""


class Oversight:
    """Collects what is known about a task as it proceeds, so that any reply can be logged at any point.

    Args:
        home: The state directory.
        site: The site's configuration.
        task: The claimed task.
    """

    def __init__(self, home: Home, site: SiteFile, task: Task) -> None:
        self._home, self._site, self._task = home, site, task
        self._request = SiteRequest(study=Study(), run_id=task.run_id, message_type=task.kind, app_digest=task.digest)
        self._admission: Admission | None = None
        self.reuse = _reuse.Reuse()
        """Whether the admitted task may share a process."""
        self.grant: Grant | None = None
        """The rights of the admitted task's custom code; ``None`` for a built-in task."""
        self._refusal = ""
        self._permit: Permit | None = None
        self._hides_rows = True
        self.is_from_app = False
        """Whether the app wrote the reply. The runner sets it, because the output file is under the app's control."""
        self.release: Release | None = None
        """The app's description of its reply, which the runner sets together with ``is_from_app``."""
        self.is_repeated = False
        """Whether the reply is a stored one."""
        self._node_config: Mapping[str, object] = {}
        self._study_error: RefusedError | None = None
        try:
            self._request = dataclasses.replace(self._request, study=studies.load(home, task.run_id))
        except RefusedError as err:  # check_limits raises it
            self._study_error = err

    @property
    def is_pending(self) -> bool:
        """Whether the task was refused because its study waits for the owner's approval."""
        return is_pending(self._refusal)

    @property
    def reuse_key(self) -> str:
        """Identifies the admitted tasks that may share a process: one run, with one dataset and its restrictions."""
        if not self.reuse.is_allowed:
            return ""
        return repr((self._task.run_id, self._admission, self._request.is_builtin))

    def verdict(self) -> Verdict:
        """Repeat the admission of an admitted task."""
        assert self._permit
        return self._permit.check(self._home, self._site)

    def is_withdrawn(self) -> bool:
        """Return whether an admitted task could not start now."""
        return not self.verdict().is_allowed

    def note_start(self) -> None:
        """Bind the permit to the policy that the task will read, which may have been loosened during its download."""
        assert self._permit
        with contextlib.suppress(FLError):
            self._permit = dataclasses.replace(self._permit, policy=reloading.current(self._home.policy))

    def hold_back(self, withdrawal: WithdrawnError) -> None:
        """Erase the run's kept work, and log the withdrawal; raises ``StorageError``."""
        assert self._permit
        if withdrawal.refusal.code != _pause.CODE:
            _kept_replies.erase_run(self._home, self._request.study.run)
            _work_directories.erase_run(self._home, self._request.study.run or str(self._request.run_id))
        reason = disclosure.public(withdrawal.refusal)
        _record_withheld(self._home, self._request, withdrawal.outcome, reason, study_id=self._permit.study_id)

    def permit_reply(self, answered: Path) -> None:
        """Store the permit without which the link sends no reply; raises ``StorageError``."""
        reply = clientapp.read_reply(answered)
        message_id = self._task.message_id
        if reply.failure and not self.is_from_app:
            reply_id, _ = heads.reply_ids(reply.head)
            permits.write_for_error(self._home, message_id, reply_id)
        else:
            assert self._permit
            permits.write(self._home, permits.path_of(self._home, message_id), self._permit)

    def pass_permit(self, kept: Path) -> None:
        """Let the link repeat the admission for the reply or the update in a directory."""
        if self._permit:
            with contextlib.suppress(StorageError):  # nothing was kept, or the link has just deleted it
                permits.write(self._home, kept / permits.OF_KEPT_REPLY, self._permit)

    @property
    def shares_progress(self) -> bool:
        """Whether the task's fraction done and its times may leave the site."""
        return self._admission is not None and self._admission.shares_progress

    def check_limits(self) -> float | None:
        """Check what can be refused before the app is unpacked, and return the remaining GPU seconds.

        Raises:
            InputError: If the task is refused, or the policy is invalid.
        """
        policy = reloading.current(self._home.policy)
        site_checks.check_work_hours(policy, datetime.datetime.now(datetime.UTC))
        usage = Usage(self._home.usage, policy)
        usage.check()
        if not self._task.is_client:
            raise RefusedError(NO_AGENTS)
        if self._study_error:
            raise self._study_error
        return usage.gpu_left_s()

    def admit(
        self, app: App, context: bytes, job: RunFileJob | None, *, configs: Mapping[str, bytes] | None = None
    ) -> tuple[bytes, Path | None]:
        """Admit the task.

        Returns:
            The task's context with its dataset, and the only path that a task pod may mount.

        Raises:
            InputError: If the task is refused, or the policy is invalid.
            StorageError: If a pending study cannot be stored.
        """
        run_config, current = messages.configs_of(context)
        self._request = clientapp.describe(self._request, app, run_config, job)
        if job and configs and (record := messages.config_record(self._task.message_id, configs, "request")):
            content = request_content(record)
            self._request = dataclasses.replace(
                self._request,
                split=read_split(content),
                min_cell=_read_min_cell(content),
                keep_loaded=_read_keep_loaded(content),
                sent_base=_read_sent_base(content),
            )
        is_private = _reuse.is_private(self._request, self._task.message_id, configs or {})
        if self._request.needs_work_directory and is_private:
            raise RefusedError(_PRIVATE_WORK)
        policy = reloading.current(self._home.policy)
        is_torchrun = bool(app.project and app.project.script and app.project.script.get("torchrun"))
        self._request = granting.with_needs(self._request, self._site, policy, is_torchrun=is_torchrun)
        last_pause_ns = _pause.last_ns(self._home)
        admission = admit(self._home, self._site, policy, self._request)
        if is_private:
            ledger_guard.check_budget(self._home, admission.access.budget)
        _cohort_holds.check_waiting(self._home, policy, self._request, admission)
        self._admission = admission
        self._permit = Permit(
            request=self._request,
            policy=policy,
            dataset=self._admission.dataset,
            access=self._admission.access,
            study_id=_logged_study.study_id(self._request, self._admission, ""),
            last_pause_ns=last_pause_ns,
        )
        self.reuse = _reuse.decide(self._site, policy, self._request, self._task.message_id, configs or {})
        self._hides_rows = not policy.shows_row_numbers
        node_config = self._admission.node_config(current)
        if self._request.study.run:
            node_config["run-name"] = self._request.study.run
        node_config.pop(_INTERPRETER, None)  # the owner may have removed it since the run's previous task
        environment = app.project and app.project.script and app.project.script.get("environment")
        if environment in self._site.environments:
            node_config[_INTERPRETER] = self._site.environments[str(environment)]
        node_config.pop(PUBLIC_SEEDS, None)
        if self._request.is_run_file and self._site.public_seeds:
            node_config[PUBLIC_SEEDS] = True
        node_config.pop(RUN_SECRET, None)
        if self._request.is_run_file and not self._request.is_builtin:
            dataset = admission.dataset.name
            node_config[RUN_SECRET] = run_secrets.of_request(self._home, self._site, self._request, dataset)
        self._node_config = node_config
        if not self._request.is_builtin:
            interpreter = node_config.get(_INTERPRETER, "")
            self.grant = granting.grant_of(
                self._home, self._site, policy, self._request, dataset=admission.dataset.path, interpreter=interpreter
            )
        if node_config != current:
            context = messages.with_node_config(context, node_config)
        return context, self._admission.mount

    def app_state(self, store: Store, configs: Mapping[str, bytes]) -> AppState | None:
        """Return the stored state that an admitted task may use; ``None`` unless it belongs to a resumable Flower app.

        Raises:
            RefusedError: If the state is damaged, or was computed from another dataset or run config.
        """
        assert self._admission
        if self._request.is_run_file or not self._request.study.state_id:
            return None
        return AppState(store, self._request, self._admission.dataset.name, self._task, configs)

    def kept_reply(self, configs: Mapping[str, bytes]) -> KeptReply | None:
        """Return the place for an admitted task's reply; ``None`` unless a resumed run file could use it."""
        request = self._request
        if request.job is None or not request.study.run or request.message_type not in MESSAGE_TYPES:
            return None
        if request.job.request.phase != request.message_type:  # a stage of secure aggregation
            return None
        work = work_of(self._task.message, self._task.message_id, configs)
        return KeptReply(self._home, request, self._key_of(work))

    def update_keeper(self, configs: Mapping[str, bytes], step: RunStep) -> UpdateKeeper | None:
        """Return the place for an admitted task's update; ``None`` unless it is a masked training without noise."""
        job = self._request.job
        if job is None or not (self._request.study.run and step.is_secure and step.trains):
            return None
        if privacy_terms(job.request) is not None:
            return None
        record = dict(messages.config_record(self._task.message_id, configs, "request") or {})
        record["job"] = repr(dataclasses.replace(job, request=dataclasses.replace(job.request, attempt=0)))
        work = messages.attachment_digest(self._task.message), repr(sorted(record.items()))
        return UpdateKeeper(self._home, self._request, self._key_of(work))

    def _key_of(self, work: tuple[str, ...]) -> str:
        """Return a digest of some work, and of all else that its task would be given."""
        assert self._admission
        request = self._request
        inputs = {
            "work": work,
            "app": request.app_digest,
            "study": request.study.to_json(),
            "dataset": self._admission.dataset.name,
            "node_config": self._node_config,  # has the dataset's path, its column names and its restrictions
            "policy": [_digest_of(path) for path in (self._home.policy, self._home.secagg / self._home.policy.name)],
        }
        return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()

    def site_state(self, configs: Mapping[str, bytes]) -> TaskState | None:
        """Return the site state that an admitted task may use; ``None`` unless it belongs to a run file."""
        assert self._admission
        if self._request.job is None:
            return None
        dataset = self._admission.dataset.name
        job, name = self._request.job, self._request.study.run
        return site_state.for_task(self._home, dataset, job, self._task.message_id, configs, name)

    def work_directory(self, step: RunStep) -> WorkDirectory | None:
        """Return an admitted task's work directory, if it can use one; raises ``StorageError``."""
        assert self._admission
        assert self._permit
        request = self._request
        reads_no_data = request.is_run_file and (step.is_ping or not step.needs_data)
        if not request.needs_work_directory or reads_no_data:
            return None
        data = self._node_config.get("data-dir")
        dataset = self._admission.dataset.name
        work = WorkDirectory(self._home, self._site, request, dataset, Path(str(data)) if data else None)
        permits.write(self._home, work.entry.path / permits.OF_KEPT_REPLY, self._permit)
        return work

    def change_check(self) -> ChangeCheck:
        """Return the check of an admitted task's data for a small change."""
        assert self._admission
        assert self._permit
        return ChangeCheck(self._home, self._permit.policy, self._request, self._admission)

    def hold_for_cohort(self) -> None:
        """Raise ``NotNowError`` if the task has refused a sum that the owner can approve, or ``StorageError``."""
        assert self._admission
        if self.release and self.release.exposure:
            _cohort_holds.hold(self._home, self._request, self._admission, self.release.exposure)

    def data_version(self) -> str | None:
        """Return a digest of the metadata of an admitted task's files; ``None`` if a change could be missed."""
        if self._site.pods is not None:  # only the pod sees them
            return None
        directory = self._node_config.get("data-dir")
        return metadata_digest(Path(str(directory))) if directory else ""

    def needed_base(self) -> Description | None:
        """Return the sent base that an admitted task needs, if any."""
        assert self._admission
        job = self._request.job
        description = _base.of_request(self._request)
        return description if description and job and needs_base(job.request) else None

    def run_step(self, configs: Mapping[str, bytes]) -> RunStep:
        """Return an admitted task's place in its run."""
        return RunStep.of(self._request, self._task.message_id, configs)

    def refuse(self, err: InputError) -> str:
        """Have the link count a refusal in the site's status, and return the reason for the error reply."""
        until_s = err.until_s if isinstance(err, NotNowError) else None
        self._refusal = disclosure.public(err) if until_s else disclosure.redact_error(err)
        news = {"pending": True} if self.is_pending else {"refused": self._refusal[:MAX_FAILURE_CHARS]}
        datagrams.send(self._home.link_socket, {**news, "run": self._task.run_id, "until_s": until_s})
        return messages.with_retry_time(self._refusal, until_s)

    def check_reply(self, answered: Path) -> None:
        """Check the reply in the app's output file, and remove its row numbers unless the policy shows them.

        Raises:
            ValueError: If the file does not hold a reply to the task's message. The text may leave the site.
            StorageError: If the reply cannot be rewritten. It must then not be sent.
        """
        self.note_release(clientapp.check_reply(self._task, answered))
        if self._hides_rows:
            _reply_texts.redact(answered, self._task)

    def note_release(self, release: Release | None) -> None:
        """Record the app's description of its reply."""
        self.release = release
        if self._permit and release and isinstance(release.rows, int):
            self._permit = dataclasses.replace(self._permit, rows=release.rows)

    def add_times(self, answered: Path, report: Mapping[str, object]) -> None:
        """Add the task's times to a checked reply, if they may leave the site. Raises like ``check_reply``."""
        if self.shares_progress:
            _reply_texts.extend_report(answered, self._task, report)

    def log(self, answered: Path) -> None:
        """Append the reply in an output file to the egress log.

        Raises:
            StorageError: If the write fails. The reply must then not be sent.
        """
        request, admission, reply = self._request, self._admission, clientapp.read_reply(answered)
        release = self.release if self.is_from_app else None
        is_own_code = self.is_from_app and release is None and not request.is_run_file
        if admission and is_own_code and self._home.secagg.is_dir():
            run = request.study.run or str(request.run_id)
            note_unprotected(self._home.secagg, admission.access.budget, run, "a Flower app's own code")
        is_approved = admission and admission.approval and admission.approval.is_approved
        egress.record(
            self._home,
            request,
            dataset=admission.dataset.name if admission else request.study.dataset,
            release=release,
            bytes_sent=clientapp.size_of(answered, reply),
            refusal=self._refusal,
            error="" if self._refusal else reply.failure,
            is_from_app=self.is_from_app,
            texts=_reply_texts.read(answered),
            figures=_reply_texts.read_figures(answered),
            study_id=self._permit.study_id if self._permit else _logged_study.study_id(request, None, self._refusal),
            approval="" if admission is None or self._refusal else "owner" if is_approved else "policy",
            selections=_logged_study.selections(request),
            is_repeated=self.is_repeated,
            granted=self._granted(),
        )
        refusal = self._refusal or (release.refusal if release else "")
        if refusal and (request.job is None or request.job.request.stage in ("agree", "unmask")):
            _withheld.note_open_sums(self._home, refusal, run_id=request.run_id)

    def _granted(self) -> str:
        if self.grant is None:
            return ""
        if not self.grant.is_confined and self._site.pods is None:
            return "everything"
        return "network" if self.grant.has_network else ""


def _digest_of(path: Path) -> str:
    try:
        return hashlib.sha256(path.read_bytes()).hexdigest()
    except OSError as err:
        return str(err.errno)
