"""The names and shapes of a model, which a site may send although the model's values depend on its data."""

from __future__ import annotations

import dataclasses
import hashlib
import json

from fl.arrays import Layout
from fl.tasks.weights.frozen import base_of

_HIDDEN_DIGEST = "0" * 64

SHAPES_HINT = "they must not depend on a site's data; pass a size, such as the classes, as an option or argument"


@dataclasses.dataclass(frozen=True, slots=True)
class Outline:
    """A model's layout without the digest of its frozen base, against which guesses could be tested."""

    layout: Layout

    @classmethod
    def of(cls, layout: Layout) -> Outline:
        """Return the outline of a model."""
        return cls(Layout(tuple((without_digest(name), shape) for name, shape in layout.entries)))

    @classmethod
    def decode(cls, entries: object) -> Outline:
        """Parse the result of ``encode``, which may come from a site.

        Raises:
            ValueError, TypeError: If it is invalid.
        """
        if not isinstance(entries, list):
            raise TypeError("it is not a list")
        layout = Layout(tuple((str(name), tuple(map(int, shape))) for name, shape in entries))
        if len(dict(layout.entries)) != len(entries) or any(size < 0 for _, shape in layout.entries for size in shape):
            raise ValueError("it has a duplicate name or a negative size")
        return cls.of(layout)

    def encode(self) -> list[list[object]]:
        """Return the names and shapes as plain data."""
        return [[name, list(shape)] for name, shape in self.layout.entries]

    @property
    def names(self) -> list[str]:
        """The names, sorted."""
        return sorted(name for name, _ in self.layout.entries)

    @property
    def digest(self) -> str:
        """Identifies the names and shapes, in any order."""
        return hashlib.sha256(json.dumps(sorted(self.layout.entries)).encode()).hexdigest()


def without_digest(name: str) -> str:
    """Return the name of an array in an outline."""
    base = base_of([name])
    return dataclasses.replace(base, digest=_HIDDEN_DIGEST).entry if base else name
