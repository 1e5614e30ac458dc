"""Admits one task under the owner's policy, derives what the task is given, and repeats the admission on demand.

``edge.owner.admission`` decides. The admitted request becomes a ``Permit`` (``edge.owner.permits``), which the runner
checks while the task runs, and which the link checks again before the reply leaves.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.home import Home
from edge.owner import datasets
from edge.owner.admission import PRIVATE_WORK, Admission, admit
from edge.owner.approvals.gate import scope_of
from edge.owner.approvals.scope import ID_LENGTH, Scope
from edge.owner.egress import ledger_guard, site_pause
from edge.owner.permits import store as permits
from edge.owner.permits.permit import Permit, Verdict
from edge.request import SiteRequest
from edge.runner.executors import reuse
from edge.runner.holds import cohort_holds
from edge.runner.holds.small_changes import ChangeCheck
from edge.runner.state import run_secrets
from edge.runner.task import clientapp
from edge.runner.task.clientapp import App
from edge.runner.task.grant import Grant
from edge.site_file import SiteFile
from edge.spool import studies
from edge.status.usage import Usage
from fl.errors import FLError, RefusedError, StorageError
from fl.flower.node_config import NodeConfig, replaced
from fl.flower.records import (
    RunFileJob,
    read_keep_loaded,
    read_min_cell,
    read_sent_base,
    read_split,
    request_content,
)
from fl.flower.wire import heads, messages
from fl.flower.wire.task import Task
from fl.policy import reloading, site_checks
from fl.policy.loader import Policy
from fl.projects.script import is_script
from fl.protocol.release import Release
from fl.protocol.study import Study
from fl.system.confinement import centre_confinement, task_confinement

NO_AGENTS = "this site runs client apps only"

_MAX_RUNS = 64
_first_scopes: dict[str | int, Scope] = {}
"""The scope with which each recent run began, at a site that stores no studies because its approvals are off."""


class TaskPermit:
    """The admission of one task. It exists from the claim, so that a refused task can be logged too.

    Only ``check_limits``, ``admit`` and ``store_for_reply`` may be called before the task is admitted.

    Args:
        home: The state directory.
        site: The site's configuration.
        task: The claimed task.
    """

    def __init__(self, home: Home, site: SiteFile, task: Task) -> None:
        self._home = home
        self._site = site
        self._task = task
        self.request = SiteRequest(study=Study(), run_id=task.run_id, message_type=task.kind, app_digest=task.digest)
        """As much of the request as is known so far."""
        self.admission: Admission | None = None
        """``None`` until the task is admitted."""
        self.node_config: Mapping[str, object] = {}
        """The admitted task's node config, with its dataset."""
        self.data_dir: Path | None = None
        """The dataset's path in ``node_config``."""
        self.reuse = reuse.Reuse()
        """Whether the admitted task may share a process."""
        self.grant: Grant | None = None
        """The rights of the admitted task's custom code; ``None`` for a built-in task."""
        self.hides_rows = True
        """Whether row numbers must be removed from the reply."""
        self.hides_records = True
        """Whether the run or the policy has differential privacy."""
        self._permit: Permit | None = None
        self._study_error: RefusedError | None = None
        try:
            self.request = dataclasses.replace(self.request, study=studies.load(home, task.run_id))
        except RefusedError as err:  # check_limits raises it
            self._study_error = err

    @property
    def study_id(self) -> str:
        """The ID of the study that admitted the task; empty if there is none."""
        return self._permit.study_id if self._permit else ""

    @property
    def reuse_key(self) -> str:
        """Identifies the admitted tasks that may share a process: one run, with one dataset and its restrictions."""
        if not self.reuse.is_allowed:
            return ""
        return repr((self._task.run_id, self.admission, self.request.is_builtin))

    @property
    def shares_progress(self) -> bool:
        """Whether the task's fraction done and its times may leave the site."""
        return self.admission is not None and self.admission.shares_progress

    @property
    def mount(self) -> Path | None:
        """The only path that a task pod may mount."""
        assert self.admission
        return self.admission.mount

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

    def admit(self, app: App, context: bytes, job: RunFileJob | None, configs: Mapping[str, bytes]) -> bytes:
        """Admit the task, and return its context with its dataset.

        Args:
            app: The task's app.
            context: The context that the run's previous task left.
            job: The job in the message, if it belongs to a run file.
            configs: The message's serialised ``ConfigRecord`` objects.

        Raises:
            InputError: If the task is refused, or the policy is invalid.
            StorageError: If a pending study cannot be stored.
        """
        run_config, previous_node_config = messages.configs_of(context)
        self._describe_request(app, run_config, job, configs)
        policy, admission = self._decide(app, configs)
        self.reuse = reuse.decide(self._site, policy, self.request, self._task.message_id, configs)
        self.hides_rows = not policy.shows_row_numbers
        node_config = self._node_config_for(app, admission, previous_node_config)
        self.node_config = node_config
        config = NodeConfig.read(node_config)
        self.data_dir = config.data_dir
        if not self.request.is_builtin:
            self.grant = self._grant_for(policy, admission, interpreter=config.interpreter)
        if node_config == previous_node_config:
            return context
        return messages.with_node_config(context, node_config)

    def _describe_request(
        self, app: App, run_config: Mapping[str, Any], job: RunFileJob | None, configs: Mapping[str, bytes]
    ) -> None:
        self.request = clientapp.describe(self.request, app, run_config, job)
        if job and configs and (record := messages.config_record(self._task.message_id, configs, "request")):
            content = request_content(record)
            self.request = dataclasses.replace(
                self.request,
                split=read_split(content),
                min_cell=read_min_cell(content),
                keep_loaded=read_keep_loaded(content),
                sent_base=read_sent_base(content),
            )

    def _decide(self, app: App, configs: Mapping[str, bytes]) -> tuple[Policy, Admission]:
        """Refuse the request, or create its permit."""
        is_private = reuse.is_private(self.request, self._task.message_id, configs)
        if self.request.needs_work_directory and is_private:
            raise RefusedError(PRIVATE_WORK)
        policy = reloading.current(self._home.policy)
        self.request = _with_confinement_needs(self.request, self._site, policy, app)
        last_pause_ns = site_pause.last_ns(self._home)  # before the decision, so that a pause during it is not missed
        admission = admit(self._home, self._site, policy, self.request)
        if is_private:
            ledger_guard.check_budget(self._home, admission.access.budget)
        cohort_holds.check_waiting(self._home, policy, self.request, admission)
        self.admission = admission
        self.hides_records = is_private or policy.needs_noise
        self._permit = Permit(
            request=self.request,
            policy=policy,
            dataset=admission.dataset,
            access=admission.access,
            study_id=admitted_study_id(self.request, admission),
            last_pause_ns=last_pause_ns,
        )
        return policy, admission

    def _node_config_for(self, app: App, admission: Admission, previous: Mapping[str, Any]) -> dict[str, Any]:
        request = self.request
        node_config = admission.node_config(previous)
        if request.study.run:
            node_config = replaced(node_config, run_name=request.study.run)
        environment = _script_of(app).get("environment")
        interpreter = self._site.environments[str(environment)] if environment in self._site.environments else ""
        secret = None
        if request.is_run_file and not request.is_builtin:
            secret = bytes.fromhex(run_secrets.of_request(self._home, self._site, request, admission.dataset.name))
        return replaced(  # also those that are unset, because the owner may have changed them since the previous task
            node_config,
            interpreter=interpreter,
            has_public_seeds=request.is_run_file and self._site.public_seeds,
            run_secret=secret,
        )

    def _grant_for(self, policy: Policy, admission: Admission, *, interpreter: str) -> Grant:
        """Return the rights of custom code. No path may come from the context, which an app can change."""
        request = self.request
        site = self._site
        data = [str(admission.dataset.path)] if admission.dataset.path else []
        named = [value for value in site.node_config.values() if isinstance(value, str) and os.path.isabs(value)]
        return Grant(
            is_confined=policy.apps.confinement != "off" and not request.confinement_obstacle,
            may_be_unconfined=policy.apps.confinement != "required",
            has_network=request.asks_for_network or request.lacks_loopback,
            has_ranks=request.has_ranks,
            readable=(*data, *policy.data.model_dirs, *named, *map(str, site.code_paths)),
            interpreter=interpreter,
            other_data=tuple(path for path in _data_paths(self._home, site) if path not in data),
        )

    def verdict(self) -> Verdict:
        """Repeat the admission."""
        assert self._permit
        return self._permit.check(self._home, self._site)

    def is_withdrawn(self) -> bool:
        """Return whether the task could not start now."""
        return not self.verdict().is_allowed

    def bind_current_policy(self) -> None:
        """Bind the permit to the policy that the task will read, which may have been loosened during its download."""
        assert self._permit
        with contextlib.suppress(FLError):
            self._permit = dataclasses.replace(self._permit, policy=reloading.current(self._home.policy))

    def bind_rows(self, release: Release | None) -> None:
        """Bind the permit to the rows behind the result, so that a raised minimum can be checked against them."""
        if self._permit and release and isinstance(release.rows, int):
            self._permit = dataclasses.replace(self._permit, rows=release.rows)

    def change_check(self) -> ChangeCheck:
        """Return the check of the task's data for a small change."""
        assert self.admission
        assert self._permit
        return ChangeCheck(self._home, self._permit.policy, self.request, self.admission)

    def hold_for_cohort(self, release: Release | None) -> None:
        """Raise ``NotNowError`` if the task has refused a sum that the owner can approve, or ``StorageError``."""
        assert self.admission
        if release and release.exposure:
            cohort_holds.hold(self._home, self.request, self.admission, release.exposure)

    def store_for_reply(self, answered: Path, *, is_from_app: bool) -> None:
        """Store the permit without which the link sends no reply; raises ``StorageError``."""
        reply = clientapp.read_reply(answered)
        message_id = self._task.message_id
        if reply.failure and not is_from_app:  # the site's own error has no data, and must reach the run
            reply_id, _ = heads.reply_ids(reply.head)
            permits.write_for_error(self._home, message_id, reply_id)
        else:
            assert self._permit
            permits.write(self._home, permits.path_of(self._home, message_id), self._permit)

    def store_in(self, directory: Path) -> None:
        """Let the link repeat the admission for the files in a directory; raises ``StorageError``."""
        assert self._permit
        permits.write(self._home, directory / permits.OF_STORED_REPLY, self._permit)

    def try_store_in(self, directory: Path) -> None:
        """Like ``store_in``, for a reply or an update that may not have been stored, or that the link has deleted."""
        with contextlib.suppress(StorageError):
            self.store_in(directory)


def admitted_study_id(request: SiteRequest, admission: Admission) -> str:
    """Return the ID of an admitted request's study for the egress log, under any policy; empty if there is none."""
    if admission.approval:
        return admission.approval.id
    try:
        scope = scope_of(request, admission.dataset.name)
    except FLError:
        return ""
    run = request.study.run or request.run_id
    if (first := _first_scopes.get(run)) and first.includes(scope):  # [data] may drop classes and categories
        return first.digest[:ID_LENGTH]
    if len(_first_scopes) >= _MAX_RUNS:
        del _first_scopes[next(iter(_first_scopes))]
    _first_scopes[run] = scope
    return scope.digest[:ID_LENGTH]


def _script_of(app: App) -> Mapping[str, Any]:
    return (app.project and app.project.script) or {}


def _with_confinement_needs(request: SiteRequest, site: SiteFile, policy: Policy, app: App) -> SiteRequest:
    """Add to a request what its code needs beyond the confinement that this machine offers."""
    if request.is_builtin or policy.apps.confinement == "off":
        return request
    runs_script = bool(request.job and is_script(request.job.task.get("name")))
    if site.pods is not None:  # whose node is taken to have this kernel
        is_lacking = runs_script and centre_confinement.landlock_abi() < centre_confinement.MIN_LANDLOCK_ABI
        return dataclasses.replace(
            request, confinement_obstacle=centre_confinement.kernel_obstacle() if is_lacking else ""
        )
    is_parallel = site.data_parallel is True or site.data_parallel > 1
    has_ranks = bool(_script_of(app).get("torchrun")) if runs_script else request.is_run_file and is_parallel
    obstacle = task_confinement.obstacle()
    lacks_loopback = has_ranks and not (obstacle or task_confinement.has_namespaces())
    return dataclasses.replace(
        request, has_ranks=has_ranks, lacks_loopback=lacks_loopback, confinement_obstacle=obstacle
    )


def _data_paths(home: Home, site: SiteFile) -> list[str]:
    try:
        paths: list[Path | None] = [dataset.path for dataset in datasets.offered(home, site).values()]
    except FLError:  # the file has just become invalid, so the task will not start
        return []
    return [str(path) for path in paths if path]
