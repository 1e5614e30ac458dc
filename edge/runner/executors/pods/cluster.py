"""The runner's Kubernetes client, used by the pod executor. No other runner module calls the API server.

Objects are plain dictionaries in Kubernetes' JSON format, because fields differ between 1.20 and current versions.
"""

from __future__ import annotations

import contextlib
import json
import re
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import urllib3
from kubernetes import config
from kubernetes.client.exceptions import ApiException

from edge.cluster.api import ApiServer, path_of
from edge.runner.executors.pods.spec import Owner
from fl.errors import BusyError, FLError, RefusedError, UnreachableError
from fl.system.backoff import backoff_s
from fl.system.text import one_line

RETRY_FOR_S = 20.0
CALL_S = 10.0
MAX_MESSAGE_CHARS = 400
_TRANSIENT = (429, 500, 502, 503, 504)
_FORBIDDEN_HINTS = {
    r"cannot \w+ resource": "helm upgrade the site's chart: it creates the Role that the runner needs",
    "failed quota": "set what this ResourceQuota requires in the chart's tasks.resources",
    r"(usage|ratio) per (Container|Pod)": "keep the chart's tasks.resources within the namespace's LimitRange",
    "security context constraint": "set the chart's podSecurity.assignedIds, or ids that the constraint allows",
}
"""The fix for each pattern in the message of a refusal by the API server."""


class Cluster:
    """One namespace of a cluster, accessed with the pod's service account or, outside a pod, ``KUBECONFIG``.

    Methods retry transient errors for ``RETRY_FOR_S``.

    Args:
        namespace: The namespace of the task pods.
        tick: Called between retries; an exception from it aborts the call.

    Raises:
        UnreachableError: If no API server is configured; from any method, if it does not respond.
        RefusedError: From any method, if the API server rejects the request.
    """

    def __init__(self, namespace: str, tick: Callable[[], None] = lambda: None) -> None:
        self.namespace = namespace
        self.tick = tick
        try:
            self._api = ApiServer(CALL_S, retries=False)
        except (config.ConfigException, OSError) as err:
            hint = "run in a pod with a service account, or set KUBECONFIG"
            raise UnreachableError(f"no cluster to run pods in: {err}", hint=hint) from err

    def create_pod(self, pod: Mapping[str, Any]) -> dict[str, Any]:
        """Create a pod.

        Raises:
            BusyError: If the namespace's quota is exhausted.
        """
        return self._object("POST", path_of(self.namespace, "pods"), pod)

    def validate_pod(self, pod: Mapping[str, Any]) -> None:
        """Submit a pod as a dry run. Since 1.25, the API server then refuses the unknown fields that it would drop."""
        with contextlib.suppress(BusyError):
            self._object("POST", path_of(self.namespace, "pods"), pod, dryRun="All", fieldValidation="Strict")

    def create_secret(self, secret: Mapping[str, Any]) -> None:
        """Create a Secret.

        Raises:
            BusyError: If the namespace's quota is exhausted.
        """
        self._object("POST", path_of(self.namespace, "secrets"), secret)

    def pod(self, name: str) -> dict[str, Any] | None:
        """Return a pod, or ``None`` if it does not exist."""
        try:
            return self._object("GET", path_of(self.namespace, "pods", name))
        except _MissingError:
            return None

    def pods(self, selector: str) -> list[dict[str, Any]]:
        """List the pods that match a label selector."""
        answer = self._object("GET", path_of(self.namespace, "pods"), labelSelector=selector)
        return list(answer.get("items") or ())

    def delete_pod(self, name: str, *, grace_s: int | None = None) -> None:
        """Delete a pod, if it exists."""
        with contextlib.suppress(_MissingError):
            self._object("DELETE", path_of(self.namespace, "pods", name), gracePeriodSeconds=grace_s)

    def owner(self, account: str) -> Owner:
        """Return a ServiceAccount as an owner for pods."""
        found = self._object("GET", path_of(self.namespace, "serviceaccounts", account))
        return Owner("ServiceAccount", account, found["metadata"]["uid"])

    def warnings(self, pod: str) -> list[str]:
        """Return a pod's warning events, oldest first, or an empty list if they cannot be read."""
        selector = f"involvedObject.name={pod},type=Warning"
        try:
            answer = self._object("GET", path_of(self.namespace, "events"), fieldSelector=selector)
        except FLError:
            return []
        return [one_line(str(event.get("message", "")), MAX_MESSAGE_CHARS) for event in answer.get("items") or ()]

    def allocatable(self, selector: Mapping[str, str]) -> list[dict[str, str]] | None:
        """Return the allocatable resources of each matching node, or ``None`` without permission to list nodes."""
        nodes = self.nodes(selector)
        if nodes is None:
            return None
        return [dict(node["status"].get("allocatable") or {}) for node in nodes]

    def nodes(self, selector: Mapping[str, str]) -> list[dict[str, Any]] | None:
        """Return the matching nodes, or ``None`` without permission to list nodes."""
        labels = ",".join(f"{name}={value}" for name, value in selector.items())
        try:
            answer = self._object("GET", "/api/v1/nodes", labelSelector=labels, retry_for_s=0)
        except RefusedError:
            return None
        return list(answer.get("items") or ())

    def version(self) -> tuple[int, int]:
        """Return the major and minor version of Kubernetes, or zeros if it is unknown."""
        answer = self._object("GET", "/version", retry_for_s=0)
        match = re.match(r"v(\d+)\.(\d+)", answer.get("gitVersion", ""))
        return (int(match[1]), int(match[2])) if match else (0, 0)

    def may(self, verb: str, resource: str, *, namespace: str | None = None) -> bool:
        """Return whether an action is permitted, using a SelfSubjectAccessReview.

        Args:
            verb: ``create``, ``get`` and so on.
            resource: The resource type, in the plural.
            namespace: Defaults to the namespace of the task pods.
        """
        where = self.namespace if namespace is None else namespace
        attributes = {"namespace": where, "verb": verb, "resource": resource}
        review = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": attributes},
        }
        answer = self._object("POST", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", review)
        return bool(answer.get("status", {}).get("allowed"))

    def close(self) -> None:
        """Close the connections."""
        self._api.close()

    def _object(
        self,
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        retry_for_s: float = RETRY_FOR_S,
        **query: Any,
    ) -> dict[str, Any]:
        deadline = time.monotonic() + retry_for_s
        retries = 0
        while True:
            try:
                with _translate_errors():
                    return self._api.request(method, path, body, **query)
            except _TransientError as err:
                if time.monotonic() > deadline:
                    raise UnreachableError(f"the cluster's API server does not answer: {err}") from err
            self.tick()
            time.sleep(backoff_s(retries, 0.1, 2.0))
            retries += 1


class _TransientError(Exception):
    """A temporary failure of the API server."""


class _MissingError(RefusedError):
    """The object does not exist."""


@contextlib.contextmanager
def _translate_errors() -> Iterator[None]:
    """Translate the Kubernetes client's errors into fedfleet errors, with truncated messages."""
    try:
        yield
    except urllib3.exceptions.HTTPError as err:
        raise _TransientError(str(err)[:MAX_MESSAGE_CHARS]) from err
    except ApiException as err:
        message = _message(err)
        if err.status in _TRANSIENT:
            raise _TransientError(message) from err
        if err.status == 404:
            raise _MissingError(f"not found in the cluster: {message}") from err
        if err.status == 403 and "exceeded quota" in message:
            raise BusyError(f"the namespace's quota is exhausted: {message}") from err
        if err.status == 401:
            raise RefusedError(f"the cluster does not recognise the runner's service account: {message}") from err
        hint = _hint_for_forbidden(message) if err.status == 403 else None
        raise RefusedError(f"the cluster refuses: {message}", hint=hint) from err


def _hint_for_forbidden(refusal: str) -> str:
    """Return the fix for status 403, which RBAC shares with all admission controllers."""
    hints = (hint for pattern, hint in _FORBIDDEN_HINTS.items() if re.search(pattern, refusal))
    return next(hints, "adapt the chart's tasks values to this rule, or ask the cluster's administrator")


def _message(err: ApiException) -> str:
    try:
        message = json.loads(err.body or "")["message"]
    except (TypeError, ValueError, KeyError):
        message = f"{err.status} {err.reason}"
    return one_line(str(message), MAX_MESSAGE_CHARS)
