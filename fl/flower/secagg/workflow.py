"""Secure aggregation in a Flower app's ServerApp: ``SecAggWorkflow`` runs each round's protocol over a Grid.

On an ``AppGrid``, a round is a single ``secure_round`` call, of which only the result is recorded and replayed. A round
that a crash interrupted is redone with fresh keys (``_ResumableWorkflow``).
"""

from __future__ import annotations

import dataclasses
import json
import logging
import math
import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from fl.aggregation import clipping, declines, masked_metrics, private, tensor_ranges, weight_cap
from fl.aggregation.aggregator import PLACEHOLDER_LAYOUT
from fl.aggregation.credentials import Credentials
from fl.aggregation.masking import NOT_IN_ROSTER, SecureAggregator
from fl.arrays import F32, F64, Layout, vector_of
from fl.causes import Cause
from fl.config import check_range
from fl.errors import BudgetError, ConfigError, TooFewSitesError
from fl.flower import records
from fl.flower.apps.delivery import Delivery
from fl.flower.apps.grid import POLL_S, AppGrid, Charge, Observation, SecureSum
from fl.flower.grid.direct_grid import DirectGrid
from fl.flower.grid.grid_sites import site_id
from fl.flower.node import STEP
from fl.flower.secagg import app_metrics
from fl.flower.secagg.buffers import buffers_of
from fl.flower.secagg.replies import answer_of, replies_to, stage_record_of
from fl.flower.secagg.resumable import RUN_PREFIX, SUM, Counters, Progress, RoundSettings, decode_sum, encode_sum
from fl.flower.secagg.wire import COUNT, RECORD, TERMS, float32, layout_of, model_of
from fl.privacy.section import PrivacySection
from fl.privacy.terms import Terms
from fl.protocol import private_sum, round_metrics
from fl.runfile import SecAggSection
from fl.runfile.marked_defaults import is_written
from fl.secagg import clipping_flags
from fl.secagg.aggregator import AggregatorSession
from fl.secagg.config import CUSTOM_APP
from fl.secagg.errors import DeclinedError, TooFewSurvivorsError
from fl.secagg.masked_sum import RoundSum
from fl.secagg.vectors import Pieces
from fl.system.text import counted

log = logging.getLogger(__name__)


class SecAggWorkflow:
    """Runs rounds of secure aggregation over a Grid.

    Args:
        grid: Flower's Grid.
        credentials: The server's key and roster.
        section: The settings, as in a run file's ``[secagg]``.
        attempts: Maximum number of attempts per round. Sites that refused are excluded from the next attempt.
        receipts: Directory for each round's receipt, ``round-<number>.json``; by default, none is written.
        privacy: Differential privacy settings, for sites with ``fl.flower.privacy.privacy_mod``.
        rounds: Maximum number of private rounds, for which the noise is calibrated.
        learning_rate: Step size for the mean per-example gradient; unused with site-level privacy.
        buffers: Further arrays that are statistics of the data, and need the wide encoding instead of ``clip``.

    Attributes:
        results: The unmasked sum of each round, in order.
        counters: On an ``AppGrid``, the state that the next round continues from.
    """

    def __init__(
        self,
        grid: Grid,
        credentials: Credentials,
        section: SecAggSection | None = None,
        *,
        attempts: int = 3,
        receipts: Path | str | None = None,
        privacy: PrivacySection | None = None,
        rounds: int | None = None,
        learning_rate: float = 0.5,
        buffers: Sequence[str] = (),
    ) -> None:
        self._buffers, self._ranges = tuple(buffers), tensor_ranges.Ranges()
        self._metric_names = () if privacy else self._names_in_code()
        self.terms, self._learning_rate = _terms(privacy, rounds), learning_rate
        self._answers, self._spent = 0, ""
        self.grid, self._masking = grid, SecureAggregator(credentials)
        self.section = section or SecAggSection()
        if self.section.is_thin:
            raise ConfigError(
                'the profile "thin" needs a run file, because a Flower app sends its models itself',
                hint='use profile="packed16"',
                key="secagg.profile",
            )
        if self.section.metrics is not SecAggSection().metrics:  # written, although it may equal the default
            self.section = dataclasses.replace(self.section, only_listed=True)
        if self.section.count_rows is None and not is_written(self.section.weight_cap):
            self.section = dataclasses.replace(self.section, count_rows=True)
        self.attempts, self.receipts = attempts, None if receipts is None else Path(receipts)
        self.results: list[RoundSum] = []
        # A run may have several workflows, and each counts its own rounds.
        self._run = f"{RUN_PREFIX}{grid.run.run_id} {secrets.token_hex(4)}"
        self.counters = Counters()
        self._round, self._attempt, self._stage, self._step = 0, 0, "", ""
        self._messages: dict[str, Message] = {}
        self._timeout_s = 0.0
        if isinstance(grid, AppGrid):
            grid.observe(Observation(kind="masked"))

    def _names_in_code(self) -> tuple[str, ...]:
        return app_metrics.of_caller()

    @property
    def credentials(self) -> Credentials:
        """The server's key, and the roster that was loaded last."""
        return self._masking.credentials

    def sites(self) -> dict[int, str]:
        """Return the site names by node id of the nodes whose registered name is on the roster."""
        known = self._masking.roster()
        names = {node.node_id: site_id(node.name, node.node_id) for node in self.grid.get_nodes()}
        for unknown_site in sorted(set(names.values()) - known):
            log.warning("%s is excluded: %s", unknown_site, NOT_IN_ROSTER)
        return {node_id: name for node_id, name in names.items() if name in known}

    def train(self, messages: Sequence[Message], *, timeout_s: float) -> RecordDict:
        """Run one round of training, and return the securely aggregated mean of the sites' models.

        Args:
            messages: The train messages that would otherwise be sent directly: one per site, all with the same model.
            timeout_s: Time limit for training at the sites.

        Returns:
            The mean of the sites' models, under the same record name as the model that was sent, and ``metrics``.

        Raises:
            RunError: If every attempt fails, with the reason for the last one.
            BudgetError: If the attempts fail because the privacy budget is spent.
        """
        if isinstance(self.grid, AppGrid):
            content, result = self._train_recorded(self.grid, messages, timeout_s)
        else:
            self._round += 1
            self._attempt = 0
            self._step = f"{self._run} {self._round}"
            content, result = self._sum(messages, timeout_s)
            self.counters = dataclasses.replace(self.counters, sums=self.counters.sums + 1, ranges=None, declines=None)
        log.info("the sum of %d sites: %s", len(result.survivors), ", ".join(result.survivors))
        self.results.append(result)
        if self.receipts:
            self.receipts.mkdir(parents=True, exist_ok=True)
            self._masking.save_receipt(result, self.receipts / f"round-{self._round}.json")
        return content

    def _train_recorded(
        self, grid: AppGrid, messages: Sequence[Message], timeout_s: float
    ) -> tuple[RecordDict, RoundSum]:
        """Run or replay a round as one call, and continue from the counters in its result."""
        settings = RoundSettings(
            section=self.section,
            attempts=self.attempts,
            terms=self.terms,
            learning_rate=float(self._learning_rate),
            timeout_s=float(timeout_s) if math.isfinite(timeout_s) else None,
            counters=self.counters,
            buffers=self._buffers or None,
            metric_names=self._metric_names or None,
        )
        self._masking.roster()
        summed = run_round(grid, messages, settings, self.credentials)
        self.counters = Counters.from_json(summed.state)
        self._round, self._spent = self.counters.round, self.counters.spent
        if summed.content is None:
            raise self._budget_error()
        return decode_sum(summed)

    def _budget_error(self) -> BudgetError:
        return BudgetError(
            f"the privacy budget is spent after {counted(self.counters.sums, 'round')}", hint=self._spent
        )

    def _sum(self, messages: Sequence[Message], timeout_s: float) -> tuple[RecordDict, RoundSum]:
        """Run the attempts at the current round, and return the content for the app with the unmasked sum."""
        sites = self.sites()
        self._messages = {name: m for m in messages if (name := sites.get(m.metadata.dst_node_id)) is not None}
        self._spent, self._timeout_s = "", timeout_s
        try:
            if self._needs_count:
                self._count_rows()
            result = self._sum_updates()
            name, model = model_of(self._messages[result.survivors[0]].content, "the message to a site")
        except TooFewSitesError as err:
            if not self._spent:
                raise
            raise self._budget_error() from err
        finally:
            self._messages = {}
        update_P, metrics = self._read(model, result)
        if not self.terms:
            self._review(model, result)
        arrays = _apply_update(model, update_P, self._ranges.wide, result.wide_W)
        return RecordDict({name: arrays, "metrics": metrics}), result

    @property
    def _is_pinned(self) -> bool:
        """Whether an attempt at this round may have been unmasked, so that its ranges and its cap must stay."""
        return self.counters.ranges is not None or bool(self.counters.survivors)

    @property
    def _needs_count(self) -> bool:
        is_wanted = bool(self.section.count_rows and self.section.weight_cap) and not self.terms
        return is_wanted and not self.counters.weight_cap and not self._is_pinned

    def _count_rows(self) -> None:
        """Set the weight cap from a masked sum of the sites' numbers of examples.

        An app states its number only when it trains. The sites keep that training for the round.
        """
        sites = sorted(self._messages)
        try:
            total = self._masking.sum(sites, self._begin_count, attempts=self.attempts, excluded={})
        except TooFewSitesError as err:
            message = f"counting the rows for secagg.weight_cap: {err.message}"
            raise TooFewSitesError(message, hint=err.hint or weight_cap.HINT) from err
        cap = weight_cap.of_total(
            self.section, total.side.num_examples, num_counted=len(total.survivors), cohort_size=len(sites)
        )
        self.counters = dataclasses.replace(self.counters, weight_cap=cap)

    def _begin_count(self, attempt: int, sites: Sequence[str]) -> tuple[AggregatorSession, _CountTransport]:
        session = self.credentials.session(
            self.section,
            PLACEHOLDER_LAYOUT,
            np.zeros(1, np.float32),
            run_id=f"{self._run} count {secrets.token_hex(4)}",  # sites reveal shares once per id
            round=1,
            attempt=attempt,
            sites=sites,
            metrics=(),
        )
        return session, _CountTransport(self)

    def _sum_updates(self) -> RoundSum:
        """Make attempts until one has a sum. An attempt that sites decline does not count."""
        excluded: dict[str, str] = {}
        while True:
            try:
                return self._masking.sum(sorted(self._messages), self._begin, attempts=self.attempts, excluded=excluded)
            except DeclinedError as err:
                self._accommodate(err, [site for site in sorted(self._messages) if site not in excluded])

    def _accommodate(self, declined: DeclinedError, sites: Sequence[str]) -> None:
        """Give the next attempt wider ranges or a higher cap.

        Raises:
            RunError: If that is not possible.
        """
        number = self.counters.sums + 1
        earlier = self.counters.declines or ()
        cause = declines.cause_of(declined)
        wider = self._negotiate(sites, (*earlier, cause))
        declines.check_repeatable(number, declined, earlier, self._ranges, wider, is_pinned=self._is_pinned)
        log.info("round %d is masked again, because %s", number, declines.reason_of(declined))
        cap = self.counters.weight_cap
        if cap and declined.over_cap:
            cap = weight_cap.raised(self.section, cap)
        self.counters = dataclasses.replace(self.counters, declines=(*earlier, cause), weight_cap=cap)

    def _review(self, model: ArrayRecord, result: RoundSum) -> None:
        """Add to the counters how a sum differs from an unmasked one, and the ranges that it calls for."""
        number, section, reported = self.counters.sums + 1, self.section, self.counters.warnings or ()
        keys = "secagg.clip"
        if not self._ranges.limited_by and set(tensor_ranges.possible_buffers(self._layout)).difference(
            self._ranges.wide
        ):
            keys += ", and name any running statistics in SecureGrid(…, buffers=[…])"
        warnings = clipping.of_sum(number, result, section, self._config, self._layout, self._ranges, keys)
        for warning in clipping.unreported(warnings, reported):
            reported += (f"{warning} (an app sets these keys in its SecAggSection)",)
            log.warning("%s", reported[-1])
        next_clips = None
        if section.clip_grows:
            wanted = self.counters.next_clips or {}
            was_declined = bool(declines.level_of(self.counters.declines or ()))
            means = self._layout.split(result.mean_P)
            next_clips = tensor_ranges.grow(
                section.clip, wanted, self._ranges, float32(model), means, was_declined=was_declined
            )
        self.counters = dataclasses.replace(self.counters, next_clips=next_clips or None, warnings=reported or None)

    def _negotiate(self, sites: Sequence[str], declined: Sequence[str]) -> tensor_ranges.Ranges:
        """Return the ranges of an attempt after these declines. Sites announce their limits in reply to ``forget``."""
        if self._is_pinned:
            return self.counters.ranges or tensor_ranges.Ranges()
        _, model = model_of(self._messages[sites[0]].content, "the message to a site")
        level = declines.level_of(declined)
        wanted = self.counters.next_clips or {}
        may_guess = bool(self.section.clip_grows) and not self.section.l2_clip  # no parameter escapes a written bound
        buffers = buffers_of(model, self._buffers, may_guess=may_guess)
        if self.terms:
            return tensor_ranges.Ranges()
        if not self.counters.sums:
            wanted = tensor_ranges.initial(self.section, float32(model))
        if not (buffers or tensor_ranges.needs_limits(self.section.clip, wanted, level)):
            return tensor_ranges.choose(self.section, layout_of(model), (), wanted, {})
        asked, limits = self._push("forget", dict.fromkeys(sites, b"")), {}
        timeout_s = min(self._timeout_s, self.section.stage_deadline_s)
        for message_id, reply in replies_to(self.grid, list(asked), timeout_s, excuses_queue=True):
            if "payload" in (record := stage_record_of(reply)):
                limits[asked[message_id]] = tensor_ranges.announced(record.get(clipping_flags.MAX_CLIP))
        return tensor_ranges.choose(self.section, layout_of(model), buffers, wanted, limits, level=level)

    def _read(self, model: ArrayRecord, result: RoundSum) -> tuple[F32, MetricRecord]:
        """Return the mean update and the metrics from an unmasked sum."""
        if self.terms is None:
            return result.mean_P, MetricRecord({**result.side.metrics, records.NUM_EXAMPLES: result.side.num_examples})
        side, layout = result.side, Layout.of(float32(model))
        update_P, _ = private_sum.read(
            self.terms, layout, result.mean_P, side.num_examples, side.metrics, self._learning_rate
        )
        epsilon = self._epsilon(self.terms)
        return update_P, MetricRecord({"epsilon": epsilon, records.NUM_EXAMPLES: side.num_examples})

    def _epsilon(self, terms: Terms) -> float:
        """Return the privacy loss so far, including the attempts that had no sum."""
        return terms.epsilon_after(min(self._answers, terms.answers))

    def _begin(self, attempt: int, sites: Sequence[str]) -> tuple[AggregatorSession, SecAggWorkflow]:
        """Create the session for one attempt, with this object as its ``Transport``."""
        del attempt  # which starts again after a decline or a crash
        self._attempt += 1
        _, model = model_of(self._messages[sites[0]].content, "the message to a site")
        arrays = float32(model)
        self._ranges = self._negotiate(sites, self.counters.declines or ())
        cap = self.counters.weight_cap
        metrics = masked_metrics.revealed(self.section, self._metric_names)
        names = (*round_metrics.training_names(metrics), round_metrics.WITHHELD, *clipping_flags.NAMES)
        self._layout = Layout.of(arrays)
        session = self.credentials.session(
            dataclasses.replace(self.section, weight_cap=cap) if cap else self.section,
            self._layout,
            vector_of(arrays),
            run_id=self._run,
            round=self._round,
            attempt=self._attempt,
            sites=sites,
            metrics=private_sum.side_names(self._layout) if self.terms else names,
            task=CUSTOM_APP if self.terms else "",
            terms=self.terms,
            clips=self._ranges.clips(self._layout),
            wide=self._ranges.wide,
            strict=() if self.terms else self._ranges.strict(self.section, self._layout),
            is_cap_strict=bool(cap),
        )
        self._config = session.config
        return session, self

    def forget(self, sites: Sequence[str]) -> None:
        """Ask the sites of a failed attempt to erase its keys."""
        self._push("forget", dict.fromkeys(sites, b""))
        if self._stage == "unmask":  # sites never reveal shares twice for one round
            self._round += 1
            self.counters = dataclasses.replace(self.counters, ranges=None if self.terms else self._ranges)

    def exchange(self, stage: str, payloads: Mapping[str, bytes]) -> Iterator[tuple[str, bytes, Pieces | None]]:
        """Run one stage, yielding replies as they arrive. A site that fails is logged and skipped."""
        self._stage = stage
        self._answers += stage == "mask"
        return self._exchange(stage, payloads, is_count=False)

    def _exchange(
        self, stage: str, payloads: Mapping[str, bytes], *, is_count: bool
    ) -> Iterator[tuple[str, bytes, Pieces | None]]:
        waiting = self._push(stage, payloads, is_count=is_count)
        timeout_s = self._timeout_s if stage == "mask" else min(self._timeout_s, self.section.stage_deadline_s)
        for message_id, reply in replies_to(self.grid, list(waiting), timeout_s, excuses_queue=stage != "mask"):
            site, record = waiting.pop(message_id), stage_record_of(reply)
            if (answer := answer_of(reply, site)) is not None:
                yield (site, *answer)
            elif record.get("code") == private_sum.BUDGET_SPENT:
                self._spent = str(record.get("failure"))[:256] or self._spent
        if waiting:
            log.warning("stage %s: no reply from: %s", stage, ", ".join(sorted(waiting.values())))

    def _push(self, stage: str, payloads: Mapping[str, bytes], *, is_count: bool = False) -> dict[str, str]:
        """Send a stage's messages, and return the sites by message id. Only ``mask`` includes the app's records."""
        messages = []
        for site, payload in payloads.items():
            message = self._messages[site]
            stage_record = ConfigRecord(
                {"round": self._round, "attempt": self._attempt, "stage": stage, "payload": payload}
            )
            stage_record[STEP] = self._step
            if is_count:  # it belongs to the attempt that follows
                stage_record["attempt"] = self._attempt + 1
                stage_record[COUNT] = True
            if self.terms:
                stage_record[TERMS] = json.dumps(private.option(self.terms, self._run))
            content = RecordDict(dict(message.content) if stage == "mask" else {})
            content[RECORD] = stage_record
            metadata = message.metadata
            messages.append(
                Message(content, metadata.dst_node_id, metadata.message_type, group_id=metadata.group_id or "")
            )
        if stage in ("advertise", "share") and isinstance(self.grid, Delivery | DirectGrid):
            originals = [self._messages[site] for site in payloads]
            models = {m.metadata.dst_node_id: model_of(m.content, "the message to a site")[1] for m in originals}
            ids = self.grid.push_messages(messages, prefetch=self.grid.prefetch_file(models))
        else:
            ids = self.grid.push_messages(messages)
        return {message_id: site for message_id, site in zip(ids, payloads, strict=True) if message_id}


@dataclasses.dataclass(frozen=True, slots=True)
class _CountTransport:
    """The ``Transport`` of a workflow's count of rows, which is not among the round's attempts."""

    workflow: SecAggWorkflow

    def exchange(self, stage: str, payloads: Mapping[str, bytes]) -> Iterator[tuple[str, bytes, Pieces | None]]:
        return self.workflow._exchange(stage, payloads, is_count=True)

    def forget(self, sites: Sequence[str]) -> None:
        self.workflow._push("forget", dict.fromkeys(sites, b""))


def run_round(
    grid: AppGrid, messages: Sequence[Message], settings: RoundSettings, credentials: Credentials
) -> SecureSum:
    """Run or replay one secure round. The trusted process calls this on behalf of a confined app.

    Raises:
        RunError: If every attempt fails. The next call with the same settings continues with later attempts.
        StorageError: If the round's counters cannot be stored.
    """
    progress = Progress(grid.secure_directory(), settings)
    summed = grid.secure_round(messages, RoundRunner(settings, credentials, progress, grid.charge))
    progress.clear()
    return summed


@dataclasses.dataclass(frozen=True, slots=True)
class RoundRunner:
    """The ``SecureRound`` of ``run_round``. A confined app's Grid forwards its ``settings`` instead of calling it."""

    settings: RoundSettings
    credentials: Credentials
    progress: Progress
    charge: Callable[[Charge], None]

    def __call__(self, grid: Grid, messages: Sequence[Message]) -> SecureSum:
        """Run the protocol on a Grid that records nothing."""
        return _ResumableWorkflow(grid, self).run(messages)


class _ResumableWorkflow(SecAggWorkflow):
    """One round, which stores its counters so that it can be redone after a crash at any point.

    The repetition has a later attempt number, and a later round number if shares may have been revealed, because sites
    reveal them once per round. In that case the sites compute the same updates again, so without noise only a sum over
    the same survivors is unmasked: the difference of two sums would otherwise reveal updates.
    """

    def __init__(self, grid: Grid, runner: RoundRunner) -> None:
        settings, self._progress = runner.settings, runner.progress
        super().__init__(
            grid, runner.credentials, settings.section, attempts=settings.attempts, learning_rate=settings.learning_rate
        )
        self._charge = runner.charge
        interrupted = self._progress.read()
        self.terms, self.counters = settings.terms, interrupted or settings.counters
        self._buffers = settings.buffers or ()
        self._metric_names = settings.metric_names or ()
        self._timeout_s = math.inf if settings.timeout_s is None else settings.timeout_s
        self._run, self._answers = self.counters.run or self._run, self.counters.answers
        self._round = self.counters.round + (interrupted is None or interrupted.unmasking)
        self._attempt, self._required_sites = self.counters.attempt, self.counters.survivors
        self._step = f"{self._run} {self.counters.sums + 1}"
        self._survivors: tuple[str, ...] = ()
        self._asked: set[str] = set()
        self._size_bytes = 0

    def _names_in_code(self) -> tuple[str, ...]:
        """Return none, because this process may not be the app's. The settings have them."""
        return ()

    def run(self, messages: Sequence[Message]) -> SecureSum:
        """Run the round."""
        self._await_nodes({message.metadata.dst_node_id for message in messages})
        num_reported = len(self.counters.warnings or ())
        try:
            content, result = self._sum(messages, self._timeout_s)
        except BudgetError:
            if not self.counters.sums:
                raise
            state = self._state(self.counters.sums, spent=self._spent)
            epsilon = self._epsilon(self.terms) if self.terms else None
            return SecureSum(content=None, epsilon=epsilon, state=state)
        content[SUM] = encode_sum(result)
        return SecureSum(
            content=content,
            survivors=result.survivors,
            dropped=tuple(sorted(self._asked - set(result.survivors))),
            size_bytes=self._size_bytes,
            receipt=result.receipt.decode(),
            epsilon=self._epsilon(self.terms) if self.terms else None,
            state=self._state(self.counters.sums + 1),
            clipped=result.side.clipped,
            warnings=(self.counters.warnings or ())[num_reported:],
        )

    def _state(self, sums: int, spent: str = "") -> str:
        counters = Counters(run=self._run, sums=sums, round=self._round, answers=self._answers, spent=spent)
        current = self.counters
        carried = dataclasses.replace(
            counters, next_clips=current.next_clips, weight_cap=current.weight_cap, warnings=current.warnings
        )
        return carried.to_json()

    def _await_nodes(self, node_ids: set[int]) -> None:
        """Wait for the sampled nodes, which reconnect one by one after a restart of the centre."""
        deadline = time.monotonic() + min(self._timeout_s, self.section.stage_deadline_s)
        while node_ids - {node.node_id for node in self.grid.get_nodes()} and time.monotonic() < deadline:
            time.sleep(POLL_S)

    def _begin(self, attempt: int, sites: Sequence[str]) -> tuple[AggregatorSession, SecAggWorkflow]:
        if missing := sorted(set(self._required_sites) - set(sites)):
            raise TooFewSitesError(
                f"the round was interrupted during unmasking, so it cannot be summed without {', '.join(missing)}",
                hint="resume the run when they are back",
                cause=Cause.UNAVAILABLE,
            )
        self._asked |= set(sites)
        session, _ = super()._begin(attempt, sites)
        self._size_bytes = session.config.length * session.config.ring.dtype.itemsize
        return session, self

    def exchange(self, stage: str, payloads: Mapping[str, bytes]) -> Iterator[tuple[str, bytes, Pieces | None]]:
        """See ``SecAggWorkflow``."""
        if self._required_sites and stage == "mask":  # the others are dropouts again
            payloads = {site: payload for site, payload in payloads.items() if site in self._required_sites}
        if stage == "agree":
            self._survivors = tuple(sorted(payloads))
            if missing := sorted(set(self._required_sites) - set(payloads)):
                raise TooFewSurvivorsError(
                    f"the round was interrupted during unmasking, so it cannot be summed without {missing[0]}"
                )
        if stage in ("advertise", "mask", "unmask"):
            self._save(answers=self._answers + (stage == "mask"), unmasking=stage == "unmask")
        if stage == "mask" and self.terms:
            self._charge_attempt(self.terms)
        return super().exchange(stage, payloads)

    def _charge_attempt(self, terms: Terms) -> None:
        answers = self._answers + 1
        rho = terms.cost.each if answers <= terms.answers else 0.0
        epsilon = terms.epsilon_after(min(answers, terms.answers))
        self._charge(Charge(attempt=self._attempt, rho=rho, delta=terms.delta, epsilon=epsilon))

    def forget(self, sites: Sequence[str]) -> None:
        """See ``SecAggWorkflow``. A failed attempt has no sum, so the next one may have other survivors."""
        super().forget(sites)
        self._stage = ""
        self._save(answers=self._answers, unmasking=False)

    def _save(self, *, answers: int, unmasking: bool) -> None:
        survivors = self._survivors if unmasking and not self.terms else self._required_sites
        self._progress.write(
            Counters(
                run=self._run,
                sums=self.counters.sums,
                round=self._round,
                attempt=self._attempt,
                answers=answers,
                unmasking=unmasking,
                survivors=survivors,
                ranges=self._ranges if survivors else self.counters.ranges,
                declines=self.counters.declines,
                weight_cap=self.counters.weight_cap,
                next_clips=self.counters.next_clips,
                warnings=self.counters.warnings,
            )
        )


def _terms(privacy: PrivacySection | None, rounds: int | None) -> Terms | None:
    if privacy is None:
        return None
    if rounds is None:
        raise ConfigError("privacy needs the number of rounds to calibrate the noise", hint="rounds=60, as num_rounds")
    check_range("rounds", rounds, at_least=1)
    if privacy.mode == "central" or privacy.rounds_each:
        raise ConfigError('privacy.rounds_each and the mode "central" are for run files', hint="leave them out")
    return dataclasses.replace(privacy.terms(rounds), limits={})


def _apply_update(model: ArrayRecord, mean_P: F32, wide: Sequence[str], wide_W: F64 | None) -> ArrayRecord:
    """Add the mean update to a model, preserving its dtypes. ``wide_W`` is the update of the arrays ``wide``."""
    result, start = ArrayRecord(), 0
    for name, array in model.items():
        before: npt.NDArray[Any] = array.numpy()
        update: npt.NDArray[Any] = mean_P[start : start + before.size]
        if wide_W is not None and name in wide:
            update, wide_W = np.split(wide_W, [before.size])
        after = before.astype(np.float64) + update.reshape(before.shape)
        if np.issubdtype(before.dtype, np.integer):
            after = np.rint(after)
        result[name] = records.encode_array(after.astype(before.dtype))
        start += before.size
    return result
