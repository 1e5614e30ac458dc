"""The ``[engine]`` table: how simulated sites are trained on this computer."""

from __future__ import annotations

import dataclasses
from typing import Annotated, ClassVar, Literal

from fl.config.bounds import PositiveInt, Range, check_bounds

Mode = Literal["auto", "sequential", "pool", "vectorised"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EngineConfig:
    """The ``[engine]`` table: how sites are trained on this computer."""

    TABLE: ClassVar[str] = "engine"

    mode: Mode = "auto"
    """``sequential``: one site at a time; ``pool``: the same in several processes; ``vectorised``: several sites in
    one batched computation; ``auto``: the mode that is fastest in a short trial."""

    workers: Annotated[int | None, Range(at_least=1, at_most=1024)] = None
    """Number of processes, or of threads for native kernels. If unset: one process, or one per core or GPU, whichever
    is faster. It does not affect the result."""

    width: PositiveInt | None = None
    """Number of sites that ``vectorised`` trains in one batched computation. If unset, the trial chooses it."""

    compile: bool | None = None
    """Whether ``vectorised`` compiles its computation. If unset, it does when the run is long enough to benefit."""

    isolate_sites: bool | None = None
    """As in a deployment, each site of a custom task has its own variables, sees no command-line arguments, and works
    in its own copy of a ``[code]`` project. The default for a custom task. If false, all sites share your variables and
    directory."""

    def __post_init__(self) -> None:
        check_bounds(self, "engine.")
