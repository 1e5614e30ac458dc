"""The loop that repeats a request to the sites, and the policy with which its callers choose each cohort.

As in a round, an attempt does not count if it has failed because of an outage, a training window or a full disk.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import TypeVar

from fl.aggregation.exchange import Exchange, Window
from fl.errors import TooFewSitesError

T = TypeVar("T")


@dataclasses.dataclass(frozen=True, slots=True)
class CohortPolicy:
    """Which sites an attempt asks, and what follows if too few of them answer.

    Attributes:
        choose: Returns the sites of the next attempt, and may wait for them.
        is_excused: Whether a failed attempt at these sites does not count, as when a training window was closed. It
            may wait for the sites, within the timeout that all attempts share.
        on_failure: Receives the sites, the error and the number of failures that count. Raises to give up.
    """

    choose: Callable[[], Sequence[str]]
    is_excused: Callable[[Sequence[str], Window], bool]
    on_failure: Callable[[Sequence[str], TooFewSitesError, int], None]

    def retry(self, exchange: Exchange, attempt: Callable[[Sequence[str]], T]) -> T:
        """Call ``attempt`` until it does not raise ``TooFewSitesError``, or the policy gives up."""
        failures, max_wait = 0, exchange.training_window_timeout()
        space_wait = exchange.window(exchange.config.wait_s)
        while True:
            sites = self.choose()
            try:
                return attempt(sites)
            except TooFewSitesError as err:
                has_waited = self.is_excused(sites, max_wait) or exchange.await_space(sites, space_wait)
                if not has_waited:
                    failures += 1
                self.on_failure(sites, err, exchange.config.attempts if exchange.is_retry_futile() else failures)


def give_up_at_once(_sites: Sequence[str], err: TooFewSitesError, num_counted: int) -> None:
    """An ``on_failure`` for a step that has only one attempt that counts."""
    if num_counted:
        raise err
