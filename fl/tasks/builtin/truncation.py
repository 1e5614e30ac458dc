"""Counts and reports what ``task.max_tokens`` removes from a site's texts, and shortens prompts in their middle."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Sequence
from pathlib import Path

from fl.data import data_warnings
from fl.system.text import counted

Encoded = tuple[list[int], list[bool]]
"""All tokens of an example, and whether each is part of an answer."""

ROW_SHARE = 0.05
"""The share of prompts that may lose their start."""

TOKEN_SHARE = 0.1
"""The share of lost tokens from which a site warns of other texts, whose ends matter less."""

GAP = " ... "
"""Replaces the middle of a shortened text, so that the two ends do not form a new word or number."""


@dataclasses.dataclass
class Truncation:
    """What truncation has removed from a dataset."""

    rows: int
    cut_rows: int = 0
    lost_tokens: int = 0
    longest: int = 0
    cut_answers: int = 0
    """The rows that have lost any token of an answer."""
    lost_answers: int = 0
    """The rows that have lost a whole answer."""
    lost_starts: int = 0
    """The rows that have lost the start of their prompt, because cutting its middle was not enough."""

    def add_text(self, length: int, max_tokens: int) -> None:
        """Count a row by its number of tokens before truncation."""
        if length > max_tokens:
            self.cut_rows += 1
            self.lost_tokens += length - max_tokens
            self.longest = max(self.longest, length)

    def add_answers(self, is_target: Sequence[bool], included_targets: int) -> None:
        """Count a row's answers, of which the first ``included_targets`` tokens remain."""
        lengths = [len(list(tokens)) for is_answer, tokens in itertools.groupby(is_target) if is_answer]
        if included_targets < sum(lengths):
            self.cut_answers += 1
            self.lost_answers += included_targets <= sum(lengths[:-1])

    def warn_of_texts(self, path: Path, included_tokens: int) -> None:
        """Warn if texts without a prompt have lost much."""
        if self.lost_tokens > TOKEN_SHARE * (included_tokens + self.lost_tokens) or self.cut_rows > self.rows / 2:
            self._warn(path, 'raise it, or accept this with task.truncate = "ends"')

    def check_prompts(self, path: Path, rule: str | None) -> None:
        """Report every loss of an answer's tokens, and refuse a lost answer unless the rule ``ends`` accepts it.

        Raises:
            FaultError: Also if many prompts lose their start.
        """
        loses_context = self.lost_starts > ROW_SHARE * self.rows
        if rule != "ends" and (self.lost_answers or loses_context):
            data_warnings.refuse(
                self._finding(path),
                public="task.max_tokens removes a whole answer, or the start of many prompts",
                hint='raise it, or accept this with task.truncate = "ends"',
                key="task.max_tokens",
            )
        elif rule is None and self.cut_rows > ROW_SHARE * self.rows:
            self._warn(path, 'raise it, or set task.truncate = "middle" to keep instructions and role markers')
        elif self.cut_answers or self.lost_starts:
            self._warn(path, "raise it")

    def _warn(self, path: Path, fix: str) -> None:
        coarse = self._describe(lambda count: "most rows" if count > self.rows / 2 else "some rows")
        data_warnings.warn(f"{self._finding(path)}; {fix}", public=f"{coarse}; {fix}")

    def _finding(self, path: Path) -> str:
        exact = self._describe(lambda count: f"{count:,} of {self.rows:,} rows ({count / self.rows:.0%})")
        return f"{path}: the longest row has {counted(self.longest, 'token')}, and {exact}"

    def _describe(self, share: Callable[[int], str]) -> str:
        findings = [f"task.max_tokens truncates {share(self.cut_rows)}"]
        if self.lost_starts:
            findings.append(f"{share(self.lost_starts)} lose the start of the prompt, with any instruction there")
        if partly := self.cut_answers - self.lost_answers:
            findings.append(f"{share(partly)} lose the end of an answer")
        if self.lost_answers:
            findings.append(f"{share(self.lost_answers)} lose a whole answer")
        return ", and ".join(findings)


def shorten(
    parts: Sequence[str], lengths: Sequence[int], encode: Callable[[Sequence[str]], Encoded], max_tokens: int
) -> Encoded:
    """Encode an example without the middle of its longest parts. The result may still exceed ``max_tokens``.

    The context keeps about half of ``max_tokens`` however long the answers are, and each part a quarter. The texts are
    cut before the template is applied, so that its markup stays intact.

    Args:
        parts: The prompt's columns, or the messages that are not answers.
        lengths: The number of tokens in each.
        encode: Encodes the example with other parts.
        max_tokens: The length to fit.
    """
    tokens, is_target = encode(parts)
    allowed = max(max_tokens, sum(is_target) + max_tokens // 2)
    limit = max(lengths, default=0)
    min_limit = max_tokens // 4
    while (excess := len(tokens) - allowed) > 0 and limit > min_limit:  # repeated, because tokens differ in width
        while excess > 0 and limit > min_limit:
            excess -= sum(length >= limit for length in lengths)
            limit -= 1
        shortened = [_keep_ends(part, length, limit) for part, length in zip(parts, lengths, strict=True)]
        tokens, is_target = encode(shortened)
    return tokens, is_target


def _keep_ends(text: str, length: int, limit: int) -> str:
    if length <= limit:
        return text
    end_chars = max(1, len(text) * limit // length // 2)
    return text[:end_chars] + GAP + text[-end_chars:]
