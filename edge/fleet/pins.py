"""Finds the image pins that a host no longer needs, and a containerd that ignores pins.

The fleet never unpins an image itself. A rollback, ``tasks.appImages`` or another site on the host may need an old one,
and an air-gapped host could not pull it again.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Iterator, Mapping

from edge.fleet.skew import numbers

VERSIONS_RETAINED = 3
UNPIN = 'images label "$name" io.cri-containerd.pinned='
"""containerd removes a label whose value is empty."""


def superseded(pinned: Mapping[str, str], ctr: str) -> Iterator[tuple[str, str]]:
    """Yield a warning and its command for each repository with too many pinned versions.

    Args:
        pinned: Digest by reference.
        ctr: containerd's command line.
    """
    repositories: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    for name, digest in sorted(pinned.items()):
        if not name.startswith("sha256:"):  # containerd's own name for an image
            repository = name.rpartition(":")[0].removesuffix("@sha256")
            repositories[repository][digest].append(name)
    for repository, versions in repositories.items():
        oldest_first = sorted(versions.values(), key=_version)
        old_names = [name for names in oldest_first[:-VERSIONS_RETAINED] for name in names]
        if old_names:
            warning = f"{len(versions)} versions of {repository} are pinned; unpin those that no site uses"
            yield warning, f"for name in {shlex.join(old_names)}; do {ctr} {UNPIN}; done"


def ignores_pins(containerd_version: str) -> bool:
    """Return whether a label that is added after the import has no effect (containerd/containerd#9328).

    Example:
        >>> [ignores_pins(version) for version in ("1.6.20", "1.6.25", "1.7.9", "1.7.10", "2.0.0", "")]
        [True, False, True, False, False, False]
    """
    version = numbers(containerd_version)
    return (0,) <= version < (1, 6, 25) or (1, 7) <= version < (1, 7, 10)


def _version(names: list[str]) -> tuple[int, ...]:
    """Return the numbers of an image's highest tag. An image whose tag was reused has none, and counts as oldest."""
    return max((numbers(name.rpartition(":")[2]) for name in names if "@" not in name), default=())
