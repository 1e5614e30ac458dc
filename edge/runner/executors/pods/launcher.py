"""Creates, reads and deletes the pod executor's pods."""

from __future__ import annotations

import dataclasses
import os
import re
import secrets
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from edge.home import Home
from edge.runner.executors import secagg_files
from edge.runner.executors.pods import network_probe, spec, timing
from edge.runner.executors.pods.cluster import Cluster
from edge.runner.executors.pods.config import PodConfig
from edge.runner.executors.pods.endpoint import Endpoint
from edge.runner.executors.pods.image_refusals import ImageRefusals
from edge.runner.executors.pods.pod import FailedError, Kind, Pod, PodTask
from edge.runner.executors.pods.sizing import Requests
from edge.runner.executors.pods.spec import Owner, PodParameters
from edge.status import isolation
from fl.errors import FLError, RefusedError, UnreachableError
from fl.flower.apps.environment import Declaration

Submit = Callable[[Callable[[], Any]], Any]
"""Makes a call to the API server, and may repeat it."""


@dataclasses.dataclass(slots=True, kw_only=True)
class Launcher:
    """What all pods of one executor have in common."""

    cluster: Cluster
    config: PodConfig
    endpoint: Endpoint
    probe: network_probe.Listener | None
    owner: Owner
    host: str
    site: str
    home: Path
    wheelhouse: Path | None
    time_s: float
    """The owner's time limit for a task."""
    site_has_gpu: bool
    """Whether real tasks have a GPU. The conformance test has another ``config``."""
    say: Callable[[str], None]
    refusals: ImageRefusals
    retries_refused_images: bool = False
    """True for the conformance test, with which the owner checks an image again."""
    is_isolated: bool | None = None
    """The result of the latest pod's probe."""

    def __post_init__(self) -> None:
        sample_pod(self.config, str(self.home))  # an invalid patch fails the runner's start, and not each task

    def create(self, task: PodTask, kind: Kind, requests: Requests, submit: Submit = lambda call: call()) -> Pod:
        """Create a pod and its Secret. Raises ``FailedError`` instead if its image has been refused."""
        workload = task.workload
        config = self._config_for(task, kind, requests)
        refusal = self.refusals.reason(config.image)
        if refusal and not self.retries_refused_images:
            raise FailedError(refusal)
        lifetime_s = self.time_s + timing.GRACE_S + config.start_within_s
        if config.idle_timeout_s or kind is not Kind.FULL:
            lifetime_s += timing.WARM_LIFE_S
        site_slug = re.sub("[^a-z0-9]+", "-", self.site.lower())[:40].strip("-")
        parameters = PodParameters(
            name=f"fl-task-{site_slug}-{secrets.token_hex(4)}",
            site=self.site,
            digest=workload.app.digest,
            address=f"{self.host}:{self.endpoint.port}",
            home=str(self.home),
            life_s=lifetime_s,
            dataset_path=workload.dataset_path,
            dataset=workload.access.dataset if workload.dataset_path else "",
            model_dirs=workload.access.model_dirs,
            wheelhouse=self.wheelhouse,
            home_mib=secagg_files.volume_mib(Home(self.home).secagg),
        )
        manifest = spec.pod(config, parameters, self.owner)
        is_sized = kind is Kind.FULL and requests != self.config.requests
        pod = Pod(
            name=parameters.name,
            image=config.image,
            workload=workload,
            session=self.endpoint.seat(),
            dies_at=time.monotonic() + lifetime_s,
            requests=requests,
            kind=kind,
            has_gpu=config.has_gpu,
            sized_for=task.run if is_sized else "",
        )
        try:
            created = submit(lambda: self.cluster.create_pod(manifest))
            # The Secret is owned by the pod, so it is created second; the pod waits for it.
            owner = Owner("Pod", parameters.name, created["metadata"]["uid"])
            files = {"token": pod.session.token.encode(), "authority.pem": self.endpoint.authority}
            if self.probe is not None:
                # A cluster that has ignored the policy before must not delay every pod.
                waits_for_policy = self.config.require_network_policy or self.is_isolated is not False
                files[network_probe.FILE] = self.probe.instructions(waits_for_policy=waits_for_policy)
            secret = spec.secret(self.config, parameters, owner, files)
            submit(lambda: self.cluster.create_secret(secret))
        except BaseException:
            self.delete(pod)  # it may lack its Secret
            raise
        if is_sized:
            self.say(f"the pod {pod.name} has the recommended requests for run {task.run}: {dict(requests)}")
        return pod

    def _config_for(self, task: PodTask, kind: Kind, requests: Requests) -> PodConfig:
        config = dataclasses.replace(self.config, requests=requests)
        if kind is not Kind.FULL:
            # CUDA images set this variable to "all", for which NVIDIA's runtime adds GPUs that were not requested.
            env = {**config.env, "NVIDIA_VISIBLE_DEVICES": "void"}
            config = dataclasses.replace(config.without_gpu(), env=env)
        if config.app_images:
            app = task.workload.app
            config = config.for_app(app.digest, Declaration.of(app.bundle).name, task=app.task)
        return config

    def read(self, pod: Pod, *, has_task: bool = False) -> dict[str, Any] | None:
        """Return a pod's object, or ``None`` if it does not exist."""
        try:
            return self.cluster.pod(pod.name)
        except (UnreachableError, RefusedError) as err:
            # The pod talks only to the runner, so an unreachable API server must not fail the task. Nor may one
            # refusal among the thousands of polls of a long task; a lost pod is still noticed by its heartbeat.
            if isinstance(err, RefusedError) and not has_task:
                raise
            return {"status": {"phase": "Unknown"}}

    def check_handshake(self, pod: Pod) -> None:
        """Record the result of a new pod's handshake, and raise ``FailedError`` if its image is refused."""
        refusal = pod.session.refusal
        if refusal is not None and not pod.has_shaken_hands:
            pod.has_shaken_hands = True
            self.refusals.record(pod.image, refusal)
        if refusal:
            raise FailedError(refusal)

    def note_isolation(self, pod: Pod) -> None:
        """Record the result of a new pod's probe, which arrives with its first poll."""
        if pod.has_called or pod.session.last_request_at is None:
            return
        pod.has_called = True
        self.is_isolated = pod.session.is_isolated
        # At a GPU site, a pod without the GPU may be on another node than tasks, so it cannot withdraw the warning.
        if self.is_isolated and self.site_has_gpu and not pod.has_gpu:
            return
        if self.is_isolated is not None:
            isolation.record(Home(self.home), is_isolated=self.is_isolated)

    def delete(self, pod: Pod | None) -> None:
        """Delete a pod and revoke its token."""
        if pod is None:
            return
        self.endpoint.unregister(pod.session)
        tick = self.cluster.tick
        self.cluster.tick = lambda: None  # a cancelled task must not abort the deletion
        try:
            self.cluster.delete_pod(pod.name, grace_s=spec.STOP_WITHIN_S)
        except FLError as err:
            # The pod exits at its next request, and its object is deleted by the next sweep or with its owner.
            self.say(f"the pod {pod.name} cannot be deleted: {err.message}")
        finally:
            self.cluster.tick = tick


def sample_pod(config: PodConfig, home: str = "/var/lib/fedfleet/site") -> dict[str, Any]:
    """Return the manifest of a pod with every mount, to validate the owner's patch.

    Raises:
        ConfigError: If the patch conflicts with what the runner depends on.
    """
    dataset = next(iter(config.dataset_secrets), "")
    parameters = PodParameters(name="fl-task", site="", digest="", address="", home=home, life_s=1, dataset=dataset)
    manifest = spec.pod(config, parameters, Owner("", "", ""))
    del manifest["metadata"]["ownerReferences"]
    for mount in manifest["spec"]["containers"][0]["volumeMounts"]:
        mount.pop(spec.RECURSIVE_READ_ONLY, None)  # a strict validation before Kubernetes 1.30 would blame the patch
    return manifest


def find_owner(cluster: Cluster, config: PodConfig) -> Owner:
    """Return the object with which the site's task pods are deleted."""
    if config.owner:
        return cluster.owner(config.owner)
    name, uid = os.environ.get("FEDFLEET_POD_NAME", ""), os.environ.get("FEDFLEET_POD_UID", "")
    if not name or not uid:
        hint = "name a ServiceAccount of the namespace as owner in pods.toml"
        raise RefusedError("task pods would have no owner, and would outlive this runner", hint=hint)
    return Owner("Pod", name, uid)
