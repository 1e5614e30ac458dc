"""The fact of which images are pinned against the kubelet's garbage collection."""

from __future__ import annotations

from edge.fleet.facts.release import Images

LABEL = "io.cri-containerd.pinned"
PINNED = f"{LABEL}=pinned"


class PinnedImages(Images):
    """The pinned images: digest by reference."""

    def process(self, output: list[str]) -> dict[str, str]:
        """Parse the rows that have the label."""
        return super().process([line for line in output if PINNED in line])
