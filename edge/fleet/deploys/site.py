"""The pyinfra deploys that install or upgrade a site. Called by ``edge.fleet.worker`` or a user's ``deploy.py``.

``stage`` prepares the host, cluster and images while the site keeps working; ``release`` upgrades the Helm release.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyinfra import logger
from pyinfra.api.deploy import deploy
from pyinfra.context import host

from edge.cluster import identity
from edge.fleet import (
    bundle_checks,
    cluster_versions,
    cpu_architectures,
    disk_space,
    placement,
    preflight,
    smoke_data,
    task_gpus,
    task_images,
    tools,
)
from edge.fleet.config import serving_config
from edge.fleet.config.proxy_config import read_credentials
from edge.fleet.deploys import gpu_pod, k3s_files, ownership, renewal, tcp
from edge.fleet.desired_state import IDENTITY_SECRET, JOIN_SECRET, POLICY, DesiredState
from edge.fleet.distros import k3s as k3s_host
from edge.fleet.distros import microk8s as microk8s_host
from edge.fleet.distros.microk8s import snap_name
from edge.fleet.facts.cluster import K3sState, Nodes, Objects, SecretDigest, SecretKeys, SnapState, Storage
from edge.fleet.facts.gpu import NvidiaGpus
from edge.fleet.facts.host_setup import HostSetup
from edge.fleet.facts.release import Blobs, HelmRelease, Images, InstalledParts
from edge.fleet.facts.survey import Part
from edge.fleet.facts.system import BootId, CgroupVersion, DiskOf, FileOf, OsRelease
from edge.fleet.gpu import nvidia
from edge.fleet.operations import bundle, enrolment, files, gpu, helm, images, k3s, kube, microk8s, proxy, system_images
from edge.fleet.operations.command import FactError, read_fact, read_facts

PLUGIN = nvidia.PLUGIN
PLUGIN_PART = f"namespace-{PLUGIN}"
"""Marker recorded on hosts where the fleet installed the device plugin."""

TRANSFER_TIMEOUT_S = 4 * 3600
"""Timeout for one file of any size. A stalled transfer is aborted much earlier."""


def host_desired_state() -> DesiredState:
    """Return the desired state of the current pyinfra host."""
    return DesiredState.from_dict(host.data.get("fedfleet"))


def preflight_facts(desired: DesiredState) -> list[Part]:
    """Return the facts that the preflight checks need."""
    space: list[Part] = [
        (DiskOf, {"path": tools.HOME}),
        (DiskOf, {"path": disk_space.image_store(desired)}),
        (Blobs, {}),
        (Images, {"ctr": desired.distro.ctr}),
    ]
    if desired.site.distro == "existing":
        return space
    cluster: Part = (K3sState, {}) if desired.site.distro == "k3s" else (SnapState, {"snap": "microk8s"})
    return [(OsRelease, {}), (HostSetup, {}), cluster, (InstalledParts, {}), (CgroupVersion, {}), *space]


def placement_facts(desired: DesiredState) -> list[Part]:
    """Return the facts that ``edge.fleet.placement`` needs."""
    release = {"namespace": desired.site.namespace, "release": desired.site.release_name}
    return [
        (Nodes, {"kubectl": desired.kubectl}),
        (BootId, {}),
        (Images, {"ctr": desired.distro.ctr}),
        (Storage, {"kubectl": desired.kubectl, **release}),
        (HelmRelease, {"helm": desired.helm, **release}),
    ]


@deploy("Site")
def site(join_token: str | None = None, requires_task_image: bool = False, *, tests_gpu: bool = True) -> None:
    """Stage and release: take a bare host to a running site."""
    stage(requires_task_image=requires_task_image)
    release(join_token=join_token, tests_gpu=tests_gpu)


@deploy("Stage")
def stage(requires_task_image: bool = False) -> None:
    """Install the bundle's files, the cluster and the images, without touching running pods.

    Args:
        requires_task_image: Whether a site without a suitable task image is an error instead of a warning.
    """
    desired = host_desired_state()
    _check_host(desired, requires_task_image)
    if desired.signers:
        bundle.verified(name="host: verify the bundle", manifest=desired.manifest, signature=desired.signature,
                        signers=desired.signers)  # fmt: skip
    sources = {sha256: (desired.source(sha256), size_bytes) for sha256, size_bytes in desired.blobs.items()}
    files.blobs(name="host: upload the bundle's files", sources=sources, _timeout=TRANSFER_TIMEOUT_S)
    if _sets_up_gpus(desired):
        _toolkit(desired)  # first, because K3s looks for it when it starts
    if desired.site.smoke_data:
        files.text(name="host: write the synthetic dataset", path=smoke_data.FILE, content=smoke_data.table())
    tcp.tune(desired.site)
    if desired.site.distro == "k3s":
        _k3s(desired)
        _images(desired)
    elif desired.site.distro == "microk8s":
        _microk8s(desired)
    else:
        _images(desired)
        if _sets_up_gpus(desired):
            distro = desired.distro
            gpu.require_runtime(name="host: check containerd's GPU runtime", containerd=distro.containerd,
                              handler=distro.nvidia_handler, setup_command=distro.nvidia_setup_command)  # fmt: skip
    if desired.site.distro != "existing":
        renewal.install(desired.distro)
    if program := desired.first("helm"):
        helm.program(name="host: install helm", version=program.version, sha256=program.sha256)
    elif desired.has_release:
        helm.check_host_helm()
    files.pruned(name="host: remove old blobs", keep=tuple(desired.blobs))


@deploy("Release")
def release(join_token: str | None = None, rejoins: bool = False, *, tests_gpu: bool = True) -> None:
    """Install or upgrade the Helm release.

    Args:
        join_token: Used only if the site has no identity yet, or with ``rejoins``.
        rejoins: Whether the site must enrol again, for example because its certificate has expired.
        tests_gpu: Whether to run the GPU test pod. ``fl fleet`` leaves that to its health gate.
    """
    desired = host_desired_state()
    if not desired.has_release:
        return
    config, kubectl = desired.site, desired.kubectl
    answers = read_facts(placement_facts(desired))  # first, because any command invalidates the survey's results
    node = placement.node_name(desired, answers)[0]
    options = ["--set-string", f"nodeName={node}"] if node else []
    options += _storage_options(desired, answers)
    kube.namespace(name=f"cluster: create namespace {config.namespace}", kubectl=kubectl, name_=config.namespace)
    _proxy_secret(desired)
    if token := serving_config.token_secret(desired.parsed_values):
        kube.random_secret(name="cluster: create the serving token", kubectl=kubectl, namespace=config.namespace,
                           secret=token[0], key=token[1])  # fmt: skip
    if _sets_up_device_plugin(desired):
        _gpu_cluster(desired)
    if join_token is not None:
        enrolment.token(name="identity: store the join token", kubectl=kubectl, namespace=config.namespace,
                        secret=JOIN_SECRET, identity=IDENTITY_SECRET, value=join_token,
                        rejoining_release=config.release_name if rejoins else "")  # fmt: skip
    if desired.policy is not None:
        _initial_policy(desired, desired.policy)
    values = f"{tools.HOME}/values-{config.release_name}.yaml"
    files.text(name="helm: write the values", path=values, content=desired.values, mode="600")
    helm.release(
        name=f"helm: release {config.release_name}",
        helm=desired.helm,
        release_name=config.release_name,
        namespace=config.namespace,
        chart=f"{tools.BLOBS}/{desired.need('chart').sha256}",
        values=values,
        digest=desired.digest,
        timeout_s=int(config.release_s),
        # A new site's pod is not ready until an operator approves it, so a waiting Helm would time out and roll back.
        waits=not rejoins and enrolment.has_identity(kubectl, config.namespace, IDENTITY_SECRET),
        options=options,
    )
    if tests_gpu:
        gpu_pod.run(desired, node)


@deploy("Enrolled")
def enrolled() -> None:
    """Delete the join token from the cluster after the site has enrolled."""
    desired = host_desired_state()
    if desired.has_release:
        name = f"secret/{JOIN_SECRET}"
        kube.absent(
            name="identity: delete the join token",
            kubectl=desired.kubectl,
            namespace=desired.site.namespace,
            object_=name,
        )


@deploy("Roll back")
def roll_back(revision: int | None) -> None:
    """Roll the release back to a revision, or uninstall it if ``revision`` is ``None``."""
    desired = host_desired_state()
    if desired.has_release:
        config = desired.site
        helm.rolled_back(name=f"helm: roll {config.release_name} back", helm=desired.helm, revision=revision,
                         release_name=config.release_name, namespace=config.namespace)  # fmt: skip


def _check_host(desired: DesiredState, requires_task_image: bool) -> None:
    """Raise ``FactError`` if the site cannot work on this host. Runs before anything is uploaded or installed."""
    config, values = cluster_versions.with_bundled_channel(desired), desired.parsed_values
    ownership.check_cluster(desired)
    os = read_fact(OsRelease)
    if os and (mismatch := cpu_architectures.mismatch(desired.architectures, os.arch)):
        raise FactError("; fix: ".join(mismatch))
    if desired.has_release:
        available = [*(image.reference for image in desired.images), *read_fact(Images, ctr=desired.distro.ctr)]
        if problem := task_images.problem(config, values, desired.version, available):
            if requires_task_image:
                raise FactError(problem)
            logger.warning(problem)
    answers = read_facts(preflight_facts(desired))
    problems = [] if preflight.is_installed(answers) else preflight.problems(config, answers, values)
    for check, finding, fix in problems + bundle_checks.problems(desired, answers):
        if check != "cgroup":  # without the controllers, Kubernetes cannot start at all
            fix += f" (or add {check} to kubernetes.ignore_preflight)"
        raise FactError(f"{finding}; fix: {fix}")
    has_started = config.distro == "k3s" and desired.has_release and read_fact(FileOf, path=k3s_host.CREDENTIALS)
    if has_started and (problem := preflight.changed_cidr(config, answers)):
        raise FactError(problem)
    # The host of an existing cluster may have no GPU, if other nodes have them.
    if _sets_up_gpus(desired) or (config.gpu.count and config.gpu.vendor == "nvidia" and read_fact(NvidiaGpus).devices):
        gpu.check_driver(config.gpu.required_driver, config.gpu.min_compute_capability)


def _storage_options(desired: DesiredState, answers: Mapping[str, Any]) -> list[str]:
    if problem := placement.storage_problem(desired, answers):
        raise FactError(problem)
    # Stated, so that the volume does not depend on the defaults of the bundle's chart.
    return ["--set", "storage.persistent=true"] if placement.needs_own_claim(desired) else []


def _initial_policy(desired: DesiredState, text: str) -> None:
    """Create the policy's ConfigMap, unless the site has lost its own, which may have allowed less."""
    kubectl = desired.kubectl
    namespace = desired.site.namespace
    is_missing = not read_fact(Objects, kubectl=kubectl, namespace=namespace, names=f"configmap/{POLICY}")
    if is_missing and enrolment.has_identity(kubectl, namespace, IDENTITY_SECRET):
        keys = read_fact(SecretKeys, kubectl=kubectl, namespace=namespace, secret=IDENTITY_SECRET)
        if identity.has_had_owners_policy(keys):
            logger.warning(f"the site refuses all work until its owner restores the ConfigMap {POLICY}")
            return
    kube.config_map(name="policy: create the initial policy", kubectl=kubectl, namespace=namespace,
                    config_map=POLICY, key="policy.toml", value=text)  # fmt: skip


def _proxy_secret(desired: DesiredState) -> None:
    config, used = desired.site, desired.proxy
    if not used.secret:
        return
    where = {"kubectl": desired.kubectl, "namespace": config.namespace, "secret": used.secret, "key": used.key}
    if config.proxy.credentials_file is not None:
        proxy.credentials(name="cluster: store the proxy credentials", release_name=config.release_name,
                          kubectl=desired.kubectl, namespace=config.namespace, secret=used.secret, key=used.key,
                          login=read_credentials(config.proxy.credentials_file))  # fmt: skip
    elif host.state.is_executing and not read_fact(SecretDigest, **where):
        raise FactError(
            f"namespace {config.namespace} has no Secret {used.secret} with the key {used.key}: "
            "create it, or set proxy.credentials_file"
        )


def _images(desired: DesiredState) -> None:
    for image in desired.images:
        images.imported(
            name=f"image: import {image.reference}",
            ctr=desired.distro.ctr,
            reference=image.reference,
            digest=image.digest,
            media_type=image.media_type,
            size_bytes=image.size_bytes,
            blobs=[blob.sha256 for blob in image.blobs],
        )


def _k3s(desired: DesiredState) -> None:
    kubernetes, program = desired.site.kubernetes, desired.need("k3s")
    encrypts = _encrypts(desired)
    has_gpu = _sets_up_gpus(desired)
    if airgap := desired.first("k3s-images"):
        k3s.airgap_images(name="cluster: copy the K3s images", file=airgap.name, sha256=airgap.sha256)
    files.text(name="cluster: configure K3s", path=k3s_files.CONFIG, mode="600",
               content=k3s_files.config_text(kubernetes, site=desired.site.id, encrypts=encrypts,
                                             gpu=desired.site.gpu))  # fmt: skip
    if registries := k3s_files.registries_text(kubernetes):
        files.text(name="cluster: configure registries", path=k3s_files.REGISTRIES, content=registries, mode="600")
    else:
        files.absent(name="cluster: remove the registry configuration", path=k3s_files.REGISTRIES)
    if kubernetes.hardened:
        k3s.kernel(name="host: set kernel parameters", path=k3s_files.SYSCTL, content=k3s_files.SYSCTL_TEXT)
        if kubernetes.role == "server":
            files.text(name="cluster: set Pod Security", path=k3s_files.PSA, content=k3s_files.PSA_TEXT, mode="600")
            files.text(
                name="cluster: set the audit policy", path=k3s_files.AUDIT, content=k3s_files.AUDIT_TEXT, mode="600"
            )
    k3s.installed(
        name=f"cluster: install K3s {program.version}",
        version=program.version,
        role=kubernetes.role,
        binary=program.sha256,
        script=desired.need("k3s-install").sha256,
    )
    configuration = k3s_files.startup_config(
        kubernetes, site=desired.site.id, version=program.version, encrypts=encrypts, gpu=desired.site.gpu
    )
    k3s.started(name="cluster: start K3s", role=kubernetes.role, configuration=configuration)
    if has_gpu:
        gpu.runtime(name="host: enable containerd's GPU runtime", distro="k3s", role=kubernetes.role)
    if kubernetes.role == "server":
        kube.ready(name="cluster: wait for the cluster", kubectl=desired.kubectl)


def _microk8s(desired: DesiredState) -> None:
    kubernetes = desired.site.kubernetes
    channel, has_cidrs = kubernetes.channel, kubernetes.pod_cidr or kubernetes.service_cidr
    assertions = [file.sha256 for file in desired.files if file.kind == "snap-assertion"]
    snaps = {snap_name(file.name): file for file in desired.files if file.kind == "snap"}
    prerequisites = microk8s_host.prerequisite_snaps(cluster_versions.desired_version(desired))
    microk8s.installed(
        name="cluster: install MicroK8s",
        channel=channel,
        snaps=list(zip(assertions, (file.sha256 for file in snaps.values()), strict=True)),
        revision=snaps[microk8s_host.SNAP].version if microk8s_host.SNAP in snaps else "",
        missing=[name for name in prerequisites if name not in snaps],
        launch_configuration=microk8s_host.launch_configuration(**preflight.cidrs(desired.site)) if has_cidrs else "",
    )
    microk8s.held(name="cluster: hold refreshes")
    _images(desired)  # first, because air-gapped MicroK8s is not ready until its system images are imported
    # After the first release, only plan warns, because the owner may have replaced a system image.
    is_new = read_fact(FileOf, path=f"{tools.HOME}/values-{desired.site.release_name}.yaml") is None
    if snaps and is_new and "images" not in kubernetes.ignore_preflight:
        system_images.present(name="image: check MicroK8s' system images", addons=" ".join(kubernetes.addons))
    microk8s.running(name="cluster: start MicroK8s")
    microk8s.addons(name="cluster: enable add-ons", addons=desired.site.kubernetes.addons)
    kube.ready(name="cluster: wait for the cluster", kubectl=desired.kubectl)


def _encrypts(desired: DesiredState) -> bool:
    """Return whether to configure Secret encryption. An existing K3s keeps its setting, which cannot be changed."""
    if desired.site.kubernetes.role == "agent" or read_fact(FileOf, path=k3s_host.CREDENTIALS) is None:
        return desired.site.kubernetes.encrypt_secrets
    return read_fact(FileOf, path=k3s_host.ENCRYPTION) is not None


def _sets_up_gpus(desired: DesiredState) -> bool:
    """Return whether the fleet must set up GPUs in this host."""
    return bool(desired.site.gpu.count) and _sets_up_device_plugin(desired)


def _sets_up_device_plugin(desired: DesiredState) -> bool:
    """Return whether the fleet must offer GPUs to pods: NVIDIA only, and not if the owner's plugin already does."""
    config = desired.site
    if not task_gpus.are_used(config) or config.gpu.vendor != "nvidia":
        return False
    if (config.gpu.count and config.distro != "existing") or PLUGIN_PART in read_fact(InstalledParts):
        return True
    resources = {config.gpu.resource_name, task_gpus.resource(config)}
    nodes = read_fact(Nodes, kubectl=desired.kubectl) or ()
    return not any(node.devices.get(resource) for node in nodes for resource in resources)


def _toolkit(desired: DesiredState) -> None:
    packages = [file.sha256 for file in desired.files if file.kind == "gpu-package"]
    gpu.toolkit(name="host: install the NVIDIA container toolkit", packages=packages)


def _gpu_cluster(desired: DesiredState) -> None:
    kubectl, handler = desired.kubectl, desired.distro.nvidia_handler
    gpu.runtime_class(name="cluster: create the RuntimeClass", kubectl=kubectl, handler=handler)
    if desired.site.gpu.count:  # agents label their own nodes
        gpu.labelled(name="cluster: label the node", kubectl=kubectl)
    chart = desired.first("gpu-chart")
    if chart is None:
        return
    shared = desired.site.gpu
    text = nvidia.plugin_values(shared.sharing, shared.replicas, shared.resource_name)
    values = f"{tools.HOME}/values-{PLUGIN}.yaml"
    files.text(name="cluster: write the device plugin's values", path=values, content=text)
    kube.namespace(
        name=f"cluster: create namespace {PLUGIN}", kubectl=desired.kubectl, name_=PLUGIN, level="privileged"
    )
    helm.release(
        name="cluster: install the device plugin",
        helm=desired.helm,
        release_name=PLUGIN,
        namespace=PLUGIN,
        chart=f"{tools.BLOBS}/{chart.sha256}",
        values=values,
        digest=nvidia.plugin_digest(chart.sha256, text),
    )
