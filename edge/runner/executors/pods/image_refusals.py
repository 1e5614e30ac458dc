"""Remembers which task images have failed the handshake, so that each is refused once and starts no further pod."""

from __future__ import annotations

import threading
from collections.abc import Callable

from edge.home import Home
from edge.runner.executors.pods.config import PodConfig
from edge.status import refused_images


class ImageRefusals:
    """Shared by the runner's executor and those of the conformance test.

    A restarted runner tries each image again, because a tag may have moved. The owner sees a refusal until a pod of
    the image is accepted, or ``pods.toml`` no longer names the image.
    """

    def __init__(self, home: Home, config: PodConfig, say: Callable[[str], None]) -> None:
        self._home = home
        self._say = say
        self._lock = threading.Lock()
        self._reasons: dict[str, str] = {}
        in_use = {config.image, *config.app_images.values()}
        self._shown = {image: reason for image, reason in refused_images.stored(home).items() if image in in_use}
        refused_images.write(home, self._shown)

    def reason(self, image: str) -> str:
        """Return why this runner has refused an image, or an empty string."""
        return self._reasons.get(image, "")

    def record(self, image: str, reason: str) -> None:
        """Record the result of a pod's handshake; the reason is empty if the pod was accepted."""
        with self._lock:
            if reason and reason != self.reason(image):
                self._say(f"the image {image} is refused: {reason}")
            self._reasons[image] = reason
            self._shown.pop(image, None)
            if reason:
                self._shown[image] = reason
            refused_images.write(self._home, self._shown)
