"""The ``[retention]`` table of ``server.toml``. ``server.retention.policy`` applies it."""

from __future__ import annotations

import dataclasses
from typing import Annotated

from fl.config.bounds import Range, check_bounds
from fl.errors import ConfigError

MAX_DAYS = 36_500


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RetentionConfig:
    """The ``[retention]`` table: which finished runs and unused models are deleted automatically. By default, none."""

    max_age_days: Annotated[float | None, Range(above=0, at_most=MAX_DAYS)] = None
    """Delete a run this many days after it finished, unless ``keep_last`` keeps it."""

    keep_last: Annotated[int | None, Range(at_least=1, at_most=1_000_000)] = None
    """Keep this many of each project's most recently finished runs, whatever their age. Training runs, analyses,
    evaluations and queries are counted separately. Without ``max_age_days``, all other finished runs are deleted."""

    keep_tag: str = "keep"
    """Neither a run with this tag nor its models can be deleted."""

    model_max_age_days: Annotated[float | None, Range(above=0, at_most=MAX_DAYS)] = None
    """Delete a model this many days after it was registered, if its run is deleted and neither it nor a descendant
    ever had an alias or a release."""

    def __post_init__(self) -> None:
        check_bounds(self, "retention.")
        if self.keep_tag.split() != [self.keep_tag] or "," in self.keep_tag:
            raise ConfigError(
                f"retention.keep_tag is {self.keep_tag[:80]!r}, must be one tag", hint='keep_tag = "keep"'
            )

    @property
    def deletes_runs(self) -> bool:
        """Whether the policy applies to runs."""
        return self.max_age_days is not None or self.keep_last is not None
