"""A site's durable secure aggregation record: its attempts, the shares it revealed, and the newest roster it saw.

A session exists only in memory; the ledger persists. The caller (``fl.secagg.driver``) saves it *before* sending the
corresponding reply, so that a site reveals shares for a round at most once, even if it crashes at any point.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections.abc import Collection
from typing import Any

from fl.config.fields import field_values
from fl.secagg import differencing
from fl.secagg.config import RoundConfig
from fl.secagg.differencing import Exposure, TrainingSums
from fl.secagg.errors import AttemptError, PolicyDifferenceError, PolicyError, RangeError, SecAggError
from fl.secagg.parameters import MAX_DECLINES
from fl.secagg.policy import SitePolicy

FORMAT = "fl-secagg-ledger/v1"

DATA = "the site's data"
"""The start of the subject of every query about columns; the name of a population may follow."""

ROW_COUNT = "the number of rows"
"""The subject of a pipeline's check for new data. It is refused instead of held, because the pipeline then trains."""

_CURRENT_SUBJECT = re.compile(rf"{DATA}( of .*)?|(the (vote on|test of) )?model [0-9a-f]{{16}}", re.DOTALL)
"""Any other subject in a ledger is a column name, as a run file spelled it. It keeps counting against differencing."""


@dataclasses.dataclass(slots=True)
class RunEntry:
    """A site's record of one run."""

    round: int = 0
    """The latest round that the site took part in."""

    attempt: int = 0
    """The latest attempt at that round."""

    stage: int = 0
    """The latest stage of that attempt that was requested."""

    revealed: bool = False
    """Whether shares were revealed for the round; if so, further attempts at it are refused."""

    survivors: tuple[str, ...] = ()
    """The sites in the last sum that this site helped to unmask."""

    subjects: tuple[str, ...] = ()
    """What the sum is about; see ``fl.secagg.differencing``."""

    declines: int = 0
    """The number of attempts at the round that the site has declined."""


@dataclasses.dataclass(slots=True)
class FitEntry:
    """A site's record of one fit of an analysis, as digests; see ``fl.policy.fits``."""

    specification: str
    rows: str
    steps: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(slots=True)
class Ledger:
    """A site's durable secure aggregation record."""

    roster_version: int = 0
    """Newest roster seen."""

    roster_digest: bytes = b""
    """The hash of that roster."""

    runs: dict[str, RunEntry] = dataclasses.field(default_factory=dict)
    """By run id."""

    together: dict[str, list[tuple[str, ...]]] = dataclasses.field(default_factory=dict)
    """The cohorts with which the site has answered queries, over all runs, by subject; the latest is last."""

    answers: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    """Digests of the site's answers to queries, by day."""

    fits: dict[str, FitEntry] = dataclasses.field(default_factory=dict)
    """The latest fits of analyses, oldest first."""

    trainings: list[TrainingSums] = dataclasses.field(default_factory=list)
    """The subjects and cohorts of the latest trainings, oldest first."""

    def open_attempt(self, config: RoundConfig) -> None:
        """Record the start of an attempt.

        Raises:
            AttemptError: If this or a later attempt has already started, or shares of this round were revealed.
            RangeError: If the site may have to decline it, and has done so ``MAX_DECLINES`` times in this round.
        """
        entry = self.runs.setdefault(config.run_id, RunEntry())
        where = f"round {config.round} of run {config.run_id}"
        if config.round < entry.round:
            raise AttemptError(f"{where} is over: this site is in round {entry.round}", code="round_over")
        if config.round == entry.round:
            if entry.revealed:
                raise AttemptError(
                    f"{where} was already unmasked; an update is summed only once", code="already_unmasked"
                )
            if config.attempt <= entry.attempt:
                raise AttemptError(f"attempt {config.attempt} at {where} was already used", code="attempt_used")
            if config.may_be_declined and entry.declines >= MAX_DECLINES:
                raise RangeError(f"this site has declined {where} {MAX_DECLINES} times", code="declines_used")
        else:
            entry.declines = 0
        entry.round, entry.attempt, entry.stage, entry.revealed = config.round, config.attempt, 0, False

    def decline(self, config: RoundConfig) -> None:
        """Record that the site declines an attempt."""
        self.runs[config.run_id].declines += 1

    def enter(self, config: RoundConfig, stage: int) -> None:
        """Record a later stage of an attempt, so that an old copy of the session cannot answer that stage again.

        Raises:
            AttemptError: If that stage was entered before, or a later attempt has begun.
        """
        entry = self.runs.get(config.run_id, RunEntry())
        if (entry.round, entry.attempt) != (config.round, config.attempt) or stage <= entry.stage:
            raise AttemptError(
                f"stage {stage} of attempt {config.attempt} at round {config.round} was already answered or aborted",
                code="stage_used",
            )
        entry.stage = stage

    def set_subjects(self, config: RoundConfig, subjects: tuple[str, ...]) -> None:
        """Record the subjects of an attempt's sum."""
        self.runs[config.run_id].subjects = subjects

    def check_differencing(
        self, config: RoundConfig, survivors: tuple[str, ...], policy: SitePolicy, approved: Collection[str] = ()
    ) -> None:
        """Refuse a cohort that is too similar to an earlier one with the same subject; see ``differencing``.

        Within a run, a query is never summed again without one site, whereas a training continues after a dropout.

        Args:
            config: The attempt.
            survivors: Its cohort.
            policy: The owner's policy.
            approved: The ``Exposure.digest`` of each difference that the owner has accepted for this study.

        Raises:
            PolicyDifferenceError: If the earlier sum is another run's.
            PolicyError: If it is a query or an initial model of this run, or the subject is ``ROW_COUNT``.
        """
        run = differencing.run_of(config.run_id)
        min_difference = max(differencing.MIN_DIFFERENCE, policy.min_difference)
        for subject in self.runs.get(config.run_id, RunEntry()).subjects:
            kind = differencing.kind_of(subject)
            if kind in ("", differencing.INITIAL_TENSORS):  # a repetition gives exactly the same values
                self._check_own_queries(run, subject, survivors)
            if policy.similar_cohorts == "allow":
                continue
            earlier = self._training_cohorts(subject, without=run) if kind else self._query_cohorts(subject)
            exposed = differencing.exposed_sites(survivors, earlier, min_difference)
            exposure = Exposure(kind=kind, cohort=survivors, exposed=exposed)
            if exposed and subject == ROW_COUNT:
                raise _refusal(subject)
            if exposed and exposure.digest not in approved:
                raise PolicyDifferenceError(exposure, subject)

    def _check_own_queries(self, run: str, subject: str, survivors: tuple[str, ...]) -> None:
        for session_id, entry in self.runs.items():
            is_similar = subject in entry.subjects and len({*entry.survivors} ^ {*survivors}) == 1
            if is_similar and differencing.run_of(session_id) == run:
                raise _refusal(subject)

    def _training_cohorts(self, subject: str, *, without: str) -> list[tuple[str, ...]]:
        return [sums.cohort for sums in self.trainings if sums.run != without and subject in sums.subjects]

    def _query_cohorts(self, subject: str) -> list[tuple[str, ...]]:
        """Return a subject's earlier cohorts. A column name does not identify its dataset, so it counts for all."""
        columns = [name for name in self.together if subject.startswith(DATA) and not _CURRENT_SUBJECT.fullmatch(name)]
        return [cohort for name in (*columns, subject) for cohort in self.together.get(name, ())]

    def reveal(self, config: RoundConfig, survivors: tuple[str, ...]) -> None:
        """Record that the shares of an attempt are about to be revealed.

        Raises:
            AttemptError: If they were already revealed, or a later attempt has begun.
        """
        entry = self.runs.get(config.run_id, RunEntry())
        if (entry.round, entry.attempt) != (config.round, config.attempt) or entry.revealed:
            raise AttemptError(
                f"round {config.round} of run {config.run_id} was already unmasked or restarted", code="round_closed"
            )
        entry.revealed, entry.survivors = True, survivors
        for subject in entry.subjects:
            if differencing.kind_of(subject):
                sums = TrainingSums(differencing.run_of(config.run_id), survivors, (subject,))
                self.trainings = differencing.merged([*self.trainings, sums])
            else:
                others = [cohort for cohort in self.together.get(subject, ()) if cohort != survivors]
                self.together[subject] = [*others, survivors]

    def last_survivors(self, run_id: str) -> frozenset[str]:
        """Return the sites in the last sum of a run that this site helped to unmask."""
        return frozenset(self.runs.get(run_id, RunEntry()).survivors)

    def encode(self) -> bytes:
        """Serialise the ledger as JSON."""
        document = {"format": FORMAT, **field_values(self), "roster_digest": self.roster_digest.hex()}
        return json.dumps(document, default=field_values).encode()

    @classmethod
    def decode(cls, data: bytes) -> Ledger:
        """Parse the output of ``encode``.

        Raises:
            SecAggError: If it is damaged. A site must not continue with an empty ledger instead.
        """
        try:
            document: dict[str, Any] = json.loads(data)
            if document["format"] != FORMAT:
                raise ValueError("another format")
            runs = {
                str(run): RunEntry(
                    round=int(entry["round"]),
                    attempt=int(entry["attempt"]),
                    stage=int(entry["stage"]),
                    revealed=bool(entry["revealed"]),
                    survivors=tuple(entry["survivors"]),
                    subjects=tuple(entry.get("subjects", ())),
                    declines=int(entry.get("declines", 0)),
                )
                for run, entry in document["runs"].items()
            }
            return cls(
                int(document["roster_version"]),
                bytes.fromhex(document["roster_digest"]),
                runs,
                {
                    str(subject): [tuple(map(str, sites)) for sites in known]
                    for subject, known in document.get("together", {}).items()
                },
                {str(day): list(map(str, digests)) for day, digests in document.get("answers", {}).items()},
                {
                    str(fit): FitEntry(str(entry["specification"]), str(entry["rows"]), list(map(str, entry["steps"])))
                    for fit, entry in document.get("fits", {}).items()
                },
                [
                    TrainingSums(str(sums["run"]), tuple(map(str, sums["cohort"])), tuple(map(str, sums["subjects"])))
                    for sums in document.get("trainings", ())
                ],
            )
        except (ValueError, KeyError, TypeError, AttributeError) as err:
            raise SecAggError(
                "the site's secure aggregation ledger is damaged",
                hint="restore it from a backup",
                code="ledger_damaged",
            ) from err


def _refusal(subject: str) -> PolicyError:
    return PolicyError(
        f"{subject} was already queried with one site more or less; the difference would reveal it",
        hint="ask again once the same sites are online",
        code="differencing",
    )
