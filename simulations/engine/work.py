"""The ``Executor`` interface, through which the simulated transport trains sites: jobs in, replies out.

There are three implementations: one site at a time (``sequential``), the same in forked processes (``pool``), and many
sites in one batched computation (``vectorised``). ``choose`` picks one by timing a short trial.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from fl.arrays import F32, Arrays, Layout
from fl.protocol.port import Reply, Request
from fl.tasks.base import Site


@dataclasses.dataclass(frozen=True, slots=True)
class Model:
    """A global model as one vector.

    Attributes:
        layout: Names and shapes.
        vector_P: All parameters, float32, shape ``(P,)``, C-contiguous; not written to.
    """

    layout: Layout
    vector_P: F32

    def arrays(self) -> Arrays:
        """Named views."""
        return self.layout.split(self.vector_P)


@dataclasses.dataclass(frozen=True, slots=True)
class Job:
    """One request to one site.

    Attributes:
        site: The site and its data.
        request: The request: ``initialise``, ``train`` or ``evaluate``.
        payload: The server's message in a secure aggregation stage; otherwise empty.
    """

    site: Site
    request: Request
    payload: bytes = b""


BLOCK = 8
"""Number of groups over which jobs are balanced at a time."""


def groups(jobs: Sequence[Job], width: int) -> list[Sequence[Job]]:
    """Split jobs into groups of at most ``width``, as evenly as possible.

    The groups do not depend on the executor, provided that each call passes whole blocks of ``BLOCK * width`` jobs.
    """
    found: list[Sequence[Job]] = []
    for start in range(0, len(jobs), BLOCK * width):
        block = jobs[start : start + BLOCK * width]
        number = -(-len(block) // width)
        found += [block[len(block) * i // number : len(block) * (i + 1) // number] for i in range(number)]
    return found


GROUP_SITES = 0.5
"""The fixed overhead of a group, measured in sites."""


def even_width(sites: int, widest: int, processes: int) -> int:
    """Return the group size, at most ``widest``, that minimises the load on the busiest process.

    With 50 sites, two processes get five groups of 5 each. With groups of 6 and 7, one would get two more sites.
    """

    def busiest(number: int) -> float:
        return -(-number // processes) * (-(-sites // number) + GROUP_SITES)

    fewest = -(-sites // widest)
    return -(-sites // min(range(fewest, sites + 1), key=busiest))


class Executor(Protocol):
    """Runs the jobs of simulated sites.

    Attributes:
        name: The mode and its main settings, for the log.
        chunk: The preferred number of jobs per call.
    """

    @property
    def name(self) -> str: ...  # noqa: D102  # described above

    @property
    def chunk(self) -> int: ...  # noqa: D102

    def execute(self, jobs: Sequence[Job], model: Model | None) -> Iterable[Reply] | Iterator[Reply]:
        """Return the replies in job order.

        A site's error is not raised, but becomes a failure reply as in ``fl.worker.worker.Worker.answer``. A reply's
        arrays are valid until the next reply is taken. Apart from the executor's stated tolerance, the result does not
        depend on how jobs are grouped into calls or processes.
        """
        ...

    def close(self) -> None:
        """Stop workers and release resources."""
        ...
