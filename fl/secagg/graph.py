"""The sparse mask graph: above 256 sites, each site shares masks with only k neighbours on a ring.

No party can choose the order on the ring: it depends on a nonce from every site, and each site commits to its nonce
before any is revealed. A site's neighbours are the h sites before it and the h after it. ``fl.secagg.session`` calls
this module. The bound on h is this project's adaptation of Bell et al. (CCS 2020) to dropouts chosen by the server, and
has not been peer-reviewed; see docs/secagg/sparse-graph.md.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence

from fl.secagg.encoding import H
from fl.secagg.errors import NeighboursError


def order(sites: Sequence[str], seed: bytes) -> list[str]:
    """Return the sites' order on the ring, by a hash of seed and name; uniformly random if the seed is."""
    return sorted(sites, key=lambda site: H("graph-order", seed, site))


def graph_seed(sid: bytes, nonces: Mapping[str, bytes]) -> bytes:
    """Derive the seed of the order from the session id and every site's revealed nonce."""
    return H("graph", sid, *(part for site in sorted(nonces) for part in (site.encode(), nonces[site])))


def ring_neighbours(circle: Sequence[str], site: str, half: int) -> frozenset[str]:
    """Return the ``half`` sites on each side of a site."""
    here, n = circle.index(site), len(circle)
    return frozenset(circle[(here + step) % n] for step in range(-half, half + 1) if step) - {site}


@functools.lru_cache(maxsize=64)
def neighbour_count(n: int, corrupt: int, max_dropouts: int, bits: int) -> int:
    """Return the degree k = 2 h: the smallest even number that tolerates the worst choice of dropouts.

    With c* the smallest c for which ``n P[Hyp(n, corrupt, h) > c] <= 2**-bits``, no h consecutive sites hold more
    than c* corrupt ones except with that probability, so two neighbouring windows cannot become all corrupt or
    dropped while ``2 h - 2 c* > max_dropouts``.

    Raises:
        NeighboursError: If no sparse graph tolerates that many dropouts.
    """
    total = math.comb
    for half in range(1, (n - 1) // 2 + 1):
        all_subsets = total(n, half)
        # n * tail <= 2**-bits, in integers: tail counts windows with more than c corrupt sites.
        tail, worst = 0, min(half, corrupt)
        while worst >= 0:
            tail += total(corrupt, worst) * total(n - corrupt, half - worst)
            if n * tail * 2**bits > all_subsets:
                break
            worst -= 1
        # ``worst`` is now the largest count that is too likely to exclude: c*.
        if 2 * half - 2 * max(worst, 0) > max_dropouts:
            return 2 * half
    raise NeighboursError(
        f"no sparse mask graph of {n} sites tolerates {max_dropouts} dropouts",
        hint="lower secagg.max_dropout_fraction",
    )
