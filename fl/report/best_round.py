"""A run's best round, as its summary stores it."""

from __future__ import annotations

import dataclasses

from fl.report import formatting

KEEP_BEST = "set journal.keep_best = true to keep it"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class BestRound:
    """The round with the best evaluation so far."""

    round: int
    metric: str
    value: float
    where: str
    """Where it was evaluated: ``sites`` or ``centre``."""
    kept: bool
    """Whether its model is still on disk. The name is a key of the stored summary and of the REST API."""
    model: str
    """The model's file, relative to the journal; empty for a Flower app's round other than the last."""
    caveat: str | None = None
    """Set if the rounds that were compared were evaluated at different sites."""

    @property
    def how_to_keep(self) -> str:
        """The advice for a model that was not retained."""
        return KEEP_BEST if self.model else "only a Flower app's final model is stored"

    @property
    def selection_note(self) -> str:
        """Says that the value comes from the data that selected the round."""
        data = "the sites' evaluation sets" if self.where == "sites" else "the centre's data"
        best = f"Round {self.round} has the best {self.metric} on {data}."
        return f"{best} That data selected it, so its value is optimistic."

    def __str__(self) -> str:
        caveat = f" ({self.caveat})" if self.caveat else ""
        return f"{self.metric} {formatting.metric(self.metric, self.value)} at the {self.where}{caveat}"
