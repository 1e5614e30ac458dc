"""The part of ``fedfleet_script`` that only a site needs. It runs in the script's process, with Python 3.8 or newer.

``session`` carries out the site's orders, for ``plain_loop`` and for ``fitting``, which has an adapter for each
library. ``objects`` finds what training has changed, ``memory`` stores it, and ``position`` continues the data.
``variables``, ``records``, ``followers`` and ``trial`` serve a plain loop, and ``proximal`` is FedProx.
``forking`` shares the imports. ``docs/design/scripts.md`` has the reasons.
"""

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING or __name__ != "fedfleet_site":  # a script's process has these modules under their bare names
    from fl.system.standalone import fedfleet_generators as generators
    from fl.system.standalone import fedfleet_refusals as refusals
    from fl.system.standalone import fedfleet_sessions as sessions
    from fl.tasks.script.supplied import fedfleet_script as api
else:
    import fedfleet_generators as generators
    import fedfleet_refusals as refusals
    import fedfleet_script as api
    import fedfleet_sessions as sessions

__all__ = ["PROJECT", "api", "generators", "refusals", "sessions"]

PROJECT = os.path.join(os.getcwd(), "")
"""The script's project. The launcher imports this package before the script can change its directory."""
