"""A site's request pipeline, the same for deployed and simulated sites.

Every request passes through these stages::

    decode ─► authorise ─► compute ─► check the result ─► post-process ─► save state ─► charge ─► mask ─► reply

With secure aggregation, ``authorise`` runs at each stage of the protocol, and ``compute`` to ``charge`` run once, in
the stage ``mask``, after the protocol has accepted the server's proposal. Only that stage imports a custom task, and
checks its options. Every reply, including a refusal, carries a ``Release`` for the site's egress log.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fl import disclosure
from fl.arrays import Arrays, Layout, shared_vector, vector_of
from fl.causes import DECLINED
from fl.config import to_dict
from fl.data import data_warnings
from fl.data.access import BLANK_ROWS_WARNING
from fl.policy import analysis_checks, request_checks
from fl.policy.owner_policy import OwnerPolicy
from fl.policy.request_checks import Rule
from fl.privacy.ledger import note_unprotected
from fl.protocol.contributors import TOKEN
from fl.protocol.operations import (
    BASELINE_OPERATIONS,
    CheckData,
    Comparison,
    CountClasses,
    Operation,
    Train,
    Trial,
    computes,
    operation_of,
    privacy_terms,
)
from fl.protocol.port import Failure, Reply, Request
from fl.protocol.release import Release
from fl.protocol.site_state import StateRef
from fl.protocol.texts import FAULTS, redacted
from fl.protocol.time_parts import IS_RESUMED
from fl.queries.base import HEAD
from fl.queries.evaluation import Evaluation
from fl.secagg import differencing
from fl.secagg.errors import PolicyError
from fl.system.gpu import assigned_gpu
from fl.tasks.base import Site, Task
from fl.tasks.data import fingerprints
from fl.tasks.interface.site import use_site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.weights.frozen import OTHER_BASE, BaseMismatchError
from fl.updates import LocalUpdate, Step, at_site
from fl.updates.variables import PREFIX
from fl.worker import initial_model, releases, site_state
from fl.worker.compute import compute, training_config_for
from fl.worker.job import Result, WorkerJob
from fl.worker.secagg import refusal_cause
from fl.worker.state_store import StateStore, StoredAnswers
from fl.worker.state_versions import Outlook, Version
from fl.worker.update_slot import Offer

if TYPE_CHECKING:
    from fl.secagg.profiles import Vector
    from fl.secagg.vector_file import VectorFile
    from fl.system.files.digests import Algorithm
    from fl.worker.error_feedback import ErrorFeedback
    from fl.worker.privacy import PrivateSite
    from fl.worker.secagg import SecureSite
    from fl.worker.stored_update import EncryptedUpdate

_RECORD_FREE_WARNINGS = (data_warnings.NO_ACCURACY, data_warnings.RESTARTS_KEEP, *assigned_gpu.WARNINGS)
"""These depend on no record, so they leave the site also when the others may not."""


@dataclasses.dataclass(frozen=True, slots=True)
class Worker:
    """Answers the requests of one run at one site.

    Attributes:
        task: The model, data and loss.
        training: Local training hyperparameters.
        site: The site's name and data directory.
        secure: The site's keys, policy and session state; needed for secure aggregation.
        steps: Applied to an update that is sent unmasked; see ``fl.updates``.
        home: The directory of the privacy ledger; by default that of ``secure``.
        rounder: Returns the 16-bit encoder for a request's update, if the run has one.
        fingerprint_key: Returns the secret that the fingerprints of a deployed site's data are keyed with.
        run: Identifies the run in the privacy ledger's record of work without noise.
        policy: The owner's policy; by default it is read from the site's directory for each request.
        store: Holds the site's state for the dataset in ``site``; needed for requests that refer to state.
        write_vector: Stores a masked vector as it is computed; otherwise the reply has it in memory.
        last_round: The last round that the site will be asked to train, if that is not the run's last.
        keeps_history: Whether to keep older versions of the state, because the centre may be restored from a backup.
    """

    task: Task
    training: TrainingConfig
    site: Site
    secure: SecureSite | None = None
    steps: tuple[Step, ...] = ()
    home: Path | None = None
    rounder: Callable[[Request], ErrorFeedback | None] = lambda request: None
    fingerprint_key: Callable[[], bytes] | None = None
    run: str = ""
    policy: OwnerPolicy | None = None
    store: StateStore | None = None
    write_vector: Callable[[Iterable[Vector], Algorithm], VectorFile] | None = dataclasses.field(
        default=None, kw_only=True
    )
    last_round: int | None = dataclasses.field(default=None, kw_only=True)
    keeps_history: bool = dataclasses.field(default=False, kw_only=True)

    def answer(
        self, request: Request, arrays: Arrays | None, payload: bytes = b"", state: StateRef | None = None
    ) -> Reply:
        """Run a request through the pipeline.

        Nothing is raised: a refusal or an error becomes a failure, whose text is safe to leave the site.

        Args:
            request: The centre's request.
            arrays: The global model; ``None`` where none is needed.
            payload: The server's message for a stage of secure aggregation.
            state: The version of the site's state to use, if the run has site state.
        """
        # A simulated site's part of the common data cannot change on its own, so it needs no fingerprint.
        has_own_data = self.site.data_dir is not None or self.fingerprint_key is not None
        recorder = fingerprints.record(self.fingerprint_key or bytes) if has_own_data else contextlib.nullcontext()
        job = None
        with data_warnings.collect() as warnings, recorder as recording:
            try:
                job = self._decode(request, arrays, state)
                rule = request_checks.authorise(job)
                with data_warnings.hiding_records(is_hidden=request_checks.hides_records(job)):
                    if job.is_masked:
                        reply = self._answer_stage(job, rule, payload)
                    else:
                        result = self._releasable_result(job, rule)
                        reply = _unmasked_reply(job, result)
            except Exception as err:  # a user's task may raise anything
                reply = Reply(site=self.site.id, request=request, failure=self.failure_of(request, err, job))
        if job:
            reply = self._with_fingerprint(job, reply, recording)
            reply = self._with_warnings(job, reply, warnings)
        policy = job.policy if job else self.policy
        if not (policy and policy.shows_row_numbers):  # also here, because a plain SuperNode has no runner
            reply = redacted(reply)
        return releases.attach(reply, job.release if job else releases.of_request(request))

    def _decode(self, request: Request, arrays: Arrays | None, state: StateRef | None) -> WorkerJob:
        directory = self.secure.directory if self.secure else self.home
        privacy = privacy_terms(request)
        is_private = privacy is not None
        owner_policy = self.policy or OwnerPolicy.read(directory)
        protects = None if privacy is None else privacy["terms"].get("protects", "record")
        site = owner_policy.restrict(self.site, protects, is_masked=request.phase == "secagg")
        no_state = site_state.unavailable(is_private)
        site = dataclasses.replace(site, round=request.round, state=no_state, _training=self.training)
        worker = dataclasses.replace(self, site=site, policy=owner_policy)
        operation = operation_of(request)
        job = WorkerJob(
            request=request,
            operation=operation,
            arrays=arrays,
            task=self.task,
            training=self.training,
            site=site,
            secure=self.secure,
            private=worker.private_site(request, operation) if is_private else None,
            directory=directory,
            policy=owner_policy,
            run=self.run,
            state_ref=state,
            release=Release(request=""),
        )
        job.release = releases.of_job(job)
        return job

    def private_site(self, request: Request, operation: Operation) -> PrivateSite:
        """Return the terms and the ledger of a private request. A simulation overrides this to seed the noise."""
        from fl.worker.privacy import PrivateSite  # imports cryptography, which other runs do not need

        assert self.policy
        home = self.home or (self.secure.directory if self.secure else None)
        training = training_config_for(request, self.training, operation=operation)
        private = PrivateSite.of(self.task, training, self.site, request, home, self.policy.privacy)
        private.ledger.answer_cache = StoredAnswers(self.store) if self.store else None
        return private

    def _releasable_result(self, job: WorkerJob, rule: Rule, stored: EncryptedUpdate | None = None) -> Result:
        """The result that may leave the site. A private answer that was already charged is not computed again."""
        if rule.releases and job.stored_answer:
            job.release = releases.of_stored_answer(job)
            return Result(noised=job.stored_answer)
        version = (job.request.round, job.request.attempt) if rule.is_update else None
        versions = site_state.load(job, self.store, self._outlook(job, version), keeps_history=self.keeps_history)
        if rule.is_update and not job.private and (rounder := self.rounder(job.request)):
            job.state_warning = rounder.check() or job.state_warning

        with (
            use_site(job.private.site if job.private else job.site),
            disclosure.adding_locations(is_allowed=not request_checks.hides_records(job)),
        ):
            exact = stored.result(job, compute) if stored else compute(job)
        request_checks.check_result(job, rule, exact)
        result = self._post_process(job, rule, exact)

        if versions:  # before the update is stored, which refers to this version
            versions.save(job.site.state, version)
        if stored:
            stored.keep(versions.fingerprint(version) if versions and version else "")
        _count_query(job, rule, exact)
        release = releases.of_result(job, rule, exact)
        return _charge(job, release, result)

    def _outlook(self, job: WorkerJob, version: Version | None) -> Outlook:
        """Describe what a job and the rest of its run write at the site, beside the state itself."""
        if job.state_ref is None or job.arrays is None:
            return Outlook(version=version)
        model_files = 1  # the update, or a baseline's model
        if job.is_masked or version is None:  # the stored update or a wider vector, or a baseline's progress
            model_files += 1
        if version and self.rounder(job.request):  # the rounding error
            model_files += 1
        last_round = self.last_round or job.site.num_rounds
        return Outlook(
            version=version,
            later_rounds=max(0, last_round - job.request.round),
            other_bytes=model_files * Layout.of(job.arrays).size_bytes,
        )

    def _post_process(self, job: WorkerJob, rule: Rule, result: Result) -> Result:
        """Add local noise, or encode an update. The protocol clips, quantises and adds noise to a masked result."""
        if job.private and rule.releases:
            if job.is_masked:
                return result
            return dataclasses.replace(result, noised=job.private.add_noise(job.request, _as_update(result)))
        if rule.is_query and not job.query.tells_rows:
            assert result.vector_P is not None
            return dataclasses.replace(result, vector_P=np.concatenate([np.zeros(HEAD, int), result.vector_P[HEAD:]]))
        if not rule.is_update:
            return result
        assert result.arrays is not None
        if job.is_masked:
            vector_P = shared_vector(result.arrays)
            if result.effort != 1:  # so that a site that took more steps than the others does not dominate the sum
                vector_P = vector_P / np.float32(math.sqrt(result.effort))
            return dataclasses.replace(result, vector_P=vector_P, arrays=None)
        arrays = result.arrays
        if self.steps:
            update = LocalUpdate(vector_P=vector_of(arrays), num_examples=result.num_examples)
            arrays = Layout.of(arrays).split(at_site(self.steps, update).vector_P)
        rounder = self.rounder(job.request)
        return dataclasses.replace(result, arrays=rounder.compress(arrays) if rounder else arrays)

    def _answer_stage(self, job: WorkerJob, rule: Rule, payload: bytes) -> Reply:
        """Answer one stage of secure aggregation."""
        from fl.worker.contributions import Contribution
        from fl.worker.secagg import answer_securely  # imports cryptography, which other runs do not need

        contribution = Contribution(job)
        stored = self._stored_update(job, rule)

        def compute_update(_: Arrays) -> LocalUpdate:
            """Called in the stage ``mask``, once the protocol has accepted the server's message."""
            update = _as_update(self._releasable_result(job, rule, stored))
            if rule.is_query and not job.private:
                return dataclasses.replace(update, vector_P=update.vector_P.astype(np.float32))
            rounder = self.rounder(job.request) if rule.is_update and not job.private else None
            return rounder.apply_error_feedback(update) if rounder else update

        assert job.secure
        request = job.request
        access = job.site.access
        arrays, subjects = _shape_and_subjects(job, rule)
        terms = job.private.terms if job.private else None
        noise_key = job.private.noise_key(request) if job.private else None
        with stored or contextlib.nullcontext():
            reply = answer_securely(
                self.site.id,
                job.secure,
                request,
                payload,
                arrays,
                compute_update,
                subjects,
                terms,
                noise_key,
                policy=job.policy.secagg,
                on_accepted=stored.accept if stored else None,
                on_pair_key=job.pair_keys.__setitem__ if isinstance(job.operation, Comparison) else None,
                write_vector=self.write_vector,
                finish=contribution.apply,
                dataset=access.dataset,
                is_update=rule.is_update and not job.private,
                evaluates=_evaluated_model(job, rule),
                approved=access.approved_cohorts or (),
            )
        if contribution.token:
            reply = dataclasses.replace(reply, report={**reply.report, TOKEN: contribution.token})
        refusal = reply.release.refusal if reply.release else ""
        if stored and refusal and reply.refusal_cause not in DECLINED:
            stored.erase()  # the update itself may be the cause
        elif stored and stored.is_reused:
            reply = dataclasses.replace(reply, report={**reply.report, IS_RESUMED: True})
        return reply

    def _stored_update(self, job: WorkerJob, rule: Rule) -> EncryptedUpdate | None:
        """Return the place for a masked training's result, if the runner offers one. A private sum is never stored."""
        if self.store is None or job.private or not (rule.is_update and computes(job.request)):
            return None
        offer = Offer.read(self.store)
        if offer is None:
            return None
        from fl.worker.stored_update import EncryptedUpdate  # imports cryptography, which other runs do not need

        assert job.secure
        return EncryptedUpdate(self.store, offer, job.secure.derive_key(self.site.id, b"fedfleet kept update"))

    def failure_of(self, request: Request, err: Exception, job: WorkerJob | None) -> Failure:
        """Return an error in the form that may leave the site. A rehearsal overrides this to raise it."""
        code = "refused" if isinstance(err, PolicyError) else "task_failed"
        reason = disclosure.redact_error(err)
        if job and not request_checks.hides_records(job):
            reason = disclosure.with_location(reason, err)
        cause = refusal_cause(err) or disclosure.public_cause(err)
        failure = Failure(code=OTHER_BASE if isinstance(err, BaseMismatchError) else code, reason=reason, cause=cause)
        if privacy_terms(request) is None:
            return failure
        from fl.worker.privacy import redact_failure

        return redact_failure(err, failure, self.site.id)

    def _with_fingerprint(self, job: WorkerJob, reply: Reply, recording: fingerprints.Recording | None) -> Reply:
        """Add the fingerprint of the data. Under differential privacy it has no digest, which depends on records."""
        if job.site.is_final_test:  # another set than that of the rounds
            return reply
        if not recording or reply.failure or not (computes(job.request) and job.operation.uses_split):
            return reply
        fingerprint = recording.to_send(self.task, self.site, is_hidden=request_checks.hides_records(job))
        if self.fingerprint_key and not self.fingerprint_key():  # without a secret, the centre could test guesses
            fingerprint = fingerprints.without_sample(fingerprint)
        return dataclasses.replace(reply, fingerprint=fingerprint)

    def _with_warnings(self, job: WorkerJob, reply: Reply, warnings: list[data_warnings.DataWarning]) -> Reply:
        """Log all warnings at the site, and add those to the reply that may leave it."""
        for warning in warnings:
            data_warnings.log_once(f"site {self.site.id}: {warning.message}")
        if isinstance(job.operation, Trial) or (job.private and isinstance(job.operation, BASELINE_OPERATIONS)):
            return reply  # any warning would show how far the work got

        raised = [warning.public for warning in warnings]
        if job.site.access.is_lenient and not reply.failure and (job.release.columns or job.release.rows):
            shown = [BLANK_ROWS_WARNING]  # for any data, so that it reveals nothing
        elif request_checks.hides_records(job):
            shown = []  # a warning can depend on a single record
        else:
            shown = list(raised)
        for note in _RECORD_FREE_WARNINGS:
            if note in raised and note not in shown:
                shown.insert(0, note)
        if job.state_warning:
            data_warnings.log_once(f"site {self.site.id}: {job.state_warning}")
            shown.append(job.state_warning)
        return dataclasses.replace(reply, warnings=tuple(shown))


def _count_query(job: WorkerJob, rule: Rule, exact: Result) -> None:
    """Count a query against the daily limit, which all of the site's datasets share. A whole fit is one query."""
    data, is_exact_fit = job.policy.data, analysis_checks.is_fit(job) and not job.private
    if job.directory is None or (data.questions_per_day is None and not is_exact_fit):
        return
    from fl.policy import fits
    from fl.worker.secagg import LEDGER

    if is_exact_fit:
        assert exact.vector_P is not None
        fits.record(job, exact.vector_P, job.directory / LEDGER)
    elif rule.is_query:
        assert exact.vector_P is not None
        # A private answer is never the same twice, and whether the exact one is must stay hidden.
        answer_P = np.array([*job.site.access.dataset.encode()], np.int64) if job.private else exact.vector_P
        data.count(job.query, answer_P, job.directory / LEDGER)
    elif isinstance(job.operation, CheckData):
        options = {"task": type(job.task).__name__, "dataset": job.site.access.dataset, "options": to_dict(job.task)}
        # A check that is repeated after the owner has allowed its analysis is the same check.
        report = {**exact.report, "refused": [text for text in exact.report["refused"] if text != exact.withheld]}
        report.pop(FAULTS, None)  # it follows from the texts, and the ledger stores a digest of the rest
        data.count_check(options, report, job.directory / LEDGER)


def _charge(job: WorkerJob, release: Release, result: Result) -> Result:
    """Charge a private result, or record an unprotected one. The ledger is on disk before the result is sent."""
    if release.protection in ("plain", "masked") and job.directory:
        purpose = releases.purpose(job.request, operation=job.operation)
        note_unprotected(job.directory, job.site.access.budget, job.run, purpose)
    if job.private and release.protection in ("noised", "masked+noised"):
        charge = dataclasses.replace(job.privacy_charge, division=result.division)
        release, stored = releases.charge(release, job.private.ledger, charge, result.noised)
        result = result if job.is_masked else Result(noised=stored)
    job.release = release
    return result


def _unmasked_reply(job: WorkerJob, result: Result) -> Reply:
    if job.private and result.noised:
        return job.private.reply(job.request, job.operation, job.arrays, result.noised)
    return Reply(
        site=job.site.id,
        request=job.request,
        num_examples=result.num_examples,
        metrics=result.metrics,
        sums=result.sums,
        arrays=result.arrays if result.vector_P is None else job.query.as_arrays(result.vector_P),
        report=result.report,
    )


def _shape_and_subjects(job: WorkerJob, rule: Rule) -> tuple[Arrays | None, tuple[str, ...]]:
    """Return arrays with the layout of a masked sum, and what the sum is about; see ``fl.secagg.differencing``."""
    arrays = job.arrays
    subjects = initial_model.subjects(job)
    if rule.is_query and computes(job.request):  # the answer takes the place of an update
        layout = job.query.layout if job.private else job.query.counted_layout
        arrays = layout.split(np.zeros(layout.size, np.float32))
        subjects = () if job.private else job.query.subjects_at(job.site)
    if job.operation == CountClasses() and not job.private:  # with the counts
        subjects = (differencing.training_subject(differencing.CLASS_COUNTS, job.site.access.dataset),)
    return arrays, subjects


def _evaluated_model(job: WorkerJob, rule: Rule) -> Arrays | None:
    """Return the global model whose exact metrics a masked sum has, be it a round's sum or a query's."""
    model, operation = job.arrays, job.operation
    if model is None or job.private or not computes(job.request):
        return None
    if isinstance(operation, Train) and operation.evaluate:
        return {name: model[name] for name in model if not name.startswith(PREFIX)} if operation.variables else model
    is_evaluation = rule.is_query and isinstance(job.query, Evaluation) and not job.query.personalised
    return model if is_evaluation else None


def _as_update(result: Result) -> LocalUpdate:
    assert result.vector_P is not None
    return LocalUpdate(vector_P=result.vector_P, num_examples=result.num_examples, metrics=result.metrics)
