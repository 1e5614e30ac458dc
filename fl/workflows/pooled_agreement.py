"""Finds a script's next call of ``pooled``, which must be the same at all sites. ``fl.worker.pooled_call`` answers.

A list of classes or columns may come from a site's records, and its length or its digest would let the centre test
guesses. So a data check says only that the script waits in a call. The sites compare their calls in a masked sum
(``fl.secagg.comparison``), and one of them describes the call once it has verified that all make it. In an unmasked run
the sites send the digests themselves, as an unmasked result.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fl.aggregation.aggregator import Aggregator
from fl.aggregation.transport import list_reasons
from fl.causes import Cause
from fl.errors import RunError, TooFewSitesError
from fl.protocol.operations import CompareCalls, SendCall
from fl.queries.pooled_estimates import are_labels
from fl.system.text import join_names
from fl.tasks.script.pooled_calls import ASPECTS, REPORT_KEY, Call, call_of
from fl.tasks.script.supplied.fedfleet_script import POOLED_NAME
from fl.workflows.analytics import Participation

if TYPE_CHECKING:
    from fl.aggregation.initial_sums import Comparison, InitialSums

_ORDER = "the names or the order of its calls of pooled"
_HINT = "list the columns and classes in the script, and make the same calls at all sites"


class Agreement:
    """Compares the calls of one run."""

    def __init__(self, aggregator: Aggregator) -> None:
        self._aggregator = aggregator

    def next_call(self, answers: Participation) -> tuple[Call, Mapping[str, Any]] | None:
        """Return the call of the ready sites, and its labels; ``None`` if the scripts have reached their loops.

        A site that cannot be compared is no longer ready.

        Raises:
            RunError: If the calls differ.
            TooFewSitesError: If too few sites take part, or one is lost during the comparison.
        """
        waiting = sorted(site for site, report in answers.ready.items() if report.get(REPORT_KEY))
        if not waiting:
            return None
        if in_loop := sorted(answers.ready.keys() - set(waiting)):
            raise _difference(_ORDER, [waiting, in_loop])
        compare = self._masked if self._aggregator.masking else self._unmasked
        groups, sums = compare(waiting, answers.without)
        answers.ready = {site: answers.ready[site] for group in groups for site in group}
        self._aggregator.check_quorum(answers.ready, answers.without)
        sender = groups[0][0]
        for reply in self._aggregator.ask(SendCall(sums=sums), [sender], answers.without):
            if (aspect := reply.report.get("differs")) in ASPECTS:
                name = str(reply.report.get("name"))
                is_named = POOLED_NAME.fullmatch(name)
                raise _difference(f'the {aspect} of pooled("{name}")' if is_named else _ORDER, groups)
            call = call_of(reply.report.get("call"))
            if call and are_labels(reply.report.get("labels"), call):
                return call, reply.report["labels"]
        problem = f"{sender} did not describe the call of pooled{list_reasons(answers.without)}"
        raise TooFewSitesError(problem, cause=Cause.UNAVAILABLE)

    @functools.cached_property
    def _sums(self) -> InitialSums:
        from fl.aggregation.initial_sums import InitialSums  # imports cryptography

        return InitialSums(self._aggregator, self._aggregator.config, "pooled call")

    def _masked(self, sites: Sequence[str], excluded: dict[str, str]) -> tuple[list[list[str]], tuple[str, ...]]:
        """Return the compared sites as one group, because nobody learns which differ, and the first one's proofs."""
        from fl.aggregation.masking import NOT_IN_ROSTER

        assert self._aggregator.masking
        excluded |= dict.fromkeys(sorted(set(sites) - self._aggregator.masking.roster()), NOT_IN_ROSTER)

        def compare(cohort: Sequence[str]) -> Comparison:
            return self._sums.compare_digests(CompareCalls(sender=cohort[0]), len(ASPECTS), cohort, excluded)

        sender, compared = self._sums.repeat(compare, lambda: [it for it in sites if it not in excluded], excluded)
        return [[sender, *sorted(set(compared.sites) - {sender})]], compared.sums

    def _unmasked(self, sites: Sequence[str], excluded: dict[str, str]) -> tuple[list[list[str]], tuple[str, ...]]:
        """Return the sites grouped by their calls, the largest group first, and the digests that all of them have."""
        groups: dict[tuple[str, ...], list[str]] = {}
        for reply in sorted(self._aggregator.ask(CompareCalls(), sites, excluded), key=lambda reply: reply.site):
            digests = reply.report.get("digests")
            if isinstance(digests, list) and len(digests) == len(ASPECTS):
                groups.setdefault(tuple(map(str, digests)), []).append(reply.site)
            else:
                excluded[reply.site] = "did not compare its call of pooled"
        common = tuple(digests[0] if len(set(digests)) == 1 else "" for digests in zip(*groups, strict=True))
        return sorted(groups.values(), key=len, reverse=True), common


def _difference(what: str, groups: Sequence[Sequence[str]]) -> RunError:
    most, *others = sorted(groups, key=len, reverse=True)
    if not others:
        return RunError(f"the script differs between the sites in {what}", hint=_HINT)
    problem = f"the script at {join_names(others[0], 3)} differs from that at {join_names(most, 3)} in {what}"
    return RunError(problem, hint=_HINT)
