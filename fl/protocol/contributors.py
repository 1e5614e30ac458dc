"""The minimum of three contributors, for each part of a masked sum.

A *part* is the numbers behind one figure, such as a metric or a column. A site in the sum may have nothing for it, so
every sum also counts each part's contributors, and a site that has nothing *conceals* the part: it sends uniformly
random numbers, which make the part's sum random too. The centre therefore obtains a part to which all sites contribute,
and otherwise only the count.

If that count is at least three, a later sum *opens* the part, and the other sites send zeros. Each site receives the
encrypted token that it sent with the count, and conceals the part again if its contribution differs from the token's.
The centre does not unmask such a sum if too many of the counted sites have dropped out.

Sites cannot verify a count, so a malicious centre can open any part.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Generic, TypeVar

from fl.metrics.pooled import FEW_SITES as FEW_SITES
from fl.metrics.pooled import UNCOUNTED as UNCOUNTED
from fl.protocol.port import Reply
from fl.secagg.parameters import MIN_SITES

Key = TypeVar("Key")

CAUSES = (FEW_SITES, UNCOUNTED)
"""Why a part is absent. With the second, another sum can open it."""

TOKEN = "contribution"  # noqa: S105
"""The key of a site's token in its report."""
PARTS, TOKENS = "parts", "tokens"
"""The keys of an opening."""


@dataclasses.dataclass(frozen=True, slots=True)
class Part(Generic[Key]):
    """Numbers of a masked sum that are revealed together.

    Attributes:
        name: Unique within the sum.
        span: The positions or names of the numbers.
        groups: Those that are not all zero at a contributor. Each group, such as a class, has its own count, and needs
            three contributors or none, because the other groups would reveal it by subtraction.
        is_blank: Whether all numbers are zero at a site that contributes to no group.
    """

    name: str
    span: Sequence[Key]
    groups: Sequence[Sequence[Key]]
    is_blank: bool = True


def tally_size(parts: Iterable[Part[Key]]) -> int:
    """Return the length of the tally: for each part, the sites that conceal it, and each group's contributors."""
    return sum(1 + len(part.groups) for part in parts)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Count:
    """What a sum's tally allows a later sum to open."""

    sites: tuple[str, ...]
    margins: dict[str, int]
    """For each part that only some of these sites contribute to, how many of them may be missing."""
    tokens: dict[str, str]

    def allowed(self, sites: Iterable[str]) -> list[str]:
        """Return the parts that have three contributors among these sites, whichever the missing ones are."""
        num_missing = len(set(self.sites).difference(sites))
        return [name for name, margin in self.margins.items() if num_missing <= margin]

    def opening(self, sites: Collection[str]) -> dict[str, Any]:
        """Return the option of a request that opens the allowed parts; empty if there are none."""
        parts = self.allowed(sites)
        return {PARTS: parts, TOKENS: self.tokens} if parts else {}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Verdict(Generic[Key]):
    """The centre's reading of a tally.

    Attributes:
        concealed: The numbers whose sums are random, and must be replaced by zeros.
        absent: The cause of each part for which those zeros are not the true sums.
        count: ``None`` if no part needs to be opened.
    """

    concealed: list[Key]
    absent: dict[str, str]
    count: Count | None

    @property
    def needs_opening(self) -> bool:
        """Whether another sum could reveal an absent part."""
        return UNCOUNTED in self.absent.values()


def judge(
    parts: Iterable[Part[Key]], tally: Iterable[int], sites: Sequence[str], tokens: Mapping[str, str]
) -> Verdict[Key]:
    """Read the tally of a sum over ``sites``.

    Example:
        >>> parts = [Part("loss", [0], [[0]]), Part("auroc", [1], [[1]]), Part("f1", [2], [[2]])]
        >>> verdict = judge(parts, [0, 4, 3, 1, 1, 3], "abcd", {})
        >>> verdict.concealed, verdict.absent == {"auroc": FEW_SITES, "f1": UNCOUNTED}, verdict.count.margins
        ([1, 2], True, {'f1': 0})
    """
    numbers = iter(tally)
    concealed: list[Key] = []
    absent = {}
    margins = {}
    for part in parts:
        num_concealing = next(numbers)
        counts = [next(numbers) for _ in part.groups]
        if num_concealing:
            concealed += part.span
        if part.is_blank and not any(counts):
            continue
        fewest = min(filter(None, counts), default=len(sites))
        if fewest >= MIN_SITES and min(counts) < len(sites):
            margins[part.name] = fewest - MIN_SITES
        if num_concealing:
            absent[part.name] = UNCOUNTED if fewest >= MIN_SITES else FEW_SITES
    own_tokens = {site: tokens[site] for site in sites if site in tokens}
    count = Count(sites=tuple(sites), margins=margins, tokens=own_tokens) if margins else None
    return Verdict(concealed=concealed, absent=absent, count=count)


def note_token(reply: Reply, tokens: dict[str, str]) -> None:
    """Add a reply's token, if it has one."""
    if isinstance(token := reply.report.get(TOKEN), str):
        tokens[reply.site] = token


def for_site(opening: Mapping[str, Any], site: str) -> dict[str, Any]:
    """Return an opening without the tokens of the other sites."""
    tokens = opening[TOKENS]
    return {**opening, TOKENS: {site: tokens[site]} if site in tokens else {}}
