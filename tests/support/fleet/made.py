"""Build test fleets: a bundle with small files, a fleet file and fake sites."""

import contextlib
import hashlib
import io
import json
import shutil
import sys
import tarfile
from pathlib import Path

import yaml

from edge.fleet import bundle
from edge.fleet.commands.session import Session, open_fleet
from edge.fleet.connections import Connections
from edge.fleet.inventory import hosts
from tests.support.fleet.hosts import INSTALL_SH
from tests.support.fleet.sandbox import PARSERS, Sandbox

WORKER = (sys.executable, str(Path(__file__).parent / "fake_site.py"))
SANDBOX = (sys.executable, str(Path(__file__).parent / "sandbox.py"))


def image_archive(path, *, layers, reference="fl-site", config=b"{}"):
    """An OCI archive with these layers, as skopeo would write it."""

    def blob(content, media_type):
        return {
            "mediaType": media_type,
            "digest": f"sha256:{hashlib.sha256(content).hexdigest()}",
            "size": len(content),
        }

    kinds = "application/vnd.oci.image."
    blobs = {layer: blob(layer, f"{kinds}layer.v1.tar") for layer in layers}
    described = blob(config, f"{kinds}config.v1+json")
    manifest = json.dumps({"schemaVersion": 2, "config": described, "layers": list(blobs.values())}).encode()
    top = blob(manifest, f"{kinds}manifest.v1+json")
    files = {"oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}
    files["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [top]}).encode()
    for content in (*layers, config, manifest):
        files[f"blobs/sha256/{hashlib.sha256(content).hexdigest()}"] = content
    with tarfile.open(path, "w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return top["digest"]


def bundle_images(version="0.7.1"):
    """The site's own image, as a bundle's file names it."""
    return [{"reference": f"registry.test/fl-site:{version}", "archive": "fl-site.tar", "value": "image"}]


def bundle_source(folder, *, version="0.7.1", layers=(b"base layer", b"top layer"), **more):
    """The file from which a bundle is built, with what it names."""
    folder.mkdir(parents=True, exist_ok=True)
    for name in ("chart.tgz", "helm", "k3s", "install.sh"):
        if not (folder / name).exists():
            (folder / name).write_text(f"{name} of {version}\n")
    image_archive(folder / "fl-site.tar", layers=list(layers))
    source = {
        "version": version,
        "chart": "chart.tgz",
        "images": bundle_images(version),
        "helm": {"version": "v4.1.4", "binary": "helm"},
        "k3s": {"version": "v1.34.1+k3s1", "binary": "k3s", "install": "install.sh"},
        **more,
    }
    source = {key: value for key, value in source.items() if value is not None}
    path = folder / "bundle.yaml"
    path.write_text(yaml.safe_dump(source))
    return path


def fleet_values(some, /, **changes):
    """A fleet file's content."""
    values = {
        "fleet": {"name": "test"},
        "gateway": {"addresses": ["fl.test:443"]},
        "release": {"version": "0.7.1", "bundle": "bundle"},
        "defaults": {"values": {"tasks": {"image": {"repository": "registry.test/tasks"}}}},
        "rollout": {"soak_s": 0, "gate_s": 2, "waves": [{"name": "canary", "select": {"ring": "canary"}}]},
    }
    values["sites"] = [{"id": name, "host": name, **keys} for name, keys in some.items()]
    return values | changes


class FakeSession(Session):
    """A session with fake sites."""

    natures: dict = {}  # noqa: RUF012 - set by made_up

    def connect(self, *, executes, hold=()):
        directory = self.store.directory / "sites"
        directory.mkdir(exist_ok=True)
        data = []
        for name, host in hosts(self.fleet, self.wanted, Path("none")):
            more = {"fake": FakeSession.natures.get(name, {}), "fake_directory": str(directory)}
            kept = {key: value for key, value in host.items() if key.startswith("fedfleet") or key == "_sudo"}
            data.append((f"@fake/{name}", {**kept, **more}))
        return Connections(data, log=self.store.log, executes=executes, command=self.worker, hold=hold)


def fake_fleet(folder, sites, *, natures=None, **changes):
    """Create a fleet of fake sites with its bundle. A second call with another version upgrades it."""
    version = changes.get("release", {}).get("version", "0.7.1")
    bundle.build(bundle_source(folder / "source", version=version), folder / "bundle")
    return fake_session(folder, sites, natures=natures, **changes)


def fake_session(folder, sites, *, natures=None, **changes):
    """Create a fleet of fake sites whose bundle exists."""
    (folder / "fleet.yaml").write_text(yaml.safe_dump(fleet_values(sites, **changes)))
    FakeSession.natures = natures or {}
    session = open_fleet(folder / "fleet.yaml", home=folder / "home")
    return FakeSession(session.fleet, session.wanted, session.store, WORKER)


class SandboxSession(FakeSession):
    """A session whose sites are folders, see ``sandbox.py``."""

    def host(self, name, **nature):
        """One of its hosts, made on first use."""
        return Sandbox(self.store.directory / "sites" / name, **nature)


def sandbox_bundle(folder, **source):
    """A bundle whose K3s and Helm are doubles; more keys of its file may be given."""
    files = folder / "source"
    files.mkdir(exist_ok=True)
    for name in ("k3s", "helm"):
        shutil.copy(Path(__file__).parent / "doubles.py", files / name)
    (files / "install.sh").write_text(INSTALL_SH)
    bundle.build(bundle_source(files, **source), folder / "bundle")


def sandboxes(folder, sites, **changes):
    """A fleet whose hosts are folders, beside its bundle."""
    (folder / "fleet.yaml").write_text(yaml.safe_dump(fleet_values(sites, **changes)))
    session = open_fleet(folder / "fleet.yaml", home=folder / "home")
    link_parsers(session.store.directory / "sites")
    return SandboxSession(session.fleet, session.wanted, session.store, SANDBOX)


def link_parsers(folder):
    """Let the real ctr, kubectl and Helm, where available, parse the command lines of the sandboxes in a folder."""
    from tests.support.charts import tools

    if (folder / PARSERS).exists():
        return
    (folder / PARSERS).mkdir(parents=True)
    if ctr := shutil.which("ctr"):
        (folder / PARSERS / "ctr").symlink_to(ctr)
    with contextlib.suppress(tools.NoHelmError):
        # Not the kubectl on PATH, which can be a dispatcher that first asks a server for its version.
        for name in ("kubectl", "helm"):
            (folder / PARSERS / name).symlink_to(tools.program(name, tools.PACKAGE))


def site_state(session, name):
    """Return the recorded state of a fake site."""
    return json.loads((session.store.directory / "sites" / f"{name}.json").read_text())
