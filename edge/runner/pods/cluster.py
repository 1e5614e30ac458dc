"""The runner's Kubernetes client, used by the pod executor. No other runner module calls the API server.

Objects are plain dictionaries in Kubernetes' JSON format, because fields differ between 1.20 and current versions.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import urllib3
from kubernetes import client, config
from kubernetes.client.exceptions import ApiException

from edge.runner.pods.spec import Owner
from fl.errors import BusyError, FLError, RefusedError, UnreachableError

RETRY_FOR_S = 20.0
CALL_S = 10.0
MAX_MESSAGE_CHARS = 400
_TRANSIENT = (429, 500, 502, 503, 504)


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
        settings = client.Configuration()
        loader: Any = config
        try:
            loader.load_incluster_config(settings)
        except config.ConfigException:
            try:
                loader.load_kube_config(os.environ.get("KUBECONFIG"), client_configuration=settings)
            except (config.ConfigException, OSError) as err:
                hint = "run in a pod with a service account, or set KUBECONFIG"
                raise UnreachableError(f"no cluster to run pods in: {err}", hint=hint) from err
        settings.retries = False
        # Typed as Any, because the client's model classes drop fields that they do not define.
        self._api: Any = client.ApiClient(settings)
        self._core: Any = client.CoreV1Api(self._api)
        self._authorization: Any = client.AuthorizationV1Api(self._api)

    def create_pod(self, pod: Mapping[str, Any]) -> dict[str, Any]:
        """Create a pod.

        Raises:
            BusyError: If the namespace's quota is exhausted.
        """
        return self._object(lambda: self._core.create_namespaced_pod(self.namespace, dict(pod), **_RAW))

    def create_secret(self, secret: Mapping[str, Any]) -> None:
        """Create a Secret.

        Raises:
            BusyError: If the namespace's quota is exhausted.
        """
        self._object(lambda: self._core.create_namespaced_secret(self.namespace, dict(secret), **_RAW))

    def pod(self, name: str) -> dict[str, Any] | None:
        """Return a pod, or ``None`` if it does not exist."""
        try:
            return self._object(lambda: self._core.read_namespaced_pod(name, self.namespace, **_RAW))
        except _MissingError:
            return None

    def pods(self, selector: str) -> list[dict[str, Any]]:
        """List the pods that match a label selector."""
        answer = self._object(lambda: self._core.list_namespaced_pod(self.namespace, label_selector=selector, **_RAW))
        return list(answer.get("items") or ())

    def delete_pod(self, name: str, *, grace_s: int | None = None) -> None:
        """Delete a pod, if it exists."""
        options = {} if grace_s is None else {"grace_period_seconds": grace_s}
        with contextlib.suppress(_MissingError):
            self._object(lambda: self._core.delete_namespaced_pod(name, self.namespace, **options, **_RAW))

    def owner(self, account: str) -> Owner:
        """Return a ServiceAccount as an owner for pods."""
        found = self._object(lambda: self._core.read_namespaced_service_account(account, self.namespace, **_RAW))
        return Owner("ServiceAccount", account, found["metadata"]["uid"])

    def warnings(self, pod: str) -> list[str]:
        """Return a pod's warning events, oldest first, or an empty list if they cannot be read."""
        selector = f"involvedObject.name={pod},type=Warning"
        try:
            answer = self._object(
                lambda: self._core.list_namespaced_event(self.namespace, field_selector=selector, **_RAW)
            )
        except FLError:
            return []
        return [
            " ".join(str(event.get("message", "")).split())[:MAX_MESSAGE_CHARS] for event in answer.get("items") or ()
        ]

    def allocatable(self, selector: Mapping[str, str]) -> list[dict[str, str]] | None:
        """Return the allocatable resources of each matching node, or ``None`` without permission to list nodes."""
        labels = ",".join(f"{name}={value}" for name, value in selector.items())
        try:
            answer = self._object(lambda: self._core.list_node(label_selector=labels, **_RAW), retry_for_s=0)
        except RefusedError:
            return None
        return [dict(node["status"].get("allocatable") or {}) for node in answer.get("items") or ()]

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
        answer = self._object(lambda: self._authorization.create_self_subject_access_review(review, **_RAW))
        return bool(answer.get("status", {}).get("allowed"))

    def close(self) -> None:
        """Close the connections."""
        self._api.close()

    def _object(self, call: Callable[[], Any], *, retry_for_s: float = RETRY_FOR_S) -> dict[str, Any]:
        deadline = time.monotonic() + retry_for_s
        delay_s = 0.1
        while True:
            try:
                with _translate_errors():
                    return dict(json.loads(call().data))
            except _TransientError as err:
                if time.monotonic() > deadline:
                    raise UnreachableError(f"the cluster's API server does not answer: {err}") from err
            self.tick()
            time.sleep(delay_s)
            delay_s = min(2 * delay_s, 2.0)


_RAW: dict[str, Any] = {"_preload_content": False, "_request_timeout": CALL_S}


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
        hint = "helm upgrade the site's chart: it creates the Role that the runner needs" if err.status == 403 else None
        raise RefusedError(f"the cluster refuses: {message}", hint=hint) from err


def _message(err: ApiException) -> str:
    try:
        message = json.loads(err.body or "")["message"]
    except (TypeError, ValueError, KeyError):
        message = f"{err.status} {err.reason}"
    return " ".join(str(message).split())[:MAX_MESSAGE_CHARS]
