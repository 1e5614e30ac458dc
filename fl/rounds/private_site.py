"""A site's answer on terms of privacy: a sum over its records, paid for before it leaves.

Every request that names terms is answered here and nowhere else, so none can be turned into an exact answer.

With secure aggregation the noise is added to what is masked (``fl.secagg.noised``), and each attempt is paid. In clear
the site adds all of the noise itself; the answer is kept, and whoever asks the same again gets the same bytes, because
a second noise on the same sum could be averaged away.
"""

from __future__ import annotations

import dataclasses
import hashlib
import hmac
import json
import math
import os
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from fl import seeding
from fl.arrays import F32, F64, Arrays, Layout, vector_of
from fl.config import load, to_dict
from fl.errors import ConfigError, RefusedError, TaskError
from fl.files import write_atomic
from fl.privacy import noise
from fl.privacy.ledger import FILE, BudgetSpentError, Ledger, Payment
from fl.privacy.policy import PrivacyPolicy
from fl.privacy.terms import Terms
from fl.rounds import private
from fl.rounds.floors import DataPolicy
from fl.rounds.port import KNOWN, PRIVACY, QUESTION, Failure, Reply, Request
from fl.rounds.private_questions import Noised, noised_question
from fl.rounds.questions import Readiness
from fl.rounds.secure_site import LEDGER, SecureSite, answer_securely
from fl.secagg.errors import PolicyError
from fl.secagg.noised import noised
from fl.secagg.policy import POLICY
from fl.secagg.storage import IDENTITY
from fl.tasks.base import Site, Task
from fl.tasks.training import TrainingConfig
from fl.updates import LocalUpdate

if TYPE_CHECKING:
    from fl.tasks.records import Records

SECRET = "privacy.key"  # noqa: S105  # a file's name
"""In the home of a site that has no identity key."""

UNFIT = "the site's data does not fit the run file; its owner sees why with fl task check"


@dataclasses.dataclass(frozen=True, slots=True)
class PrivateSite:
    """A site that is asked on terms of privacy.

    Attributes:
        task: What is learned.
        training: Device and threads, and the learning rate of an answer in clear.
        site: Whose records.
        terms: The run's.
        run: Its id.
        ledger: Where the site keeps what it paid.
    """

    task: Task
    training: TrainingConfig
    site: Site
    terms: Terms
    run: str
    ledger: Ledger

    @classmethod
    def of(cls, task: Task, training: TrainingConfig, site: Site, request: Request, home: Path | None) -> Self:
        """What a request with the option ``PRIVACY`` asks for.

        Raises:
            ConfigError: If its terms are none, or the site has no place for a ledger.
            RefusedError: If the site's owner has others.
        """
        if home is None:
            raise ConfigError("this site has no home to keep a privacy ledger in", public=True)
        terms, run, ledger = accept(request.options[PRIVACY], home, getattr(task, "group", None))
        return cls(task, training, dataclasses.replace(site, secret=cls._secret(home)), terms, run, ledger)

    def answer(self, request: Request, arrays: Arrays | None, payload: bytes, secure: SecureSite | None) -> Reply:
        """Answer a stage of secure aggregation, or in clear a request to train or a question.

        Raises:
            FLError: If the owner refuses, or the task fails; nothing was paid then.
        """
        if request.phase == "secagg" and secure:
            if request.stage == "advertise":
                self.check(request)
            summed = arrays
            if request.stage == "mask" and (question := self._question(request)):
                summed = question.layout.split(np.zeros(question.size, np.float32))
            work, key = partial(self.masked, request, arrays), self._random(request, "noise")
            return answer_securely(
                self.site.id, secure, request, payload, summed, lambda _: work(), (), self.terms, key
            )
        if request.phase == "measure" and QUESTION not in request.options:
            said = {} if request.options.get(KNOWN) else readiness(self.task, self.site, self._floors())
            return Reply(site=self.site.id, request=request, report=said)
        if request.phase not in ("train", "measure"):
            raise ConfigError(f"this site has no private answer in the phase {request.phase}", public=True)
        if secure:
            secure.check_clear(request.phase, is_private=True)
            if QUESTION in request.options:
                self._floors().check_clear()
            else:
                secure.policy().check_cohort(request.cohort)
        return self.in_clear(request, arrays)

    def check(self, request: Request) -> None:
        """Refuse what the owner's budget has no room for, before anybody works for it.

        Raises:
            RefusedError: As ``Ledger.check`` does.
        """
        self.ledger.check(payment(self.terms, self.run, request, b""))

    def masked(self, request: Request, arrays: Arrays | None) -> LocalUpdate:
        """What is noised and masked: the sum; it is paid."""
        summed, division = self._sum(request, arrays)
        self.ledger.pay(payment(self.terms, self.run, request, os.urandom(16), division))
        return summed

    def in_clear(self, request: Request, arrays: Arrays | None) -> Reply:
        """The step that the site's noised sum gives, and its metrics; or the answer to a question."""
        if self.terms.mode != "local":
            raise ConfigError("one site's share of the noise hides nobody without secure aggregation", public=True)
        total, num_examples, side = self._paid_once(request, arrays)
        if question := self._question(request):
            return Reply(
                site=self.site.id, request=request, arrays=question.as_arrays(question.whole(total, num_examples))
            )
        layout = Layout.of(arrays or {})
        step, metrics = private.read(self.terms, layout, total, num_examples, side, self.training.learning_rate)
        return Reply(
            site=self.site.id, request=request, num_examples=num_examples, metrics=metrics, arrays=layout.split(step)
        )

    def _paid_once(self, request: Request, arrays: Arrays | None) -> tuple[F32, int, dict[str, float]]:
        """The sum with all of the noise, how many are in it, and what goes beside it: as before, if it was given."""
        question = request.options.get(QUESTION)
        asked = json.dumps(question, sort_keys=True).encode() if question else vector_of(arrays or {}).tobytes()
        due = payment(self.terms, self.run, request, asked)
        answer = self.ledger.answer_before(due)
        if answer is None:
            self.ledger.check(due)
            summed, division = self._sum(request, arrays)
            grid = self.terms.grid(summed.vector_P.size, sites=1)
            told = noised(summed.vector_P, grid, self._random(request, "noise")).astype("<u4").tobytes()
            head = json.dumps([summed.num_examples, summed.metrics]).encode()
            answer = self.ledger.pay(dataclasses.replace(due, division=division), head + b"\n" + told)
            assert answer
        head, _, told = answer.partition(b"\n")
        num_examples, side = json.loads(head)
        if isinstance(side, int):  # kept by an earlier release
            side = {private.EVALUATED: side / num_examples}
        grid = self.terms.grid(len(told) // 4, sites=1)
        return noise.decode(np.frombuffer(told, "<u4").astype(np.uint32), grid), num_examples, side

    def _sum(self, request: Request, arrays: Arrays | None) -> tuple[LocalUpdate, str]:
        """What is asked for, without noise; and a digest of how records are divided, if they take turns."""
        from fl.tasks import records

        task, terms, site = self.task, self.terms, self.site
        # Who knew what dropout draws for each place would learn from the sum which record stands where.
        seed = int.from_bytes(self._random(request, "model")[:7])
        if question := self._question(request):
            floors = self._floors()
            vector, number, rows = question.bounded(task, site, self.training, arrays, terms.protects, seed)
            floors.check_rows(rows)
            if question.counts_people:
                floors.check_people(number if terms.protects == "patient" else None)
            floors.count(question, np.zeros(0, np.int64), self.ledger.path.with_name(LEDGER))
            return LocalUpdate(vector_P=np.concatenate([[0.0], vector]), num_examples=number), ""
        if arrays is None:
            raise ConfigError("no global model came with the request", public=True)
        if terms.protects == "site":
            update = records.cut_update(task, arrays, site, self.training, clip=terms.clip, seed=seed)
            return laid_out(arrays, update.names, update.vector, 1), ""
        trained, evaluated, division = records_in(task, site, terms, request.round)
        return summed_over(task, arrays, site, self.training, terms, (trained, evaluated), seed), division

    def _question(self, request: Request) -> Noised | None:
        if QUESTION not in request.options:
            return None
        if self.terms.turns or self.terms.protects == "site" or self.terms.limits:
            raise ConfigError("these terms of privacy are for training, and do not cover a question", public=True)
        return noised_question(request.options[QUESTION])

    def _floors(self) -> DataPolicy:
        return DataPolicy.from_file(self.ledger.path.with_name(POLICY))

    def _random(self, request: Request, purpose: str) -> bytes:
        """32 bytes that nobody can guess."""
        return os.urandom(32)

    @staticmethod
    def _secret(home: Path) -> int:
        """``Site.secret``: the same in every run, so that no private run evaluates on what another trained on."""
        path = home / (IDENTITY if (home / IDENTITY).exists() else SECRET)
        if not path.exists():
            write_atomic(path, os.urandom(32), mode=0o600)
        return int.from_bytes(hmac.digest(path.read_bytes(), b"fedfleet division of records", "sha256"))


def accept(asked: Mapping[str, Any], home: Path, group: str | None = None) -> tuple[Terms, str, Ledger]:
    """The terms of a request, the run's id, and the ledger to pay from.

    Raises:
        ConfigError: If they are no terms.
        RefusedError: If the site's owner has others.
    """
    terms = load(Terms, asked["terms"], table="privacy")
    policy = PrivacyPolicy.from_file(home / POLICY)
    policy.check(terms.cost, terms.mode, terms.protects, group)
    return terms, str(asked["run"]), policy.ledger(home / FILE)


def payment(terms: Terms, run: str, request: Request, question: bytes, division: str = "") -> Payment:
    """What one answer costs."""
    return Payment(
        run=run,
        round=request.round,
        attempt=request.attempt,
        rho=terms.cost.each,
        answers=terms.answers,
        protects=terms.protects,
        terms=terms.digest,
        question=hashlib.sha256(f"{request.round} {terms.digest} ".encode() + question).hexdigest(),
        turn=0 if terms.protects == "site" else terms.turn(request.round),  # a site is in each of its answers
        division=division,
    )


def records_in(task: Task, site: Site, terms: Terms, number: int) -> tuple[Records, Records, str]:
    """A site's records of a round, for training and for evaluation, and ``Payment.division``.

    Raises:
        TaskError: As ``Records.of`` does, and if a turn would be without records.
    """
    from fl.tasks.records import Records

    trained = Records.of(task, site, "training", terms.protects)
    evaluated = Records.of(task, site, "evaluation", terms.protects)
    if not terms.turns:
        return trained, evaluated, ""
    if len(trained) < terms.turns:
        raise TaskError(
            f"site {site.id} has fewer {terms.protects}s than the {terms.turns} turns that they are to take",
            hint="raise privacy.rounds_each",
            public=True,
        )
    turn = terms.turn(number), terms.turns, seeding.derive(site.secret, "turns", site.id)
    # The task's options come with each request, and decide which record stands where.
    options = json.dumps([type(task).__name__, to_dict(task)], default=repr)
    division = seeding.derive(site.secret, "division", len(trained), len(evaluated), options)
    return trained.in_turn(*turn), evaluated.in_turn(*turn), f"{division:x}"


def summed_over(
    task: Task, arrays: Arrays, site: Site, training: TrainingConfig, terms: Terms, parts: Sequence[Records], seed: int
) -> LocalUpdate:
    """The sum of gradients of the records for training, and behind it that of metrics of those for evaluation."""
    from fl.tasks import records

    where, limits = (task, arrays, site, training), {name: terms.limits[name] for name in terms.metrics}
    gradients = records.sum_gradients(*where, clip=terms.clip, seed=seed, records=parts[0])
    metrics = records.sum_metrics(*where, limits=limits, seed=seeding.derive(seed, "metrics"), records=parts[1])
    summed = laid_out(arrays, gradients.names, gradients.vector, gradients.num_examples)
    behind = metrics.vector * (noise.WITHIN / math.sqrt(max(1, len(limits))))
    side = {**summed.metrics, private.EVALUATED: metrics.num_examples / gradients.num_examples}
    return dataclasses.replace(summed, vector_P=np.concatenate([summed.vector_P, behind]), metrics=side)


def laid_out(arrays: Arrays, names: Sequence[str], vector: F64, num_examples: int) -> LocalUpdate:
    """A sum over the named tensors in the layout of all that travel: 0 at the others, which are ``private.STILL``."""
    is_trained = [name in names for name in arrays]
    places = np.repeat(is_trained, [array.size for array in arrays.values()])
    whole = np.zeros(places.size)
    whole[places] = vector
    side = {f"{private.STILL}{place}": float(not it) for place, it in enumerate(is_trained)}
    return LocalUpdate(vector_P=whole, num_examples=num_examples, metrics=side)


def readiness(task: Task, site: Site, floors: DataPolicy) -> dict[str, Any]:
    """Whether the site's data is ready, without a number and without the row that is not."""
    said = Readiness(with_numbers=False).answer(task, site, floors)
    return {"columns": said["columns"]} | {key: [UNFIT] * bool(said[key]) for key in ("unreadable", "refused")}


def failure_of(err: Exception, failure: Failure, site: str) -> Failure:
    """What the centre may know of a failure in a private run: refusals, and what is wrong with the run file.

    The words of all else could hang on a record.
    """
    if isinstance(err, BudgetSpentError):
        return Failure(code=private.BUDGET_SPENT, reason=f"refused by the policy of site {site}: {failure.reason}")
    if isinstance(err, RefusedError | PolicyError):
        return dataclasses.replace(failure, code="refused")
    if isinstance(err, ConfigError) or (isinstance(err, TaskError) and err.public == err.message):
        return failure
    return dataclasses.replace(failure, reason="the task failed; the site's log says why")
