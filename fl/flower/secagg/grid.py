"""Secure aggregation in a Flower app's ServerApp: ``SecAggWorkflow`` runs it, and ``SecureGrid`` wraps it as a Grid."""

from __future__ import annotations

import dataclasses
import json
import logging
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from fl.aggregation import private
from fl.aggregation.credentials import Credentials
from fl.aggregation.masking import NOT_IN_ROSTER, SecureAggregator
from fl.arrays import F32, Layout, vector_of
from fl.config import check_range
from fl.errors import BudgetError, ConfigError, TooFewSitesError
from fl.flower import records
from fl.flower.grid import POLL_MAX_S, site_id
from fl.flower.secagg.wire import RECORD, TERMS, VECTOR, float32, is_training, model_of
from fl.privacy.section import PrivacySection
from fl.privacy.terms import Terms
from fl.protocol import private_sum
from fl.runfile import SecAggSection
from fl.secagg.aggregator import AggregatorSession
from fl.secagg.config import CUSTOM_APP
from fl.secagg.masked_sum import RoundSum
from fl.secagg.vectors import Pieces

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

    Attributes:
        results: The unmasked sum of each round, in order.
    """

    def __init__(
        self,
        grid: Grid,
        credentials: Credentials,
        section: SecAggSection | None = None,
        *,
        attempts: int = 3,
        receipts: Path | None = None,
        privacy: PrivacySection | None = None,
        rounds: int | None = None,
        learning_rate: float = 0.5,
    ) -> None:
        self.terms, self._learning_rate = _terms(privacy, rounds), learning_rate
        self._answers, self._spent = 0, ""
        self.grid, self._masking, self.section = grid, SecureAggregator(credentials), section or SecAggSection()
        self.attempts, self.receipts = attempts, receipts
        self.results: list[RoundSum] = []
        # A run may have several workflows, and each counts its own rounds.
        self._run = f"flower {grid.run.run_id} {secrets.token_hex(4)}"
        self._round, self._attempt, self._stage = 0, 0, ""
        self._messages: dict[str, Message] = {}
        self._timeout_s = 0.0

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
        sites = self.sites()
        self._messages = {name: m for m in messages if (name := sites.get(m.metadata.dst_node_id)) is not None}
        self._round, self._spent, self._timeout_s = self._round + 1, "", timeout_s
        try:
            result = self._masking.sum(sorted(self._messages), self._begin, attempts=self.attempts, excluded={})
            name, model = model_of(self._messages[result.survivors[0]].content, "the message to a site")
        except TooFewSitesError as err:
            if not self._spent:
                raise
            raise BudgetError(
                f"the privacy budget is spent after {len(self.results)} rounds", hint=self._spent
            ) from err
        finally:
            self._messages = {}
        log.info("the sum of %d sites: %s", len(result.survivors), ", ".join(result.survivors))
        self.results.append(result)
        if self.receipts:
            self.receipts.mkdir(parents=True, exist_ok=True)
            self._masking.save_receipt(result, self.receipts / f"round-{self._round}.json")
        update_P, metrics = self._read(model, result)
        return RecordDict({name: _apply_update(model, update_P), "metrics": metrics})

    def _read(self, model: ArrayRecord, result: RoundSum) -> tuple[F32, MetricRecord]:
        """Return the mean update and the metrics from an unmasked sum."""
        if self.terms is None:
            return result.mean_P, _metrics(result)
        side, layout = result.side, Layout.of(float32(model))
        update_P, _ = private_sum.read(
            self.terms, layout, result.mean_P, side.num_examples, side.metrics, self._learning_rate
        )
        epsilon = self.terms.epsilon_after(min(self._answers, self.terms.answers))
        return update_P, MetricRecord({"epsilon": epsilon, records.NUM_EXAMPLES: side.num_examples})

    def _begin(self, attempt: int, sites: Sequence[str]) -> tuple[AggregatorSession, SecAggWorkflow]:
        """Create the session for one attempt, with this object as its ``Transport``."""
        self._attempt = attempt
        arrays = float32(model_of(self._messages[sites[0]].content, "the message to a site")[1])
        session = self.credentials.session(
            self.section,
            Layout.of(arrays),
            vector_of(arrays),
            run_id=self._run,
            round=self._round,
            attempt=attempt,
            sites=sites,
            metrics=private_sum.side_names(Layout.of(arrays)) if self.terms else None,
            task=CUSTOM_APP if self.terms else "",
            terms=self.terms,
        )
        return session, self

    def forget(self, sites: Sequence[str]) -> None:
        """Ask the sites of a failed attempt to erase its keys."""
        self._push("forget", dict.fromkeys(sites, b""))
        if self._stage == "unmask":  # sites never reveal shares twice for one round
            self._round += 1

    def exchange(self, stage: str, payloads: Mapping[str, bytes]) -> Iterator[tuple[str, bytes, Pieces | None]]:
        """Run one stage, yielding replies as they arrive. A site that fails is logged and skipped."""
        self._stage, timeout_s = stage, self._timeout_s
        self._answers += stage == "mask"
        waiting = self._push(stage, payloads)
        deadline = time.monotonic() + (timeout_s if stage == "mask" else min(timeout_s, self.section.stage_deadline_s))
        timed_out = False
        while waiting and not timed_out:
            timed_out = time.monotonic() >= deadline  # poll once more, so that replies received by now count
            found = False
            for message_id, site in list(waiting.items()):
                for reply in self.grid.pull_messages([message_id]):
                    del waiting[message_id]
                    found = True
                    if (answer := _answer(reply, site)) is not None:
                        yield (site, *answer)
                    else:
                        self._spent = _spent(reply) or self._spent
            if waiting and not found and not timed_out:
                time.sleep(min(POLL_MAX_S, max(0.0, deadline - time.monotonic())))
        if waiting:
            log.warning("stage %s: no reply from: %s", stage, ", ".join(sorted(waiting.values())))

    def _push(self, stage: str, payloads: Mapping[str, bytes]) -> dict[str, str]:
        """Send a stage's messages, and return the sites by message id. Only ``mask`` includes the app's records."""
        messages, names = [], []
        for site, payload in payloads.items():
            message = self._messages[site]
            stage_record = ConfigRecord(
                {"round": self._round, "attempt": self._attempt, "stage": stage, "payload": payload}
            )
            if self.terms:
                stage_record[TERMS] = json.dumps(private.option(self.terms, self._run))
            content = (
                RecordDict({**message.content, RECORD: stage_record})
                if stage == "mask"
                else RecordDict({RECORD: stage_record})
            )
            metadata = message.metadata
            messages.append(
                Message(content, metadata.dst_node_id, metadata.message_type, group_id=metadata.group_id or "")
            )
            names.append(site)
        ids = self.grid.push_messages(messages)
        return {message_id: site for message_id, site in zip(ids, names, strict=True) if message_id}


class SecureGrid(Grid):
    """A Grid whose train messages are aggregated securely, so that a strategy sees their mean as one reply.

    Use it only with strategies that need just the mean; one that compares sites (median, Krum) would see a single site.
    Other messages are refused unless ``evaluate_in_clear`` is set, because their replies reveal each site's metrics.

    Args:
        grid: Flower's Grid.
        credentials: The server's key and roster.
        section: The settings, as in a run file's ``[secagg]``.
        evaluate_in_clear: Whether to allow evaluate and query messages, whose replies are unmasked.
        receipts: Directory for each round's receipt.
        privacy: Differential privacy settings; see ``SecAggWorkflow``.
        rounds: Maximum number of private rounds.
        learning_rate: Step size for the mean per-example gradient.
    """

    def __init__(
        self,
        grid: Grid,
        credentials: Credentials,
        section: SecAggSection | None = None,
        *,
        evaluate_in_clear: bool = False,
        receipts: Path | None = None,
        privacy: PrivacySection | None = None,
        rounds: int | None = None,
        learning_rate: float = 0.5,
    ) -> None:
        if privacy and evaluate_in_clear:
            raise ConfigError("evaluate_in_clear is set with privacy: those metrics are exact", hint="leave it out")
        self.grid, self.evaluate_in_clear = grid, evaluate_in_clear
        self.workflow = SecAggWorkflow(
            grid, credentials, section, receipts=receipts, privacy=privacy, rounds=rounds, learning_rate=learning_rate
        )

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """Train with secure aggregation, and return one reply for all sites.

        Raises:
            RunError: If every attempt fails. If the privacy budget runs out after the first round, no reply is
                returned instead, so that the strategy finishes with its last model.
            ConfigError: If a message is not a train message, and ``evaluate_in_clear`` is not set.
        """
        messages = list(messages)
        training = {is_training(message.metadata.message_type) for message in messages}
        if True not in training:
            if messages and not self.evaluate_in_clear:
                raise ConfigError(
                    "replies to evaluate and query messages would show the server each site's metrics",
                    hint="set fraction_evaluate=0.0 in the strategy, or SecureGrid(…, evaluate_in_clear=True)",
                )
            return self.grid.send_and_receive(messages, timeout=timeout)
        if False in training:
            raise ConfigError("secure aggregation cannot send train messages and other messages in one call")
        try:
            content = self.workflow.train(messages, timeout_s=float("inf") if timeout is None else timeout)
        except BudgetError as err:
            if not self.workflow.results:
                raise
            log.warning("%s; keeping the last model: %s", err.message, err.hint)
            return []
        return [Message(content, reply_to=messages[0])]

    def get_node_ids(self) -> Iterable[int]:
        """Return the ids of the nodes that are on the roster."""
        return list(self.workflow.sites())

    def get_nodes(self) -> Iterable[Any]:
        """Return the nodes that are on the roster."""
        known = self.workflow.sites()
        return [node for node in self.grid.get_nodes() if node.node_id in known]

    def set_run(self, run: Any) -> None:
        """See ``Grid``."""
        self.grid.set_run(run)

    @property
    def run(self) -> Any:
        """See ``Grid``."""
        return self.grid.run

    def create_message(self, *arguments: Any, **named: Any) -> Message:
        """See ``Grid``."""
        return self.grid.create_message(*arguments, **named)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """See ``Grid``; sites with ``secagg_mod`` refuse to train on these."""
        return self.grid.push_messages(messages)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """See ``Grid``."""
        return self.grid.pull_messages(message_ids)


def _terms(privacy: PrivacySection | None, rounds: int | None) -> Terms | None:
    if privacy is None:
        return None
    if rounds is None:
        raise ConfigError("privacy needs the number of rounds to calibrate the noise", hint="rounds=60, as num_rounds")
    check_range("rounds", rounds, at_least=1)
    if privacy.mode == "central" or privacy.rounds_each:
        raise ConfigError('privacy.rounds_each and the mode "central" are for run files', hint="leave them out")
    return dataclasses.replace(privacy.terms(rounds), limits={})


def _spent(reply: Message) -> str:
    """Return a site's error message if its privacy budget is spent, else an empty string."""
    secagg_record = None if reply.has_error() else reply.content.config_records.get(RECORD)
    return (
        str(secagg_record.get("failure"))[:256]
        if secagg_record and secagg_record.get("code") == private_sum.BUDGET_SPENT
        else ""
    )


def _answer(reply: Message, site: str) -> tuple[bytes, Pieces | None] | None:
    """Return a reply's protocol message and masked vector. If the site failed, log why and return ``None``."""
    reason = "its reply is not from secagg_mod"
    if reply.has_error():
        reason = " ".join(str(reply.error.reason).split())[:256]
    elif (record := reply.content.config_records.get(RECORD)) is not None:
        payload, vector = record.get("payload"), reply.content.array_records.get(VECTOR)
        if isinstance(payload, bytes):
            return payload, records.without_header([vector["vector"].data]) if vector else None
        reason = str(record.get("failure", reason))[:256]
    log.warning("%s dropped out: %s", site, reason)
    return None


def _apply_update(model: ArrayRecord, mean_P: F32) -> ArrayRecord:
    """Add the mean update to a model, preserving its dtypes."""
    result, start = ArrayRecord(), 0
    for name, array in model.items():
        before: npt.NDArray[Any] = array.numpy()
        after = before.astype(np.float64) + mean_P[start : start + before.size].reshape(before.shape)
        if np.issubdtype(before.dtype, np.integer):
            after = np.rint(after)
        result[name] = records.encode_array(after.astype(before.dtype))
        start += before.size
    return result


def _metrics(result: RoundSum) -> MetricRecord:
    return MetricRecord({**result.side.metrics, records.NUM_EXAMPLES: result.side.num_examples})
