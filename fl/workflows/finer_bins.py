"""Repeats an unmasked round's evaluation whose score bins were too coarse; see ``fl.metrics.score_bins``."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence

from fl import seeding
from fl.aggregation.exchange import Exchange
from fl.aggregation.waiting import site_times
from fl.aggregation.waiting.reply_window import ReplyWindow
from fl.arrays import ArrayFile
from fl.journal import checkpoint
from fl.journal.participation import NO_REPLY
from fl.metrics import ranking
from fl.metrics.combining import Combined
from fl.metrics.score_bins import Edges
from fl.protocol.operations import Evaluate
from fl.protocol.port import Reply
from fl.runfile import RunConfig
from fl.workflows.all_sites import AllSites

PURPOSE = "the last evaluation with finer score bins"


def resolve(exchange: Exchange, config: RunConfig, number: int, first: Combined, *, is_awaited: bool) -> Combined:
    """Return the evaluation of a round with an accurate AUROC, if all sites of the ``first`` pass answer again.

    The passes are not journaled, so a resumed run repeats them. With ``is_awaited``, they wait for their sites.
    """
    evaluation = exchange.journal.state.round(number).evaluation
    assert evaluation
    rows = {site: landed.num_examples for site, landed in sorted(evaluation.landed.items()) if landed.num_examples}
    seed = seeding.derive(config.run.seed, "evaluate", number)
    attempts = itertools.count(2)

    def ask(edges: Edges, replies: dict[str, Reply], sites: Sequence[str], reasons: dict[str, str]) -> None:
        request = Evaluate(score_edges=edges).request(round=number, attempt=next(attempts), seed=seed)
        with ArrayFile(checkpoint.model_path(exchange.journal.directory, number)) as model:
            exchange.sites.ask(sites, request, model)
        deadline_s = evaluation.opened.deadline_s
        window = ReplyWindow(exchange, deadline_s, history_of=site_times.of_evaluation, needed=len(sites))
        for reply, waited_s in window.replies(request, sites, needs_all=not is_awaited):
            if reply.failure is None:
                replies[reply.site] = reply
                continue
            reasons[reply.site] = reply.failure.reason
            if reply.failure.until_s is not None:
                exchange.record_failure(reply, reply.failure, waited_s)
        reasons |= dict.fromkeys(set(sites).difference(replies, reasons), NO_REPLY)

    def evaluate(edges: Edges) -> Sequence[Reply] | None:
        replies: dict[str, Reply] = {}
        if is_awaited:
            with exchange.keeping_replies():
                AllSites(exchange, config, PURPOSE, rows).each(functools.partial(ask, edges, replies))
        else:
            ask(edges, replies, list(rows), {})
        is_complete = {site: reply.num_examples for site, reply in replies.items()} == rows
        return [replies[site] for site in rows] if is_complete else None

    return ranking.resolve(config.evaluation.metrics or (), first, evaluate)
