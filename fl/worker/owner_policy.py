"""The tables of the owner's ``policy.toml`` that a task's process enforces, read once for each request."""

from __future__ import annotations

import dataclasses
from pathlib import Path

from fl.config import load
from fl.config.site_policy import read_policy, version_of
from fl.errors import ConfigError, RefusedError
from fl.privacy.policy import PrivacyPolicy
from fl.queries.analysis_policy import KINDS, AnalysisLimits, AnalysisPolicy
from fl.queries.policy import DataPolicy
from fl.secagg.errors import PolicyError
from fl.secagg.policy import POLICY, SitePolicy
from fl.tasks.base import Site

VERSION_2_RESTRICTIONS = ("min_cell", "columns", "id_column")
"""Keys of ``[data]`` that restrict nothing in version 1. A plain SuperNode has no runner that would reject them."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class OwnerPolicy:
    """A site's ``[secagg]``, ``[privacy]``, ``[data]`` and ``[analyses]``. The defaults allow all but ``gbdt``."""

    version: int = 1
    secagg: SitePolicy = dataclasses.field(default_factory=SitePolicy)
    privacy: PrivacyPolicy = dataclasses.field(default_factory=PrivacyPolicy)
    data: DataPolicy = dataclasses.field(default_factory=DataPolicy)
    analyses: AnalysisPolicy = dataclasses.field(default_factory=AnalysisPolicy)

    @classmethod
    def read(cls, directory: Path | None) -> OwnerPolicy:
        """Load the policy file in a directory, if there is one.

        Raises:
            ConfigError: If the file is blank, or has an unknown table, key or version, or a value out of its range.
        """
        if directory is None or not (directory / POLICY).exists():
            return cls()
        tables = read_policy(directory / POLICY)
        version, privacy = version_of(tables), PrivacyPolicy.from_tables(tables)
        secagg = dataclasses.replace(SitePolicy.from_tables(tables), privacy_required=privacy.needs_noise(version))
        data = load(DataPolicy, tables.get("data", {}), table="data")
        if version < 2 and (key := next((key for key in VERSION_2_RESTRICTIONS if key in tables.get("data", {})), "")):
            raise ConfigError(
                f"data.{key} needs version = 2 in the site's policy",
                hint="fl site policy upgrade",
                code="needs_version",
                key=f"data.{key}",
            )
        analyses = load(AnalysisPolicy, tables.get("analyses", {}), table="analyses")
        return cls(version=version, secagg=secagg, privacy=privacy, data=data, analyses=analyses)

    @property
    def analysis_limits(self) -> AnalysisLimits:
        """The allowed kinds of analysis, and the limits whose defaults depend on the other tables."""
        return self.analyses.in_force(self.version, self.data, self.secagg)

    @property
    def is_strict(self) -> bool:
        """Whether the rules of version 2 apply."""
        return self.version >= 2

    @property
    def needs_noise(self) -> bool:
        """Whether work without differential privacy is refused."""
        return self.privacy.needs_noise(self.version)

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


SIMULATED = OwnerPolicy(analyses=AnalysisPolicy(allow=KINDS))
"""The policy of a simulated site, which has no owner to opt in."""
