"""Reads and writes the Secret that stores a site's identity, using the pod's service account."""

from __future__ import annotations

import base64
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import urllib3
from kubernetes import config
from kubernetes.client.exceptions import ApiException

from edge.cluster.api import ApiServer, path_of
from fl.errors import RefusedError, StorageError, UnreachableError

CALL_S = 10.0
NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")
MAX_BYTES = 1000 * 1000
"""A Secret holds 1 MiB."""


def own_namespace() -> str:
    """Return the namespace of this pod.

    Raises:
        UnreachableError: If this is not a pod and ``FEDFLEET_NAMESPACE`` is unset.
    """
    if configured := os.environ.get("FEDFLEET_NAMESPACE"):
        return configured
    try:
        return NAMESPACE_FILE.read_text(encoding="ascii").strip()
    except OSError as err:
        hint = "run in a pod with a service account, or set KUBECONFIG and FEDFLEET_NAMESPACE"
        raise UnreachableError("no cluster: this process has no service account", hint=hint) from err


class ClusterSecret:
    """An existing Secret. The chart creates it empty, so that the site needs no permission to create Secrets.

    Args:
        name: The Secret's name.
        namespace: The Secret's namespace; defaults to this pod's.

    Raises:
        UnreachableError: If no API server is configured; from any method, if it does not respond.
        RefusedError: From any method, if the Secret does not exist or access is denied.
    """

    def __init__(self, name: str, namespace: str | None = None) -> None:
        self.name = name
        self.namespace = namespace or own_namespace()
        try:
            self._api = ApiServer(CALL_S, retries=True)
        except (config.ConfigException, OSError) as err:
            raise UnreachableError(f"no cluster is configured for the Secret: {err}", hint="set KUBECONFIG") from err

    def read(self) -> dict[str, bytes]:
        """Return the Secret's files by name."""
        return {name: base64.b64decode(value) for name, value in (self._call("GET").get("data") or {}).items()}

    def write(self, files: Mapping[str, bytes]) -> None:
        """Replace the Secret's contents, removing keys that are not in ``files``.

        Raises:
            StorageError: If the files exceed the size limit of a Secret.
        """
        if (size_bytes := sum(map(len, files.values()))) > MAX_BYTES:
            raise StorageError(f"the site's identity is {size_bytes} bytes, more than a Secret holds")
        data: dict[str, str | None] = dict.fromkeys(self.read())
        data |= {name: base64.b64encode(content).decode() for name, content in files.items()}
        self._call("PATCH", {"data": data})

    def _call(self, method: str, body: Mapping[str, Any] | None = None) -> dict[str, Any]:
        try:
            return self._api.request(method, path_of(self.namespace, "secrets", self.name), body)
        except urllib3.exceptions.HTTPError as err:
            raise UnreachableError(f"the cluster's API server does not answer: {str(err)[:300]}") from err
        except ApiException as err:
            if err.status in (429, 500, 502, 503, 504):
                raise UnreachableError(f"the cluster's API server cannot answer: {err.status} {err.reason}") from err
            what = f"Secret {self.namespace}/{self.name}"
            hint = "helm upgrade the site's chart: it creates the Secret, and the Role to read and write it"
            if err.status == 404:
                raise RefusedError(f"there is no {what}", hint=hint) from err
            raise RefusedError(f"the cluster refuses {what}: {err.status} {err.reason}", hint=hint) from err
