"""When a rollout works with the centre that ``fl server login`` has remembered."""

from __future__ import annotations

from edge.fleet.config import CentreSection
from fl.config import remembered_login


def is_used(config: CentreSection) -> bool:
    """Return whether the fleet file leaves the choice of the centre to ``fl``, which then takes the remembered one."""
    return config.command == ("fl",) and config.home is None and remembered_login.is_selected(None, None)
