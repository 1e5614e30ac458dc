"""The site side of differential privacy: clipped sums over the site's records, their noise and their cost.

``fl.worker.worker`` calls these steps for every request that has privacy terms, so none can yield an exact answer.

With secure aggregation the noise is added just before masking (``fl.secagg.noised``), and each attempt is charged.
Without it the site adds all of the noise itself and stores the answer. A repeated request gets the same bytes, because
independent noise on the same sum could be averaged away.
"""

from __future__ import annotations

import dataclasses
import hashlib
import hmac
import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from fl import seeding
from fl.arrays import F64, Arrays, Layout, vector_of
from fl.config import load, to_dict
from fl.data.holdout import holdout_of
from fl.errors import ConfigError, RefusedError, TaskError
from fl.policy.privacy import PrivacyPolicy
from fl.privacy import noise
from fl.privacy.ledger import BudgetSpentError, Charge, Ledger, ledger_path
from fl.privacy.terms import Terms
from fl.protocol import private_sum
from fl.protocol.operations import Operation, RunQuery, privacy_terms
from fl.protocol.port import Failure, Reply, Request
from fl.queries import Query
from fl.queries.noised import Noised, noised_query_of
from fl.secagg.errors import PolicyError
from fl.secagg.noised import noised
from fl.secagg.storage import IDENTITY
from fl.system.files import write_atomic
from fl.tasks.base import Site, Task
from fl.tasks.interface import loaded_parts, opt_in
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.per_example.whole_site import clipped_update
from fl.tasks.registry.unloaded import UnloadedTask
from fl.updates import LocalUpdate

if TYPE_CHECKING:
    from fl.tasks.per_example.records import Records

SECRET = "privacy.key"  # noqa: S105  # a file name
"""The site's secret, in the state directory of a site that has no identity key."""


@dataclasses.dataclass(frozen=True, slots=True)
class PrivateSite:
    """A site that answers a request with differential privacy.

    Attributes:
        task: The model, data and loss.
        training: Device and threads, and the learning rate for an unmasked answer.
        site: The site's name and data directory.
        terms: The run's privacy terms.
        run: The run's id.
        ledger: The site's privacy ledger.
    """

    task: Task
    training: TrainingConfig
    site: Site
    terms: Terms
    run: str
    ledger: Ledger

    @classmethod
    def of(
        cls,
        task: Task,
        training: TrainingConfig,
        site: Site,
        request: Request,
        home: Path | None,
        policy: PrivacyPolicy,
    ) -> Self:
        """Accept the terms of a request under the owner's policy.

        Raises:
            ConfigError: If the terms are invalid, or the site has no directory for a ledger.
            RefusedError: If the terms violate the owner's policy.
        """
        opt_in.check_private(opt_in.methods_of(task))
        if home is None:
            raise ConfigError("this site has no state directory for a privacy ledger", public=True)
        group = getattr(task, "group", None)
        if isinstance(task, UnloadedTask):
            group = policy.group  # the stage ``mask`` checks the task's
        terms, run, ledger = accept(privacy_terms(request) or {}, home, group, policy=policy, budget=site.access.budget)
        return cls(task, training, dataclasses.replace(site, secret=cls._secret(home)), terms, run, ledger)

    def privacy_charge(self, request: Request, operation: Operation, arrays: Arrays | None) -> Charge:
        """Return the cost of a result. Each masked attempt is charged; an unmasked request is charged only once."""
        if request.phase == "secagg":
            request_id = os.urandom(16)
        elif isinstance(operation, RunQuery):
            request_id = json.dumps(operation.query, sort_keys=True).encode()
        else:
            request_id = vector_of(arrays or {}).tobytes()
        # Datasets can share a ledger, and the stored answer for one must not be sent for another.
        dataset = f"{self.site.access.dataset}\0".encode() if self.site.access.dataset else b""
        return charge_for(self.terms, self.run, request, dataset + request_id)

    def query(self, operation: RunQuery) -> Noised:
        """Decode a private query.

        Raises:
            ConfigError: If the terms are for training, or the query has no private form.
        """
        if self.terms.turns or self.terms.protects == "site" or self.terms.limits:
            raise ConfigError("these privacy terms are for training, and do not cover queries", public=True)
        return noised_query_of(operation.query)

    def sum_query(self, request: Request, query: Query, arrays: Arrays | None) -> tuple[F64, int, int]:
        """Return a query's clipped answer without noise, its number of records or patients, and its number of rows."""
        assert isinstance(query, Noised)
        seed = self._seed(request)
        vector, num_units, rows = query.bounded(self.task, self.site, self.training, arrays, self.terms.protects, seed)
        return np.concatenate([[0.0], vector]), num_units, rows

    def sum_gradients(self, request: Request, arrays: Arrays) -> tuple[LocalUpdate, str]:
        """Return the sum of clipped gradients, or the clipped update, without noise; and ``Charge.division``."""
        task, terms, site, seed = self.task, self.terms, self.site, self._seed(request)
        if terms.protects == "site":
            with loaded_parts.working(task, "training"):
                vector_P, names = clipped_update(task, arrays, site, self.training, clip=terms.clip, seed=seed)
            return expand_to_layout(arrays, names, vector_P, 1), ""
        trained, evaluated, division = records_for_round(task, site, terms, request.round)
        return sum_records(task, arrays, site, self.training, terms, (trained, evaluated), seed), division

    def noise_key(self, request: Request) -> bytes:
        """Return the secret key from which a request's noise is generated."""
        return self._random(request, "noise")

    def add_noise(self, request: Request, summed: LocalUpdate) -> bytes:
        """Add all of the noise to a sum, and serialise it for the ledger."""
        grid = self.terms.grid(summed.vector_P.size, sites=1)
        integers = noised(summed.vector_P, grid, self.noise_key(request)).astype("<u4").tobytes()
        return json.dumps([summed.num_examples, summed.metrics]).encode() + b"\n" + integers

    def reply(self, request: Request, operation: Operation, arrays: Arrays | None, answer: bytes) -> Reply:
        """Build the reply for a stored answer: the model update and its metrics, or the answer to the query."""
        head, _, integers = answer.partition(b"\n")
        num_examples, side = json.loads(head)
        grid = self.terms.grid(len(integers) // 4, sites=1)
        total = noise.decode(np.frombuffer(integers, "<u4").astype(np.uint32), grid)
        if isinstance(operation, RunQuery):
            query = self.query(operation)
            return Reply(
                site=self.site.id, request=request, arrays=query.as_arrays(query.to_integers(total, num_examples))
            )
        layout = Layout.of(arrays or {})
        step, metrics = private_sum.read(self.terms, layout, total, num_examples, side, self.training.learning_rate)
        return Reply(
            site=self.site.id, request=request, num_examples=num_examples, metrics=metrics, arrays=layout.split(step)
        )

    def _seed(self, request: Request) -> int:
        """A secret seed for dropout: with a known one, the sum would reveal which record is at which position."""
        key = self._random(request, "model")
        return seeding.SecretSeed.of(key) if self.site._run_secret else int.from_bytes(key[:7])

    def _random(self, request: Request, purpose: str) -> bytes:
        """Return 32 unpredictable bytes."""
        return os.urandom(32)

    @staticmethod
    def _secret(home: Path) -> int:
        """Return ``Site.secret``. It never changes, so that no private run evaluates on another's training data."""
        path = home / (IDENTITY if (home / IDENTITY).exists() else SECRET)
        if not path.exists():
            write_atomic(path, os.urandom(32), mode=0o600)
        return int.from_bytes(hmac.digest(path.read_bytes(), b"fedfleet division of records", "sha256"))


def accept(
    asked: Mapping[str, Any],
    home: Path,
    group: str | None = None,
    *,
    policy: PrivacyPolicy,
    budget: str = "",
) -> tuple[Terms, str, Ledger]:
    """Check a request's terms against the owner's policy; return the terms, the run's id and the budget's ledger.

    Raises:
        ConfigError: If the terms are invalid.
        RefusedError: If they violate the owner's policy.
    """
    terms = load(Terms, asked["terms"], table="privacy")
    policy.check(terms.cost, terms.mode, terms.protects, group)
    return terms, str(asked["run"]), policy.ledger(ledger_path(home, budget))


def charge_for(terms: Terms, run: str, request: Request, question: bytes, division: str = "") -> Charge:
    """Return the charge for one answer."""
    return Charge(
        run=run,
        round=request.round,
        attempt=request.attempt,
        rho=terms.cost.each,
        answers=terms.answers,
        protects=terms.protects,
        terms=terms.digest,
        question=hashlib.sha256(f"{request.round} {terms.digest} ".encode() + question).hexdigest(),
        turn=0 if terms.protects == "site" else terms.turn(request.round),  # a site is in all its answers
        division=division,
    )


def records_for_round(task: Task, site: Site, terms: Terms, number: int) -> tuple[Records, Records, str]:
    """Return a site's training and evaluation records for a round, and ``Charge.division``.

    Raises:
        TaskError: As ``Records.of`` does, and if a partition would be empty.
    """
    from fl.tasks.per_example.records import Records

    trained = Records.of(task, site, "training", terms.protects)
    evaluated = Records.of(task, site, "evaluation", terms.protects)
    if not terms.turns:
        return trained, evaluated, ""
    check_partitions(f"site {site.id}", len(trained), terms)
    turn = terms.turn(number), terms.turns, seeding.derive(site.secret, "turns", site.id)
    # The task's options come with each request, and determine the order of the records.
    options = json.dumps([type(task).__name__, to_dict(task)], default=repr) + site.access.dataset
    options += "" if holdout_of(site.split).is_default else site.split  # the default keeps stored ledgers' digests
    division = seeding.derive(site.secret, "division", len(trained), len(evaluated), options)
    return trained.disjoint_part(*turn), evaluated.disjoint_part(*turn), f"{division:x}"


def check_partitions(owner: str, num_units: int, terms: Terms) -> None:
    """Check that no partition of ``privacy.rounds_each`` would be empty.

    Raises:
        TaskError: Naming ``owner``.
    """
    if terms.turns and num_units < terms.turns:
        raise TaskError(
            f"{owner} has too few {terms.protects}s for {terms.turns} partitions",
            hint="raise privacy.rounds_each",
            public=True,
        )


def sum_records(
    task: Task, arrays: Arrays, site: Site, training: TrainingConfig, terms: Terms, parts: Sequence[Records], seed: int
) -> LocalUpdate:
    """Return the sum of the training records' gradients, followed by the sum of the evaluation records' metrics."""
    from fl.tasks.per_example import sums
    from fl.tasks.per_example.metrics import sum_metrics, sum_scores

    common_args, limits = (task, arrays, site, training), {name: terms.limits[name] for name in terms.metrics}
    with loaded_parts.working(task, "training"):
        gradients = sums.sum_gradients(
            *common_args, clip=terms.clip, seed=seed, records=parts[0], class_weights=terms.class_weights
        )
    with loaded_parts.working(task, "evaluation"):
        metrics = sum_metrics(*common_args, limits=limits, seed=seeding.derive(seed, "metrics"), records=parts[1])
    summed = expand_to_layout(arrays, gradients.names, gradients.vector, gradients.num_examples)
    metrics_M = metrics.vector * (noise.MAX_NORM / terms.metric_divisor)
    if terms.score_bins:
        with loaded_parts.working(task, "evaluation"):
            scores = sum_scores(
                *common_args, bins=terms.score_bins, seed=seeding.derive(seed, "scores"), records=parts[1]
            )
        metrics_M = np.concatenate([metrics_M, scores.vector * (noise.MAX_NORM / terms.histogram_divisor)])
    side = {**summed.metrics, private_sum.EVALUATED: metrics.num_examples / gradients.num_examples}
    return dataclasses.replace(summed, vector_P=np.concatenate([summed.vector_P, metrics_M]), metrics=side)


def expand_to_layout(arrays: Arrays, names: Sequence[str], vector: F64, num_examples: int) -> LocalUpdate:
    """Expand a sum over the named tensors to the model's layout; other tensors are 0 and flagged as untrained."""
    is_trained = [name in names for name in arrays]
    is_trained_P = np.repeat(is_trained, [array.size for array in arrays.values()])
    vector_P = np.zeros(is_trained_P.size)
    vector_P[is_trained_P] = vector
    side = {f"{private_sum.UNTRAINED_PREFIX}{index}": float(not trained) for index, trained in enumerate(is_trained)}
    return LocalUpdate(vector_P=vector_P, num_examples=num_examples, metrics=side)


def redact_failure(err: Exception, failure: Failure, site: str) -> Failure:
    """Redact a failure in a private run, keeping only the text of refusals and of errors in the run file.

    Any other text, and its cause, could depend on a record.
    """
    if isinstance(err, BudgetSpentError):
        return Failure(code=private_sum.BUDGET_SPENT, reason=f"refused by the policy of site {site}: {failure.reason}")
    if isinstance(err, RefusedError | PolicyError):
        return dataclasses.replace(failure, code="refused")
    if isinstance(err, ConfigError) or (isinstance(err, TaskError) and err.public == err.message):
        return failure
    return dataclasses.replace(failure, reason="the task failed; see the site's log for the cause", cause=None)
