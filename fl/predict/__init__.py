"""Prediction with an exported model, without torch or Flower.

Start at ``predictor``, whose ``load`` returns a ``Predictor``. The names are imported on first use, because the centre
and a site's link import only ``fl.predict.manifest``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from fl.predict.options import ReadOptions
    from fl.predict.predictor import Predictor, load

__all__ = ["Predictor", "ReadOptions", "load"]


def __getattr__(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module 'fl.predict' has no attribute {name!r}")
    return getattr(__import__("fl.predict.predictor", fromlist=[name]), name)
