"""A task's view of the owner's policy, read once for each request."""

from __future__ import annotations

import dataclasses
from pathlib import Path

from fl.errors import RefusedError
from fl.policy import _history
from fl.policy._tolerance import in_task
from fl.policy.analyses import KINDS, AnalysisPolicy
from fl.policy.loader import FILE, Policy
from fl.secagg.errors import PolicyError
from fl.tasks.base import Site


class OwnerPolicy(Policy):
    """The policy with its aliases resolved, because a task passes single tables on to the protocol and the ledger."""

    __slots__ = ()

    @classmethod
    def read(cls, directory: Path | None) -> OwnerPolicy:
        """Load the policy file in a directory, if there is one.

        Raises:
            ConfigError: If the file is truncated, has an unknown table or version, or a fault in a table that a task
                enforces.
        """
        if not directory:
            return cls()
        policy = cls.from_file(path := directory / FILE, tolerates=in_task)
        if policy.controls_selections and not _history.is_required(path):  # a plain SuperNode has no runner for this
            _history.remember(path, policy.version)
        return policy.with_aliases()

    def restrict(self, site: Site, protects: str | None, *, is_masked: bool) -> Site:
        """Return the site with this policy's restrictions on its data.

        Args:
            site: The site, with what its owner has declared about the dataset.
            protects: The privacy unit of the request's terms, if it has any.
            is_masked: Whether the result is masked.
        """
        if not self.is_strict:
            return site
        site = dataclasses.replace(site, access=dataclasses.replace(site.access, is_confined=True))
        protects = protects or ("record" if self.needs_noise else None)
        return self.data.restrict(site, protects=protects, id_column=self.privacy.group, is_masked=is_masked)

    def check_non_private(self) -> None:
        """Refuse work without noise, if the owner forbids it.

        Raises:
            PolicyError: Naming the key.
        """
        try:
            self.privacy.check_non_private(self.version)
        except RefusedError as err:
            raise PolicyError(err.message, hint=err.hint, code=err.code, key=err.key) from err


SIMULATED = OwnerPolicy(analyses=AnalysisPolicy(allow=KINDS, site_estimates=True))
"""The policy of a simulated site, which has no owner to opt in."""
