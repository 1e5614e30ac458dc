"""JSON requests to the Kubernetes API server.

The Kubernetes client supplies the configuration, the credentials and the connections. Its generated API classes are not
used, because importing ``CoreV1Api`` takes two seconds of CPU time in each of the four processes that would need it.
"""

from __future__ import annotations

import json
import os
import urllib.parse
from collections.abc import Mapping
from typing import Any

import urllib3
from kubernetes import client, config
from kubernetes.client import rest
from kubernetes.client.exceptions import ApiException


def path_of(namespace: str, *parts: str) -> str:
    """Return the path of a namespaced resource of the core API, or of one of its objects."""
    return "/api/v1/namespaces/" + "/".join(urllib.parse.quote(part, safe="") for part in (namespace, *parts))


class ApiServer:
    """The API server of the pod's service account or, outside a pod, of ``KUBECONFIG``.

    Args:
        timeout_s: The time limit of one request.
        retries: Whether urllib3 retries after a connection error.

    Raises:
        ConfigException, OSError: If no API server is configured.
    """

    def __init__(self, timeout_s: float, *, retries: bool) -> None:
        self._settings: Any = client.Configuration()
        loader: Any = config
        try:
            loader.load_incluster_config(self._settings)
        except config.ConfigException:
            loader.load_kube_config(os.environ.get("KUBECONFIG"), client_configuration=self._settings)
        if not retries:
            self._settings.retries = False
        self._pool: Any = rest.RESTClientObject(self._settings).pool_manager
        self._timeout = urllib3.Timeout(total=timeout_s)

    def request(self, method: str, path: str, body: Mapping[str, Any] | None = None, **query: Any) -> dict[str, Any]:
        """Send a request and return the response's object. Query parameters that are ``None`` are omitted.

        Raises:
            ApiException: If the response has an error status.
            urllib3.exceptions.HTTPError: If there is no response.
        """
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Accept": "application/json", "Content-Type": content_type, "User-Agent": "fedfleet"}
        # This call reloads a token that has been rotated.
        headers |= {auth["key"]: auth["value"] for auth in self._settings.auth_settings().values() if auth["value"]}
        if parameters := {name: value for name, value in query.items() if value is not None}:
            path += "?" + urllib.parse.urlencode(parameters, safe="/")
        content = None if body is None else json.dumps(dict(body))
        url = self._settings.host + path
        response = self._pool.request(method, url, body=content, headers=headers, timeout=self._timeout)
        if not 200 <= response.status < 300:
            error = ApiException(status=response.status, reason=response.reason)
            error.body = response.data.decode(errors="replace")
            raise error
        return dict(json.loads(response.data))

    def close(self) -> None:
        """Close the connections."""
        self._pool.clear()
