"""``SecureGrid``: the Grid through which a Flower strategy uses ``SecAggWorkflow``."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid

from fl.aggregation.credentials import Credentials
from fl.errors import BudgetError, ConfigError
from fl.flower.secagg.wire import is_training
from fl.flower.secagg.workflow import SecAggWorkflow
from fl.privacy.section import PrivacySection
from fl.runfile import SecAggSection

log = logging.getLogger(__name__)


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
        buffers: Further arrays that need the wide encoding; see ``SecAggWorkflow``.
    """

    replies_with_mean = True
    """Lets ``fl.flower.apps.hooks`` refuse a strategy that needs more."""

    def __init__(
        self,
        grid: Grid,
        credentials: Credentials,
        section: SecAggSection | None = None,
        *,
        evaluate_in_clear: bool = False,
        receipts: Path | str | None = None,
        privacy: PrivacySection | None = None,
        rounds: int | None = None,
        learning_rate: float = 0.5,
        buffers: Sequence[str] = (),
    ) -> None:
        if privacy and evaluate_in_clear:
            raise ConfigError("evaluate_in_clear is set with privacy: those metrics are exact", hint="leave it out")
        self.grid, self.evaluate_in_clear = grid, evaluate_in_clear
        self.workflow = SecAggWorkflow(
            grid,
            credentials,
            section,
            receipts=receipts,
            privacy=privacy,
            rounds=rounds,
            learning_rate=learning_rate,
            buffers=buffers,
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
                    "replies to evaluate and query messages would show the centre each site's metrics",
                    hint="set fraction_evaluate=0.0 in the strategy, or SecureGrid(…, evaluate_in_clear=True)",
                )
            return self.grid.send_and_receive(messages, timeout=timeout)
        if False in training:
            raise ConfigError("secure aggregation cannot send train messages and other messages in one call")
        try:
            content = self.workflow.train(messages, timeout_s=float("inf") if timeout is None else timeout)
        except BudgetError as err:
            if not self.workflow.counters.sums:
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
