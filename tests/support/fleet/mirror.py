"""A local mirror with the publishers' layout and checksum formats. Its programs are the doubles.

The addresses are written out here, so that they do not follow a change in ``edge.fleet.downloads``. Like the real
servers, it redirects release assets and layers to another origin, and requires registry tokens and the store's headers.

Example:
    with Mirror() as mirror:
        ...  # fl fleet bundle build bundle.yaml --mirror {mirror.url}
"""

import base64
import collections
import contextlib
import gzip
import hashlib
import http.server
import io
import itertools
import json
import tarfile
import threading
from pathlib import Path
from urllib.parse import parse_qs, quote, unquote

import yaml

from tests.support.fleet.hosts import INSTALL_SH
from tests.support.fleet.made import image_archive

DOUBLES = Path(__file__).parent / "doubles.py"
ARCHITECTURES = ("amd64", "arm64")
K3S = "github.com/k3s-io/k3s/releases/download/v1.34.1+k3s1"
NEW_K3S = "github.com/k3s-io/k3s/releases/download/v1.36.5+k3s1"
ROOT_KEY = "-CvQKAwRQ5h3Ffn10FILJoEZUXOv6km9FwA80-Rcj-f-6jadQ89VRswHNiEB9Lxk"
IMAGES = (
    "registry-1.docker.io/v2/calico/cni:v3.29.3",
    "registry-1.docker.io/v2/calico/kube-controllers:v3.29.3",
    "registry-1.docker.io/v2/calico/node:v3.29.3",
    "registry-1.docker.io/v2/cdkbot/hostpath-provisioner:1.6.0",
    "registry-1.docker.io/v2/coredns/coredns:1.12.3",
    "registry-1.docker.io/v2/library/busybox:1.28.4",
    "registry.k8s.io/v2/pause:3.10",
    "nvcr.io/v2/nvidia/k8s-device-plugin:v0.20.0",
)
NEW_COREDNS = "registry-1.docker.io/v2/coredns/coredns:1.14.3"
TOKEN_SERVICES = {"registry-1.docker.io": "auth.docker.io/token", "nvcr.io": "nvcr.io/proxy_auth"}
TOOLKIT = {
    "libnvidia-container1": "",
    "libnvidia-container-tools": "libnvidia-container1 (= 1.20.2-1)",
    "nvidia-container-toolkit-base": "",
    "nvidia-container-toolkit": "nvidia-container-toolkit-base (= 1.20.2-1), libnvidia-container-tools (= 1.20.2-1)",
}

MirrorRequest = collections.namedtuple("MirrorRequest", ["path", "headers"])


def sha256(content):
    return hashlib.sha256(content).hexdigest()


def tar(members, *, gzipped=True):
    """An archive of executable files. A content of ``None`` is a directory, and text is a link's target."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for name, content in members.items():
            member = tarfile.TarInfo(name)
            member.mode = 0o755
            if isinstance(content, bytes):
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
            else:
                member.type = tarfile.DIRTYPE if content is None else tarfile.SYMTYPE
                member.linkname = content or ""
                archive.addfile(member)
    return gzip.compress(buffer.getvalue(), compresslevel=0, mtime=0) if gzipped else buffer.getvalue()


def debian_package(name):
    """One of the toolkit's packages, which dpkg can install (deb(5))."""
    control = f"Package: {name}\nVersion: 1.20.2-1\nArchitecture: all\nMaintainer: x\nDescription: x\n"
    if TOOLKIT[name]:
        control += f"Depends: {TOOLKIT[name]}\n"
    data = {"./usr": None, "./usr/bin": None, f"./usr/{name}.txt": b""}  # dpkg forgets a package without files
    if name.endswith("base"):
        for program in ("nvidia-ctk", "nvidia-container-runtime"):
            data[f"./usr/bin/{program}"] = b"#!/bin/sh\necho NVIDIA Container Toolkit CLI version 1.20.2\n"
    members = {
        "debian-binary": b"2.0\n",
        "control.tar": tar({"./control": control.encode()}, gzipped=False),
        "data.tar": tar(data, gzipped=False),
    }
    package = b"!<arch>\n"
    for member, content in members.items():
        package += f"{member:16}{0:<12}{0:<6}{0:<6}{100644:<8}{len(content):<10}`\n".encode() + content
    return package


def own_images(directory):
    """Entries of ``images`` with small archives, in place of the images that a container engine would build."""
    roles = {"site": ("image", ""), "site-torch": ("tasks.image", ""), "site-cuda": ("tasks.image", "gpu")}
    entries = []
    for name, (value, only) in roles.items():
        image_archive(directory / f"{name}.tar", layers=[name.encode()])
        entries.append({"reference": f"localhost/fl-{name}:1", "archive": f"{name}.tar", "value": value, "only": only})
    return entries


@contextlib.contextmanager
def serving(handler, tls=None):
    """Serve on a free port of loopback."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


class Mirror:
    """The mirror, as a context manager.

    Args:
        helm: The program to publish as Helm.
        tls: A server's ``SSLContext``.
        login: The ``user:password`` that it requires in place of tokens.

    Attributes:
        files: The contents by ``HOST/PATH``.
        faults: By ``HOST/PATH``, how the next requests fail: ``"cut"`` after half of the body, ``"whole"`` to ignore
            the range, a status, an address to redirect to, or a function to call first.
        requests: All requests so far.
    """

    def __init__(self, *, helm=DOUBLES, tls=None, login=""):
        self.files = {}
        self.faults = {}
        self.requests = []
        self.login = login
        self._tls = tls
        self._publish_installer_and_chart()
        for architecture in ARCHITECTURES:
            program = DOUBLES.read_bytes() + f"# {architecture}\n".encode()
            self.publish_k3s(architecture, program)
            self.publish_k3s(architecture, program.replace(b"v1.34.1+k3s1", b"v1.36.5+k3s1"), NEW_K3S)
            self.publish_helm(architecture, {f"linux-{architecture}/helm": Path(helm).read_bytes()})
            self._publish_toolkit(architecture)
        self.publish_snap("snapd", 25202)
        self.publish_snap("core22", 2133)
        self.publish_snap("microk8s", 8511)
        for image in (*IMAGES, NEW_COREDNS):
            self.publish_image(image)

    def __enter__(self):
        self._stack = contextlib.ExitStack()
        front, storage = (self._stack.enter_context(serving(_Handler, self._tls)) for _ in range(2))
        front.mirror = storage.mirror = self
        self.url = front.url
        self.storage_url = storage.url
        return self

    def __exit__(self, *_):
        self._stack.close()

    def publish_k3s(self, architecture, program, release=K3S):
        assets = {
            f"k3s-airgap-images-{architecture}.tar": b"uncompressed",
            f"k3s-airgap-images-{architecture}.tar.zst": f"images for {architecture}".encode(),
            {"amd64": "k3s", "arm64": "k3s-arm64"}[architecture]: program,
        }
        checksums = "".join(f"{sha256(content)}  {name}\n" for name, content in assets.items())
        assets[f"sha256sum-{architecture}.txt"] = checksums.encode()
        self.files |= {f"{release}/{name}": content for name, content in assets.items()}

    def publish_helm(self, architecture, members):
        path = f"get.helm.sh/helm-v4.1.4-linux-{architecture}.tar.gz"
        self.files[path] = tar({f"linux-{architecture}/LICENSE": b"Apache", **members})
        self.files[f"{path}.sha256"] = f"{sha256(self.files[path])}\n".encode()

    def publish_snap(self, name, first_revision):
        """Release consecutive revisions: stable for amd64 and arm64, and then edge."""
        tracks, base = (["1.34", "1.36"], "core22") if name == "microk8s" else (["latest"], None)
        snap_id = sha256(name.encode())[:32]
        self._assert("account-key/store", {"account-id": "canonical"}, key=ROOT_KEY)
        self._assert("account/uploader", {"account-id": "uploader"})
        declaration = {"snap-id": snap_id, "snap-name": name, "publisher-id": "canonical"}
        self._assert(f"snap-declaration/16/{snap_id}", declaration)
        releases = []
        channels = itertools.product(tracks, ("stable", "edge"), ARCHITECTURES)
        for revision, (track, risk, architecture) in enumerate(channels, first_revision):
            path = f"api.snapcraft.io/api/v1/snaps/download/{snap_id}_{revision}.snap"
            self.files[path] = json.dumps({"name": name, "revision": revision, "base": base, "track": track}).encode()
            digest = hashlib.sha3_384(self.files[path]).digest()
            headers = {"snap-id": snap_id, "snap-revision": revision, "developer-id": "uploader"}
            self._assert(f"snap-revision/{base64.urlsafe_b64encode(digest).decode()}", headers)
            channel = {"architecture": architecture, "track": track, "risk": risk}
            download = {"url": f"https://{path}", "sha3-384": digest.hex()}
            releases.insert(0, {"channel": channel, "download": download, "revision": revision})
        self.files[f"api.snapcraft.io/v2/snaps/info/{name}"] = json.dumps({"channel-map": releases}).encode()

    def publish_image(self, image, build=1):
        api, _, tag = image.partition(":")

        def stored(directory, kind, content):
            media_type = f"application/vnd.docker.{kind}"
            if isinstance(content, dict):
                content = json.dumps({"schemaVersion": 2, "mediaType": media_type, **content}).encode()
            self.files[f"{api}/{directory}/sha256:{sha256(content)}"] = content
            return {"mediaType": media_type, "digest": f"sha256:{sha256(content)}", "size": len(content)}

        manifests = []
        for system, architecture in (("windows", "amd64"), ("linux", "amd64"), ("linux", "arm64")):
            platform = {"os": system, "architecture": architecture}
            content = tar({"about": f"{image} {system}/{architecture} {build}".encode()})
            layer = stored("blobs", "image.rootfs.diff.tar.gzip", content)
            config = stored("blobs", "container.image.v1+json", json.dumps(platform).encode())
            manifest = stored("manifests", "distribution.manifest.v2+json", {"config": config, "layers": [layer]})
            manifests.append({**manifest, "platform": platform})
        index = stored("manifests", "distribution.manifest.list.v2+json", {"manifests": manifests})
        self.files[f"{api}/manifests/{tag}"] = self.files[f"{api}/manifests/{index['digest']}"]

    def _assert(self, path, headers, key="store"):
        headers = {"type": path.partition("/")[0], "authority-id": "canonical", **headers, "sign-key-sha3-384": key}
        head = "".join(f"{name}: {value}\n" for name, value in headers.items())
        self.files[f"api.snapcraft.io/v2/assertions/{path}"] = f"{head}\nc2lnbmF0dXJl\n".encode()

    def _publish_installer_and_chart(self):
        for release in (K3S, NEW_K3S):
            installer = f"raw.githubusercontent.com/k3s-io/k3s/{release.rpartition('/')[2]}/install.sh"
            self.files[installer] = INSTALL_SH.encode()
            self.files[f"{installer}.sha256sum"] = f"{sha256(INSTALL_SH.encode())}  install.sh\n".encode()
        charts = []
        for version in ("0.20.1", "0.20.0"):
            path = f"nvidia.github.io/k8s-device-plugin/stable/nvidia-device-plugin-{version}.tgz"
            chart = f"apiVersion: v2\nname: nvidia-device-plugin\nversion: {version}\n"
            self.files[path] = tar({"nvidia-device-plugin/Chart.yaml": chart.encode()})
            charts.append({"version": version, "digest": sha256(self.files[path]), "urls": [f"https://{path}"]})
        index = yaml.safe_dump({"apiVersion": "v1", "entries": {"nvidia-device-plugin": charts}})
        self.files["nvidia.github.io/k8s-device-plugin/stable/index.yaml"] = index.encode()

    def _publish_toolkit(self, architecture):
        directory = f"nvidia.github.io/libnvidia-container/stable/deb/{architecture}"
        index = ""
        for name in TOOLKIT:
            for version, content in (("1.20.1-1", b"older"), ("1.20.2-1", debian_package(name))):
                file = f"{name}_{version}_{architecture}.deb"
                self.files[f"{directory}/{file}"] = content
                index += f"Package: {name}\nVersion: {version}\nFilename: ./{file}\nSHA256: {sha256(content)}\n"
                index += "Description: NVIDIA\n Provides tools.\n .\n More text.\n\n"
        self.files[f"{directory}/Packages"] = index.encode()


class _Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        mirror = self.server.mirror
        target, _, query = self.path.partition("?")
        path = unquote(target[1:])
        host = path.partition("/")[0]
        mirror.requests.append(MirrorRequest(path, self.headers))
        authorization = self.headers["Authorization"]
        if self.server.url == mirror.storage_url:
            return self._answer(400) if authorization else self._send_file(path)
        if mirror.login:
            if authorization != f"Basic {base64.b64encode(mirror.login.encode()).decode()}":
                return self._answer(401, {"WWW-Authenticate": 'Basic realm="mirror"'})
        elif path in TOKEN_SERVICES.values():
            return self._answer(200, body=json.dumps({"token": parse_qs(query)["scope"][0]}).encode())
        elif host in TOKEN_SERVICES:
            scope = f"repository:{'/'.join(path.split('/')[2:-2])}:pull"
            if authorization != f"Bearer {scope}":
                challenge = f'Bearer realm="{mirror.url}/{TOKEN_SERVICES[host]}",service="{host}",scope="{scope}"'
                return self._answer(401, {"WWW-Authenticate": challenge})
        if path not in mirror.files:
            return self._answer(404)
        if not self._has_required_headers(path):
            return self._answer(400)
        if "/download/" in path or "/blobs/" in path:
            return self._answer(302, {"Location": f"{mirror.storage_url}/{quote(path)}?signature=secret"})
        return self._send_file(path)

    def _has_required_headers(self, path):
        if "/snaps/info/" in path:
            return self.headers["Snap-Device-Series"] == "16" and "User-Agent" in self.headers
        if "/assertions/" in path:
            return self.headers["Accept"] == "application/x.ubuntu.assertion"
        if "/manifests/" in path and self.server.mirror.files[path].startswith(b"{"):
            return json.loads(self.server.mirror.files[path])["mediaType"] in self.headers.get("Accept", "")
        return True

    def _send_file(self, path):
        content = self.server.mirror.files[path]
        fault = (self.server.mirror.faults.get(path) or [""]).pop(0)
        if callable(fault):
            fault()
        elif isinstance(fault, int):
            return self._answer(fault)
        elif "/" in fault:
            return self._answer(302, {"Location": fault})
        if "Range" not in self.headers or fault == "whole":
            return self._answer(200, body=content, is_cut=fault == "cut")
        start = int(self.headers["Range"].removeprefix("bytes=").removesuffix("-"))
        if start >= len(content):
            return self._answer(416)
        extent = {"Content-Range": f"bytes {start}-{len(content) - 1}/{len(content)}"}
        return self._answer(206, extent, content[start:], is_cut=fault == "cut")

    def _answer(self, status, headers=None, body=b"", is_cut=False):
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **(headers or {})}.items():
            self.send_header(name, value)
        with contextlib.suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(body[: len(body) // 2] if is_cut else body)
