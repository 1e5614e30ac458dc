"""What all sites leave out of a study, because one site's policy refuses a level of a subgroup variable.

A site names the variable's columns in its data check, but not the level. The centre lists the columns of all sites in
every query, and each site computes the study without them, including its checksum. Leaving out less would protect
nothing: the refused level is the overall fit minus the other levels, and one site's level is the total of Table 1
minus the other sites' sums. ``fl.policy.analysis_checks`` refuses a query that leaves out too little.
"""

from __future__ import annotations

import dataclasses

KEY = "(omission)"
"""The entry in a joined query's arguments."""


@dataclasses.dataclass(frozen=True, slots=True)
class Omission:
    """The subgroups that every site leaves out."""

    columns: tuple[str, ...] = ()
    """No model is fitted in subgroups that one of these columns defines."""

    includes_table_one: bool = False
    """Whether Table 1 leaves them out too, which it must if the centre sees each site's own sums."""
