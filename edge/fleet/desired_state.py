"""Compute each site's desired state from the fleet file and bundle, as plain data for the worker and plain pyinfra."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import re
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from edge.fleet import cpu_architectures, distros, gpu, smoke_data, task_gpus, task_images, tools
from edge.fleet.config import Fleet, merged, serving_config
from edge.fleet.config.proxy_config import PROXY_SECRET, Proxy
from edge.fleet.config.site_config import Site
from edge.fleet.manifest import BLOBS, MANIFEST, SIGNATURE, File, Image, Manifest, read_manifest
from fl.config import load, to_dict
from fl.config.toml import read_text
from fl.config.yaml import dump_yaml, parse_generated
from fl.errors import ConfigError
from fl.protocol import handshake
from fl.system.files.file_errors import reading

JOIN_SECRET = "fl-site-join"  # noqa: S105 - the name of a Secret
IDENTITY_SECRET = "fl-site-identity"  # noqa: S105
POLICY = "fl-site-policy"
REVISION_ANNOTATION = "fedfleet.dev/revision"

KUBECTL_TIMEOUT_S = 20
"""Request timeout for kubectl."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DesiredState:
    """The desired state of one site."""

    site: Site
    """Its entry of the fleet file, with the GPU requirements raised to those of its task image."""
    version: str
    """Release."""
    digest: str
    """Digest of chart, values and images (16 hexadecimal digits), which identifies the release."""
    values: str
    """The chart's values, as YAML."""
    files: tuple[File, ...]
    """Files of the bundle that this site needs."""
    images: tuple[Image, ...]
    """Its images."""
    policy: str | None = None
    """Content of the initial policy file."""
    bundle: str
    """Local path of the bundle."""
    manifest: str
    """Content of its manifest."""
    signature: str = ""
    """Content of the manifest's signature; empty if the bundle is unsigned."""
    signers: str = ""
    """Content of the allowed signers file."""
    revision: int
    """The revision that the bundle's chart states; see ``fl.protocol.handshake``."""
    architectures: Mapping[str, tuple[str, ...]] = dataclasses.field(default_factory=dict)
    """CPU architectures of its files and images, by name, where they are known."""

    @property
    def parsed_values(self) -> dict[str, Any]:
        """The chart's values."""
        values: dict[str, Any] = parse_generated(self.values)
        return values

    @property
    def is_outdated(self) -> bool:
        """Whether the bundle's sites get no request. An operator deploys such a bundle to go back."""
        return self.revision < handshake.REVISION

    @property
    def proxy(self) -> Proxy:
        """The proxy that the site uses."""
        return Proxy.from_values(self.parsed_values)

    @property
    def distro(self) -> distros.Distro:
        """The site's Kubernetes distribution."""
        return distros.of(self.site)

    @property
    def kubectl(self) -> str:
        """Kubectl's command line at the site."""
        return self.distro.kubectl_within(KUBECTL_TIMEOUT_S)

    @property
    def helm(self) -> str:
        """Helm's command line at the site."""
        return tools.helm(self.distro.kubeconfig)

    @property
    def has_release(self) -> bool:
        """Whether this host gets a Helm release. A K3s agent only adds a node."""
        return self.site.kubernetes.role == "server"

    def first(self, kind: str) -> File | None:
        """The file of a kind, if there is one."""
        return next((file for file in self.files if file.kind == kind), None)

    def need(self, kind: str) -> File:
        """The file of a kind.

        Raises:
            ConfigError: If the bundle has none.
        """
        file = self.first(kind)
        if file is None:
            raise ConfigError(
                f"the bundle has no {kind}, which site {self.site.id} needs", hint="fl fleet bundle build"
            )
        return file

    @property
    def blobs(self) -> dict[str, int]:
        """Sizes of all blobs that the host needs, by digest."""
        sizes = {file.sha256: file.size_bytes for file in self.files}
        return sizes | {blob.sha256: blob.size_bytes for image in self.images for blob in image.blobs}

    def source(self, sha256: str) -> str:
        """Return the local path of a bundle file."""
        return str(Path(self.bundle) / "blobs" / sha256)

    def to_dict(self) -> dict[str, Any]:
        """Return the desired state as a JSON-serialisable dictionary."""
        return to_dict(self)

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> DesiredState:
        """The inverse of ``to_dict``."""
        return load(cls, values)


def wanted(fleet: Fleet) -> dict[str, DesiredState]:
    """Return the desired state of each site, by id.

    Raises:
        InputError: If the bundle is missing, has another version, or lacks a file that a site needs.
    """
    bundle = fleet.release.bundle
    manifest = read_manifest(bundle)
    if manifest.version != fleet.release.version:
        raise ConfigError(
            f"release.version is {fleet.release.version}, the bundle at {bundle} is {manifest.version}",
            hint=f"set version: {manifest.version}, or build the other bundle",
        )
    signature = _read(bundle / SIGNATURE)
    signers = ""
    if fleet.release.signers is not None:
        signers = _read(fleet.release.signers)
        if not signers or not signature:
            missing = fleet.release.signers if not signers else bundle / SIGNATURE
            raise ConfigError(f"release.signers requires a signed bundle, but {missing} is missing")
    text = _read(bundle / MANIFEST)
    found = {}
    cuda = task_images.cuda_requirements(bundle, manifest.images)
    revision = _chart_revision(bundle, manifest.first("chart"))
    architectures = cpu_architectures.read(bundle, manifest)
    task_gpus.warn_of_unused(fleet.sites)
    for site in fleet.sites:
        policy = _policy(site)
        files, images = _parts(manifest, site)
        images = task_images.select(site, images, cuda)
        parsed = chart_values(fleet, site, images, revision)
        if site.is_serving and "image" not in parsed["serving"]:
            raise ConfigError(
                f"site {site.id} has no image for its model servers",
                hint="add fl-serving to bundle.yaml with serving: true or value: serving.image, "
                "or set values.serving.image",
            )
        serving_config.check_tls(site.id, parsed)
        values = dump_yaml(parsed)
        task_image = task_images.reference(parsed, manifest.version)
        required = next((cuda.get(image.reference) for image in images if task_image.endswith(image.digest)), None)
        if required is None and re.search(r"(^|/)fl-site-jetson[:@]", task_image):
            required = task_images.JETSON
        names = [file.name for file in files] + [image.reference for image in images]
        chart = next((file.sha256 for file in files if file.kind == "chart"), "")
        desired = DesiredState(
            site=dataclasses.replace(site, gpu=task_images.with_requirements(site.gpu, required)),
            version=manifest.version,
            digest=_digest(chart, values, images),
            values=values,
            files=files,
            images=images,
            policy=policy,
            bundle=str(bundle),
            manifest=text,
            signature=signature if signers else "",
            signers=signers,
            revision=revision,
            architectures={name: architectures[name] for name in names if name in architectures},
        )
        for kind in _needed(site):
            desired.need(kind)
        found[site.id] = desired
    return found


def chart_values(
    fleet: Fleet, site: Site, images: tuple[Image, ...], revision: int = handshake.REVISION
) -> dict[str, Any]:
    """Return the ``fl-site`` chart values generated from the fleet file, overridden by the site's ``values``."""
    values: dict[str, Any] = {
        "site": {"id": site.id},
        "gateway": {"addresses": list(fleet.gateway.addresses)},
        "enrolment": {"existingSecret": JOIN_SECRET},
        "gpu": {"count": site.gpu.task_count},
    }
    if proxy := fleet.gateway.proxy if site.proxy.url is None else site.proxy.url:
        values["gateway"]["proxy"] = proxy
        if site.proxy.secret or site.proxy.credentials_file:
            values["gateway"]["proxySecret"] = {"existingSecret": site.proxy.secret or PROXY_SECRET}
    if task_gpus.are_used(site):
        maker = gpu.VENDORS[site.gpu.vendor]
        if maker.runtime_class:
            values["gpu"]["runtimeClassName"] = maker.runtime_class
        if site.gpu.resource_name != gpu.nvidia.MAKER.resource:
            values["gpu"]["resourceName"] = site.gpu.resource_name
    if site.data:
        values["data"] = [
            {"name": mount.name, "hostPath": mount.path, "readOnly": mount.read_only} for mount in site.data
        ]
    if site.datasets is not None:
        values["datasets"] = [dataset.chart_entry() for dataset in site.datasets]
    if site.wheelhouse:
        values["wheelhouse"] = {"volume": site.wheelhouse}
    if site.app_images:
        values["tasks"] = {"appImages": dict(site.app_images)}
    if site.auto_size:
        values.setdefault("tasks", {})["autoSize"] = True
    if site.gpu.idle_s is not None and task_gpus.are_used(site):
        values.setdefault("tasks", {})["idleSeconds"] = site.gpu.idle_s
    if site.is_serving:
        values["serving"] = site.serving.chart_values() | {"enabled": True}
    for image in images:
        if image.value:
            repository, _, tag = image.reference.rpartition(":")
            image_values: dict[str, Any] = {"repository": repository, "tag": tag, "digest": image.digest}
            for key in reversed(image.value.split(".")):
                image_values = {key: image_values}
            values = merged(values, image_values)
    values = merged(values, site.values)
    return smoke_data.added_to(values, takes_runs=revision >= handshake.REVISION) if site.smoke_data else values


def _parts(manifest: Manifest, site: Site) -> tuple[tuple[File, ...], tuple[Image, ...]]:
    """Select the bundle's files and images that match a site's distribution, role, GPUs and model servers."""
    kinds = {"k3s": {"k3s", "k3s-install", "k3s-images"}, "microk8s": {"snap", "snap-assertion"}}.get(
        site.distro, set()
    )
    has_release = site.kubernetes.role == "server"
    if has_release:
        kinds |= {"chart", "helm"}
    if site.gpu.count:
        kinds.add("gpu-package")
    applicable = {"", site.distro}
    if task_gpus.are_used(site):
        applicable.add("gpu")
        if has_release:
            kinds.add("gpu-chart")
    images = tuple(image for image in manifest.images if image.only in applicable)
    if not site.is_serving:
        images = tuple(image for image in images if image.value != serving_config.IMAGE_VALUE)
    return tuple(file for file in manifest.files if file.kind in kinds), images


def _chart_revision(bundle: Path, chart: File | None) -> int:
    """Return the revision of the bundle's chart. One that cannot be read counts as current; Helm reports it later."""
    if chart is None:
        return handshake.REVISION
    try:
        with tarfile.open(bundle / BLOBS / chart.sha256) as archive:
            member = next(entry for entry in archive if entry.name.partition("/")[2] == "Chart.yaml")
            file = archive.extractfile(member)
            annotations = parse_generated(file.read() if file else "").get("annotations") or {}
        return int(annotations.get(REVISION_ANNOTATION, handshake.UNSTATED_REVISION))
    except (OSError, tarfile.TarError, StopIteration, AttributeError, ValueError):
        return handshake.REVISION


def _needed(site: Site) -> list[str]:
    needed = ["chart"] if site.kubernetes.role == "server" else []
    return needed + (["k3s", "k3s-install"] if site.distro == "k3s" else [])


def _digest(chart: str, values: str, images: tuple[Image, ...]) -> str:
    parts = [chart, values, *(f"{image.reference}@{image.digest}" for image in images)]
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:16]


def _policy(site: Site) -> str | None:
    if site.policy is None:
        return None
    text = _read(site.policy)
    if not text:
        raise ConfigError(f"no policy file {site.policy} for site {site.id}")
    from fl.policy.loader import Policy

    try:
        Policy.from_text(text, site.policy)
    except ConfigError as err:
        raise ConfigError(
            f"the policy of site {site.id}: {err.message}", hint=err.hint, code=err.code, key=err.key
        ) from err
    return text


def _read(path: Path) -> str:
    with reading(path), contextlib.suppress(FileNotFoundError):
        try:
            return path.read_text(encoding="utf-8")  # keeps a byte order mark, which is part of deployed digests
        except UnicodeDecodeError:
            return read_text(path)
    return ""
