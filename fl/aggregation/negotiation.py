"""Asks the sites of a run file which ranges they accept, and which of the model's tensors are buffers.

A site is asked once per server process, and only if the model may have buffers or a range has to grow.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from fl.aggregation import tensor_ranges
from fl.aggregation.exchange import Exchange
from fl.aggregation.waiting import site_times
from fl.aggregation.waiting.reply_window import ReplyWindow
from fl.arrays import Layout
from fl.journal.events import RoundOpened
from fl.protocol.operations import BUFFERS, Initialise, Operation, Ping
from fl.protocol.port import Reply
from fl.runfile import SecAggSection
from fl.secagg.clipping_flags import MAX_CLIP

MAX_SITES_FOR_BUFFERS = 3
"""How many sites an attempt asks in turn for the names of the buffers."""


class Negotiation:
    """The announcements of a run's sites."""

    def __init__(self, exchange: Exchange, section: SecAggSection) -> None:
        self._exchange, self._section = exchange, section
        self._limits: dict[str, float | None] = {}
        """``None`` for an unreachable site. It is unlikely to take part, so it does not restrict the others."""
        self._buffers: list[str] | None = None

    def ranges(
        self, opened: RoundOpened, layout: Layout, wanted: Mapping[str, float], *, level: int, fixed: Collection[str]
    ) -> tensor_ranges.Ranges:
        """Return the ranges of an attempt; see ``tensor_ranges.choose`` for the arguments."""
        candidates = tensor_ranges.possible_buffers(layout)
        if not (tensor_ranges.needs_limits(self._section.clip, wanted, level) or (candidates and self._buffers != [])):
            return tensor_ranges.choose(self._section, layout, (), wanted, {}, fixed=fixed)
        buffers, limits = self._announcements(opened, layout)
        return tensor_ranges.choose(self._section, layout, buffers, wanted, limits, level=level, fixed=fixed)

    def widest(self, opened: RoundOpened, layout: Layout) -> tensor_ranges.Ranges:
        """Return the ranges of a rotated attempt."""
        return tensor_ranges.widest(self._section, layout, *self._announcements(opened, layout))

    def _announcements(self, opened: RoundOpened, layout: Layout) -> tuple[tuple[str, ...], dict[str, float]]:
        """Return the buffers that get the wide encoding, and the limits of the cohort's sites."""
        candidates = tensor_ranges.possible_buffers(layout)
        self._ask_for_limits(opened)
        limits = {site: limit for site in opened.cohort if (limit := self._limits[site]) is not None}
        statistics = list(filter(tensor_ranges.is_statistic, candidates))
        if self._buffers is None and statistics != candidates:
            self._ask_for_buffers(opened, [site for site in limits if limits[site]], statistics)
        return tensor_ranges.select_wide(layout, statistics, self._buffers or ()), limits

    def forget(self, site: str) -> None:
        """Ask a site again before its next attempt, because its policy may have changed."""
        self._limits.pop(site, None)

    def _ask_for_limits(self, opened: RoundOpened) -> None:
        is_any_known = any(self._limits.get(site) is not None for site in opened.cohort)
        unknown = [site for site in opened.cohort if site not in self._limits or not is_any_known]
        self._limits |= dict.fromkeys(unknown)
        timeout_s = min(opened.deadline_s, self._section.stage_deadline_s)
        for reply in self._ask(opened, Ping(with_max_clip=True), unknown, timeout_s):
            if not reply.failure:
                self._limits[reply.site] = tensor_ranges.announced(reply.report.get(MAX_CLIP))

    def _ask_for_buffers(self, opened: RoundOpened, sites: Sequence[str], statistics: list[str]) -> None:
        for site in sites[:MAX_SITES_FOR_BUFFERS]:
            for reply in self._ask(opened, Initialise(list_buffers=True), [site], opened.deadline_s):
                if isinstance(names := reply.report.get(BUFFERS), list):
                    self._buffers = [*statistics, *map(str, names)]
            if self._buffers is not None:
                return

    def _ask(
        self, opened: RoundOpened, operation: Operation, sites: Sequence[str], timeout_s: float
    ) -> Iterator[Reply]:
        if sites:
            request = operation.request(round=0, attempt=opened.attempt, seed=opened.seed)
            self._exchange.sites.ask(sites, request, None)
            window = ReplyWindow(self._exchange, timeout_s, history_of=site_times.of_training)
            yield from (reply for reply, _ in window.replies(request, sites))
