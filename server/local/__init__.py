"""A whole federation on one computer, for ``fl up`` and ``fl demo``. Start at ``federation``."""

from server.local.federation import FederationConfig, LocalFederation, SiteStatus

__all__ = ["FederationConfig", "LocalFederation", "SiteStatus"]
