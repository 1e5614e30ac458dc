"""The ``Strategy`` interface: an aggregation rule that combines the updates, and a server step that applies the result.

Both work on *tiles*: slices that cover the same elements of every update, the model and the strategy's state. A tile's
result depends on nothing outside the tile, so it is independent of the tile size and of threading. A rule that needs
quantities of whole updates, such as distances, computes them with a ``Scan`` before the first tile is aggregated.
``fl.strategies.blockwise`` drives both.

Shape letters: N updates, P parameters, T elements of a tile, R rows of scratch memory, K numbers that a scan sums.
"""

from __future__ import annotations

import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import ClassVar, Literal, Protocol

import numpy as np

from fl.arrays import F32, F64
from fl.updates.variables import Variable, Weighting


def keep_pages() -> None:
    """Do nothing; the ``release`` of an update that is not memory-mapped."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """One survivor's update in a round."""

    site: str
    """The site's name. Updates are aggregated in the order of these names."""

    num_examples: int
    """The number of training examples, as reported by the site."""

    vector_P: F32
    """Local minus global parameters, float32, shape ``(P,)``, finite; usually memory-mapped, never written to."""

    release: Callable[[], None] = keep_pages
    """Releases the mapped pages after they have been read; see ``ArrayFile.release``."""

    metrics: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """The training metrics, such as ``loss``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Tiles:
    """The same tile of each of a round's N updates."""

    updates: Sequence[Update]
    """The updates, in site order."""

    where: slice
    """The elements that the tile covers."""

    releases_pages: bool = True
    """Whether mapped pages are released after each read. With few updates, they can stay until the block ends."""

    def read(self, chosen: Iterable[int] | None = None) -> Iterator[F32]:
        """Yield the tile ``(T,)`` of each update, or of those at the ``chosen`` indices; each is valid until the next.

        An update's pages are released before the next update is read, so that resident memory does not grow with the
        number of sites: newer kernels map up to 2 MiB around the first byte that is read.
        """
        for i in range(len(self.updates)) if chosen is None else chosen:
            yield self.updates[i].vector_P[self.where]
            if self.releases_pages:
                self.updates[i].release()

    def copy_to(self, rows_NT: F32) -> None:
        """Copy all tiles into the rows of an array, for rules that compare them."""
        for tile_T, row_T in zip(self.read(), rows_NT, strict=True):
            np.copyto(row_T, tile_T)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundResult:
    """The sites' replies to a strategy's variables in one round."""

    round: int
    """The round number, from 1."""

    means: Mapping[str, F32]
    """The weighted mean of the replies to each variable that is not read-only."""

    num_survivors: int
    """The number of sites that replied."""

    num_sites: int
    """The number of sites that were online when the round opened, or that have contributed so far if that is larger."""


class Rule(Protocol):
    """Combines the updates tile by tile. It is called from several threads at once, so it must be stateless."""

    @property
    def scratch_rows(self) -> int:
        """R, the number of rows of scratch memory that a call needs."""

    def __call__(self, tiles: Tiles, out_T: F32, scratch_RT: F32) -> None:
        """Aggregate one tile of all updates into ``out_T``.

        Scratch memory is contiguous and has at least ``scratch_rows`` rows.
        """


class Scan(Protocol):
    """One pass over all updates that sums the results of a function over their tiles."""

    def __call__(self, measure: Callable[[Tiles, F32], F64], *, scratch_rows: int) -> F64:
        """Return the sum over all tiles of ``measure(tiles, scratch_RT)``, float64, shape ``(K,)``.

        Guarantees:
            Tile boundaries and summation order do not depend on the number of threads.
        """


class Strategy(ABC):
    """Base class of aggregation strategies, which turn the updates of a round into the next global model.

    A strategy is a frozen dataclass whose fields are the options of ``[strategy]``, validated in ``__post_init__``.
    Implement ``rule`` to combine the updates, and override ``step`` for a server optimiser. State between rounds is
    stored in the checkpointed vectors that ``state_names`` lists, which start from ``initial_state``. To exchange
    more than the model with the sites, declare ``site_variables``.
    """

    __slots__ = ()

    name: ClassVar[str]
    """The strategy's name in a run file; by default the class name."""

    needs: ClassVar[Literal["mean", "updates"]] = "updates"
    """``"updates"`` if the strategy needs each site's update; ``"mean"`` if their weighted mean is enough, which makes
    it compatible with secure aggregation."""

    state_names: ClassVar[tuple[str, ...]] = ()
    """Names of the state vectors that persist between rounds, each as long as the model."""

    site_weighting: ClassVar[Weighting] = "examples"
    """``"uniform"`` gives all updates the same weight: ``rule`` then sees one example per site."""

    site_method: ClassVar[str] = ""
    """The built-in hook that uses the variables at the sites, such as ``"scaffold"``; by default those of the task's
    ``strategy_hooks``."""

    STEP_SCRATCH_ROWS: ClassVar[int] = 0
    """The number of rows of scratch memory that ``step`` needs."""

    def __init_subclass__(cls) -> None:
        if "name" not in vars(cls):
            cls.name = cls.__name__

    def site_options(self) -> Mapping[str, float]:
        """Return keys of ``[training]`` to override at the sites, such as ``proximal_mu``; by default none."""
        return {}

    def site_variables(self) -> Sequence[Variable]:
        """Return the vectors and scalars to exchange with the sites in each round; by default none."""
        return ()

    def update_variables(self, values: Mapping[str, F32], result: RoundResult) -> Mapping[str, F32 | float]:
        """Return the variables' values for the next round; by default the means of the sites' replies.

        Args:
            values: The values that the sites received. A variable with the model's shape is flat, shape ``(P,)``.
            result: The means of the replies, in the same shapes.

        Returns:
            The new values by name. The other variables keep theirs.
        """
        return result.means

    def minimum_updates(self) -> int:
        """Return the minimum number of updates for which the rule's guarantees hold."""
        return 1

    def initial_state(self, name: str) -> float:
        """Return the initial value of every element of the named state vector."""
        return 0.0

    @abstractmethod
    def rule(self, updates: Sequence[Update], scan: Scan) -> Rule:
        """Return the aggregation rule for one round.

        Args:
            updates: At least ``minimum_updates()`` updates, in site order.
            scan: Computes sums over whole updates, such as distances. Each call reads all updates once.

        Raises:
            RunError: If these updates cannot be aggregated.
        """

    def step(self, update_T: F32, model_T: F32, state: Mapping[str, F32], scratch_RT: F32, round: int) -> None:
        """Apply the server step to one tile, in place. The default adds the aggregated update to the model.

        Args:
            update_T: The aggregated update. Overwrite it with the next model.
            model_T: The current global model, read-only.
            state: The tile of each state vector, by name. Overwrite them with the next round's state.
            scratch_RT: Scratch memory with at least ``STEP_SCRATCH_ROWS`` rows.
            round: The round number, from 1.
        """
        np.add(model_T, update_T, out=update_T)
