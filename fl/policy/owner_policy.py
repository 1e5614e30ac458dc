"""A task's view of the owner's policy, read once for each request."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Literal

from fl.config.toml import parse_toml
from fl.errors import RefusedError
from fl.policy import loss
from fl.policy.loader import FILE, Policy
from fl.policy.templates import PRESETS
from fl.secagg.errors import PolicyError
from fl.tasks.base import Site


class OwnerPolicy(Policy):
    """The policy with its aliases resolved, because a task passes single tables on to the protocol and the ledger."""

    __slots__ = ()

    @classmethod
    def read(cls, directory: Path | None) -> OwnerPolicy:
        """Load the policy file in a directory; without one, return the defaults. Raises as ``Policy.from_file``."""
        if not directory:
            return cls()
        loss.remember(directory / FILE)  # a plain SuperNode has no runner for this
        return cls.from_file(directory / FILE).with_aliases()

    def restrict(self, site: Site, protects: str | None, *, is_masked: bool) -> Site:
        """Return the site with this policy's restrictions on its data, which tasks and queries then apply.

        Args:
            site: The site, with what its owner has declared about the dataset.
            protects: The privacy unit of the request's terms, if it has any.
            is_masked: Whether the result leaves the site only as part of a secure sum.
        """
        data, declared = self.data, site.access
        is_private = bool(protects) or self.needs_noise
        invalid_rows: Literal["refuse", "blank", "skip"] = "refuse"
        if is_private and not self.shows_row_numbers:
            invalid_rows = "skip" if protects == "site" else "blank"
        access = dataclasses.replace(
            declared,
            columns=data.columns if declared.columns is None else declared.columns,
            id_column=declared.id_column or data.id_column or self.privacy.group,
            is_confined=declared.is_confined or data.paths == "declared",
            confines_bases=data.paths == "declared",
            owner_defines_people=data.groups == "declared",
            is_private=is_private,
            min_cell=data.min_cell,
            is_masked=is_masked,
            invalid_rows=invalid_rows,
            model_dirs=data.model_dirs,
        )
        return dataclasses.replace(site, access=access)

    def check_non_private(self) -> None:
        """Refuse work without noise, if the owner forbids it.

        Raises:
            PolicyError: Naming the key.
        """
        try:
            self.privacy.check_non_private()
        except RefusedError as err:
            raise PolicyError(err.message, hint=err.hint, code=err.code, key=err.key) from err


OPEN = OwnerPolicy.from_tables(parse_toml(PRESETS["open"], FILE))
"""The preset ``open``. It is also the policy of a simulated site, which has no owner to ask."""
