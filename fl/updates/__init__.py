"""Post-processing of model updates between local training and aggregation.

An update is a flat vector of local minus global parameters. Each transformation is a ``Step``: ``at_site`` transforms
one update before it is sent, and ``at_server`` transforms the sum of the updates. A tuple of steps is applied forwards
at the site and backwards at the server::

    train ─► clip ─► weigh ─► quantise ─► (mask) ─wire─► (sum, unmask) ─► quantise ─► weigh ─► clip ─► aggregate
                    at_site                                                        at_server

* With secure aggregation, both sides derive the steps from the proposal that every site has signed
  (``fl.secagg.quantise.steps_of``), so the server cannot give sites different ones.
* Without it, ``fl.worker.worker.Worker`` applies its ``steps``. A run file sets none: the server receives each update
  unchanged, and the strategy weights it.

Steps use no protocol, file or clock. Callers pass in the randomness, a cipher's keystream where it must be
unpredictable. ``docs/reference/notation.md`` defines the notation.
"""

from fl.updates.base import InvalidUpdateError, LocalUpdate, Step, at_server, at_site
from fl.updates.clip import ClipNorm
from fl.updates.quantise import Quantise
from fl.updates.weigh import Weigh

__all__ = ["ClipNorm", "InvalidUpdateError", "LocalUpdate", "Quantise", "Step", "Weigh", "at_server", "at_site"]
