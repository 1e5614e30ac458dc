"""Load and validate the tables of ``server.toml`` that only the control plane reads."""

from __future__ import annotations

import dataclasses

from fl.config import load
from fl.report.prices import Prices
from server.settings.access import AccessConfig, OidcConfig
from server.settings.notify import NotifyConfig, check_names
from server.settings.server import ControlConfig, ServerConfig


@dataclasses.dataclass(frozen=True, slots=True)
class ControlPlaneConfig:
    """The settings of the control plane."""

    server: ServerConfig
    control: ControlConfig
    access: AccessConfig
    oidc: OidcConfig | None
    prices: Prices
    notify: tuple[NotifyConfig, ...] = ()

    @classmethod
    def of(cls, server: ServerConfig) -> ControlPlaneConfig:
        """Build the settings from a loaded ``server.toml``.

        Raises:
            ConfigError: If a key or value is invalid.
        """
        control = server.control
        if not control.enabled:
            control = ControlConfig(
                enabled=False,
                listen="127.0.0.1:0",
                max_concurrent_runs=control.max_concurrent_runs,
                weights=control.weights,
            )
        recipients = tuple(load(NotifyConfig, table, table="notify") for table in server.notify)
        check_names(recipients)
        return cls(
            server=server,
            control=control,
            access=load(AccessConfig, server.access, table="access"),
            oidc=None if server.oidc is None else load(OidcConfig, server.oidc, table="oidc"),
            prices=load(Prices, server.prices, table="prices"),
            notify=recipients,
        )
