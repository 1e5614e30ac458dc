"""A site's ``serving`` key in the fleet file, and the model servers' part of the ``fl-site`` chart values."""

from __future__ import annotations

import dataclasses
import ipaddress
from collections.abc import Mapping
from typing import Any

from fl.config import names
from fl.config.bounds import PositiveInt, check_bounds
from fl.errors import ConfigError

IMAGE_VALUE = "serving.image"
"""The Helm value of the model server's image. A bundle's image with this value goes only to sites that serve."""

TOKEN_SECRET = "fl-site-serving"  # noqa: S105 - the name of a Secret


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServingConfig:
    """The ``serving`` key of a site."""

    enabled: bool = False
    """Run model servers. They serve only the models that the owner's policy allows in ``[serving]``."""

    client_namespaces: tuple[str, ...] = ()
    """Namespaces whose pods may send requests."""

    client_cidrs: tuple[str, ...] = ()
    """Address ranges that may send requests. Clients outside the cluster also need ``values.serving.service.type``."""

    tls_secret: str = ""
    """Secret of type ``kubernetes.io/tls`` in the site's namespace. Required unless ``behind_tls_proxy`` is set."""

    behind_tls_proxy: bool = False
    """Serve plain HTTP, because a proxy or service mesh provides TLS."""

    max_replicas: PositiveInt = 4
    """The autoscaler's maximum number of pods."""

    def __post_init__(self) -> None:
        check_bounds(self, "serving.")
        if self.tls_secret:
            names.KUBERNETES.check(self.tls_secret, key="serving.tls_secret")
        for namespace in self.client_namespaces:
            names.KUBERNETES.check(namespace, key="serving.client_namespaces")
        for cidr in self.client_cidrs:
            try:
                ipaddress.ip_network(cidr)
            except ValueError as err:
                raise ConfigError(f"serving.client_cidrs has {cidr!r}, must be a range such as 10.7.0.0/24") from err

    def chart_values(self) -> dict[str, Any]:
        """Return the chart's value ``serving``."""
        labels = ({"kubernetes.io/metadata.name": namespace} for namespace in self.client_namespaces)
        clients: list[dict[str, Any]] = [{"namespaceSelector": {"matchLabels": label}} for label in labels]
        clients += [{"ipBlock": {"cidr": str(ipaddress.ip_network(cidr))}} for cidr in self.client_cidrs]
        values = {"enabled": self.enabled, "clients": clients, "autoscaling": {"maxReplicas": self.max_replicas}}
        if self.tls_secret:
            values["tls"] = {"existingSecret": self.tls_secret}
        elif self.behind_tls_proxy:
            values["tls"] = {"behindProxy": True}
        return values


def check_tls(site: str, values: Mapping[str, Any]) -> None:
    """Raise ``ConfigError`` if a site's chart values have model servers without TLS."""
    serving = values.get("serving") or {}
    tls = serving.get("tls") or {}
    if serving.get("enabled") and not (tls.get("existingSecret") or tls.get("behindProxy")):
        raise ConfigError(
            f"the model servers of site {site} would receive tokens and inputs unencrypted",
            hint="set serving.tls_secret, or serving.behind_tls_proxy if a proxy provides TLS",
            code="needs_tls",
            key="serving.tls_secret",
        )


def token_secret(values: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the Secret and key of the bearer token, given the chart's values; ``None`` if no token is needed."""
    serving = values.get("serving") or {}
    auth = serving.get("auth") or {}
    if not serving.get("enabled") or not auth.get("enabled", True):
        return None
    return auth.get("existingSecret", TOKEN_SECRET), auth.get("key", "token")
