"""What the engines of all kinds of run share: starting or resuming a journal, and recording how the run ends."""

from __future__ import annotations

import abc
import os
import socket
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from fl.aggregation.exchange import Exchange
from fl.aggregation.waiting.suspension import SuspendedError
from fl.arrays import Arrays
from fl.causes import Cause
from fl.errors import RunError
from fl.journal import checkpoint, events, spool
from fl.journal.event_log import Journal
from fl.journal.state import RunState
from fl.protocol.port import Sites
from fl.runfile import RunConfig
from fl.workflows import complete_model
from fl.workflows.all_sites import StepFailedError

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

CentreEvaluation = Callable[[Arrays], tuple[int, Mapping[str, float]]]
"""Evaluates a model on the centre's own data: number of examples and metrics.

An attribute ``tables`` may hold the ``Tables`` of the last call, and ``_warnings`` the public text of the warnings
that have been logged."""


class BaseEngine(abc.ABC):
    """Runs one kind of run.

    Args:
        journal: The journal of a new run, or of a run to resume.
        config: The run's configuration.
        sites: The transport to the sites.
        strategy: The strategy.
        evaluate_centre: The centralised evaluation; needed if ``evaluation.centre_every`` is set.
        credentials: The server's secure aggregation credentials; needed if the run file has ``[secagg]``.

    Raises:
        ConfigError: If the run file enables secure aggregation, but the strategy or the server does not support it.
    """

    def __init__(
        self,
        journal: Journal,
        config: RunConfig,
        sites: Sites,
        strategy: checkpoint.BlockAggregator,
        *,
        evaluate_centre: CentreEvaluation | None = None,
        credentials: Credentials | None = None,
    ) -> None:
        self.journal, self.config, self.strategy = journal, config, strategy
        self.evaluate_centre = evaluate_centre
        self.preflight: Callable[[], None] = lambda: None
        """Checks the sites before any other request. It may wait for them, and so suspend the run."""
        self.calls_pooled = False
        """Whether the task is a script that may call ``pooled``. Only then are the sites asked for its calls."""
        self.credentials: Credentials | None = None
        self.exchange = Exchange(journal, sites, config.round, minimum=strategy.minimum_updates())
        self.exchange.external = frozenset(config.evaluation.external_sites or ())
        self.exchange.strategy_name = config.strategy["name"]
        if config.has_masked_sums:
            from fl.aggregation.secure import require_masking  # imports cryptography

            self.credentials = require_masking(self.exchange, strategy, config, credentials)

    @property
    def state(self) -> RunState:
        """The state recorded in the journal so far."""
        return self.journal.state

    def run(self) -> RunState:
        """Do the work that is left, and return the final state, or that in which the run was suspended.

        Raises:
            RunError: If too few sites were online or replied for too long, or their replies cannot be aggregated.
                The failure is also journaled.
            StorageError: If the disk is full; nothing of the current step was committed.
            JournalError: If the newest checkpoint is damaged.
        """
        if self.state.status == "completed":
            return self.state
        self._recover()
        self.journal.append(events.RunStarted(pid=os.getpid(), host=socket.gethostname()))
        try:
            self._begin()
            self.preflight()
            self._execute()
        except SuspendedError:
            return self.state
        except StepFailedError as failed:
            self._fail(failed.error)
            raise failed.error from None
        except RunError as err:
            if not self.state.ended:
                self._fail(err)
            raise
        self._end("completed", self._finish())
        return self.state

    @abc.abstractmethod
    def _begin(self) -> None:
        """Do what must precede any wait for owners, such as setting the split, whose holdout an approval binds."""

    @abc.abstractmethod
    def _execute(self) -> None:
        """Do the work that the journal does not have yet."""

    @abc.abstractmethod
    def _finish(self) -> str:
        """Do what needs no sites at the end of a successful run, and return a summary for the journal."""

    def _recover(self) -> None:
        """Repair what a crashed process left."""
        spool.remove_orphans(self.journal)
        complete_model.install_pending(self.journal)
        checkpoint.verify(self.journal)

    def _fail(self, error: RunError) -> None:
        self._end("failed", error.message_with_hint, error.cause)

    def _end(self, status: str, reason: str, cause: Cause | None = None) -> None:
        spool.discard_sums(self.journal)
        self.journal.append(events.RunEnded(status=status, reason=reason, cause=cause))
