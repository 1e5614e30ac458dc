"""Refuses a masked run that the signed roster cannot serve, because only a person can sign the next one."""

from __future__ import annotations

from collections.abc import Collection

from fl.errors import ConfigError
from fl.secagg.errors import RosterExpiredError
from fl.secagg.parameters import MIN_SITES
from server.registry.roster import SIGN_COMMAND, Rosters, describe_unsigned


def check_roster(rosters: Rosters, sites: Collection[str], *, needed: int, now_s: float) -> None:
    """Check the roster for a masked run. One that has enough sites without the unsigned ones is accepted.

    Args:
        rosters: The centre's rosters.
        sites: The enrolled sites that the run is meant for.
        needed: The number of sites that the run file asks for.
        now_s: The current Unix time.

    Raises:
        ConfigError: If the roster has expired, or too few of the sites are in it.
    """
    if rosters.signs_here:
        return
    unsigned = rosters.unsigned().intersection(sites)
    if unsigned and len(sites) - len(unsigned) < max(needed, MIN_SITES):
        message = f"the run cannot be masked yet: {describe_unsigned(unsigned)}"
        raise ConfigError(message, hint=SIGN_COMMAND, code="roster_unsigned")
    if roster := rosters.current():
        try:
            roster.check_time(now_s)
        except RosterExpiredError as error:
            message = f"the run cannot be masked: {error.message}"
            raise ConfigError(message, hint=SIGN_COMMAND, code="roster_unsigned") from error
