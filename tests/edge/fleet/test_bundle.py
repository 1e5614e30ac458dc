"""Bundles: contents, reproducibility, signatures and detection of damage."""

import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest
import yaml

from edge.fleet import bundle
from edge.fleet.config import Fleet
from edge.fleet.desired_state import wanted
from edge.fleet.distros import microk8s
from edge.fleet.gpu import nvidia
from edge.fleet.manifest import read_manifest
from edge.fleet.rollout import plan
from fl.errors import ConfigError, InputError, ProcessError
from tests.support.fleet import made
from tests.support.fleet.mirror import Mirror, own_images, sha256, tar

EXAMPLE = Path(__file__).parents[3] / "examples/fleet"


@pytest.fixture
def out(tmp_path):
    return tmp_path / "bundle"


def test_the_same_files_make_the_same_bundle(tmp_path, out):
    source = made.bundle_source(tmp_path / "source")
    bundle.build(source, out)
    first = (out / "bundle.json").read_bytes()
    bundle.build(source, tmp_path / "other")
    assert (tmp_path / "other/bundle.json").read_bytes() == first
    assert bundle.verify(out).blobs == read_manifest(out).blobs


def test_layers_shared_by_two_images_are_stored_once(tmp_path, out):
    source = made.bundle_source(tmp_path / "source", layers=(b"shared", b"one"))
    made.image_archive(tmp_path / "source/second.tar", layers=[b"shared", b"two"])
    values = yaml.safe_load(source.read_text())
    values["images"].append({"reference": "registry.test/other:1", "archive": "second.tar"})
    source.write_text(yaml.safe_dump(values))
    first, second = bundle.build(source, out).images
    shared = {blob.sha256 for blob in first.blobs} & {blob.sha256 for blob in second.blobs}
    assert len(shared) == 2  # a layer and the configuration
    assert len(list((out / "blobs").iterdir())) == len(read_manifest(out).blobs)


def test_an_upgrade_has_only_new_blobs_to_send(tmp_path, out):
    old = bundle.build(made.bundle_source(tmp_path / "a", layers=(b"base", b"old app")), tmp_path / "old")
    new = bundle.build(made.bundle_source(tmp_path / "a", layers=(b"base", b"new app")), out)
    fresh = set(new.blobs) - set(old.blobs)
    assert len(fresh) == 2  # the layer and the image's manifest


def test_damaged_or_missing_files_are_reported(tmp_path, out):
    bundle.build(made.bundle_source(tmp_path / "source"), out)
    victim = next((out / "blobs").iterdir())
    content = victim.read_bytes()
    victim.write_bytes(content[:-1] + b"?")
    with pytest.raises(InputError, match=f"{victim.name} is damaged"):
        bundle.verify(out)
    victim.unlink()
    with pytest.raises(InputError, match=f"{victim.name} is missing"):
        bundle.verify(out)


def test_a_signature_is_valid_only_for_its_manifest_and_signer(tmp_path, out):
    for name in ("key", "other"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / name], check=True)
        public = (tmp_path / f"{name}.pub").read_text()
        (tmp_path / f"{name}.signers").write_text(f"fleet {public}")
    bundle.build(made.bundle_source(tmp_path / "source"), out, key=tmp_path / "key")
    bundle.verify(out, signers=tmp_path / "key.signers")
    with pytest.raises(InputError, match="is invalid"):
        bundle.verify(out, signers=tmp_path / "other.signers")
    manifest = json.loads((out / "bundle.json").read_text())
    manifest["version"] = "9.9.9"
    (out / "bundle.json").write_text(json.dumps(manifest))
    with pytest.raises(InputError, match="is invalid"):
        bundle.verify(out, signers=tmp_path / "key.signers")
    bundle.build(made.bundle_source(tmp_path / "source"), out)  # rebuilt without a signature
    with pytest.raises(InputError, match="is not signed"):
        bundle.verify(out, signers=tmp_path / "key.signers")


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"chart": "none.tgz"}, "no such file"),
        ({"images": [{"reference": "x/y:latest", "archive": "fl-site.tar"}]}, "must have a tag other than latest"),
        ({"images": [{"reference": "x/y:1", "archive": "chart.tgz"}]}, "is not an OCI archive"),
        ({"imgaes": []}, "unknown key imgaes"),
    ],
)
def test_a_bundle_file_that_cannot_be_used_is_refused(tmp_path, out, changes, words):
    with pytest.raises(ConfigError) as caught:
        bundle.build(made.bundle_source(tmp_path / "source", **changes), out)
    assert words in caught.value.message
    assert not (out / "bundle.json").exists()


def test_a_damaged_layer_is_rejected(tmp_path, out):
    import io

    source = made.bundle_source(tmp_path / "source")
    path = tmp_path / "source/fl-site.tar"
    with tarfile.open(path) as archive:
        content = {member.name: archive.extractfile(member).read() for member in archive}
    layer = next(name for name, data in content.items() if data == b"top layer")
    content[layer] = b"bad layer"
    with tarfile.open(path, "w") as archive:
        for name, data in content.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
    with pytest.raises(ConfigError, match="is damaged"):
        bundle.build(source, out)


def test_the_bill_of_materials_names_files_and_images(tmp_path, out):
    bundle.build(made.bundle_source(tmp_path / "source"), out)
    bill = json.loads((out / "sbom.cdx.json").read_text())
    assert bill["bomFormat"] == "CycloneDX"
    names = {(part["type"], part["name"]) for part in bill["components"]}
    assert {("container", "registry.test/fl-site"), ("file", "chart.tgz")} <= names
    assert all(part["hashes"][0]["content"] for part in bill["components"])


def stand_in(folder, name):
    """A small file for a large one that the example names."""
    path = folder / name
    path.parent.mkdir(exist_ok=True)
    if path.suffix == ".tar":
        made.image_archive(path, layers=[name.encode()])
    elif path.suffix == ".assert":
        snap, _, revision = path.stem.partition("_")
        path.write_text(f"type: snap-revision\nsnap-name: {snap}\nsnap-revision: {revision}\n")
    else:
        path.write_text(name)


def test_a_released_bundle_file_gives_the_manifest_of_its_release(tmp_path, out):
    """The file is the example of 0.3.0, and the digest is of the manifest that 0.3.0 builds from it."""
    source = shutil.copyfile(Path(__file__).with_name("released_bundle.yaml"), tmp_path / "bundle.yaml")
    for name in re.findall(r"files/[\w.+-]+", source.read_text()):
        stand_in(tmp_path, name)
    bundle.build(source, out)
    assert (
        sha256((out / "bundle.json").read_bytes()) == "0363a26443a1fe35e32f6bf10f868fc1895d789c3db2afae926ad7dedea21ec4"
    )
    assert sorted(path.name for path in tmp_path.iterdir()) == ["bundle", "bundle.yaml", "files"]


def test_an_archive_may_lack_platforms_of_its_index_but_not_all(tmp_path, out):
    """``docker save`` writes such archives with the containerd image store."""
    source = made.bundle_source(tmp_path / "source")
    path = tmp_path / "source/fl-site.tar"
    with tarfile.open(path) as archive:
        members = {member.name: archive.extractfile(member).read() for member in archive}
    (present,) = json.loads(members["index.json"])["manifests"]
    absent = {**present, "digest": f"sha256:{sha256(b'arm64')}"}

    def build(*manifests):
        index = json.dumps({"manifests": manifests}).encode()
        top = {"mediaType": "application/vnd.oci.image.index.v1+json", "digest": f"sha256:{sha256(index)}"}
        members["index.json"] = json.dumps({"manifests": [{**top, "size": len(index)}]}).encode()
        path.write_bytes(tar({**members, f"blobs/sha256/{sha256(index)}": index}))
        return bundle.build(source, out)

    assert sha256(b"top layer") in build(absent, present).blobs
    with pytest.raises(ConfigError, match="no platform"):
        build(absent)
    with pytest.raises(ConfigError, match="not a SHA-256"):
        build(present, {**present, "digest": "sha256:../../outside"})


def test_a_key_that_cannot_sign_leaves_the_earlier_bundle(tmp_path, out):
    first = bundle.build(made.bundle_source(tmp_path / "source"), out)
    source = made.bundle_source(tmp_path / "source", layers=[b"newer"])
    with pytest.raises(ProcessError):
        bundle.build(source, out, key=source)
    assert bundle.verify(out) == first


def test_the_examples_bundle_is_built_signed_and_has_all_that_its_sites_need(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDFLEET_CACHE", str(tmp_path / "cache"))
    folder = shutil.copytree(EXAMPLE, tmp_path / "example")
    with (folder / "bundle.yaml").open("a") as file:
        yaml.safe_dump({"images": own_images(folder)}, file)
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / "key"], check=True)
    (folder / "allowed_signers").write_text(f"fleet {(folder / 'key.pub').read_text()}")
    with Mirror() as mirror:
        bundle.build(folder / "bundle.yaml", folder / "bundle", key=folder / "key", mirror=mirror.url)
    bundle.verify(folder / "bundle", signers=folder / "allowed_signers")

    sites = wanted(Fleet.from_dict(yaml.safe_load((folder / "fleet.yaml").read_text()), beside=folder))
    bare = {"answers": {}, "changes": []}
    assert {name: plan.planned(site, bare, "").warnings for name, site in sites.items()} == dict.fromkeys(sites, ())
    snaps = {microk8s.snap_name(file.name) for file in sites["lyon"].files if file.kind == "snap"}
    assert snaps == {"microk8s", *microk8s.prerequisite_snaps(sites["lyon"].site.kubernetes.channel)}
    packages = {file.name.partition("_")[0] for file in sites["porto"].files if file.kind == "gpu-package"}
    assert packages == {*nvidia.TOOLKIT_PACKAGES}


def test_a_plan_warns_of_an_image_that_an_air_gapped_site_would_lack(tmp_path):
    source = made.bundle_source(tmp_path / "source", gpu_chart="chart.tgz")
    bundle.build(source, tmp_path / "bundle")
    found = wanted(Fleet.from_dict(made.fleet_values({"a": {"gpu": {"count": 1}}}), beside=tmp_path))
    assert plan.planned(found["a"], {"answers": {}, "changes": []}, "").warnings == (
        "the bundle has NVIDIA's device plugin, but not its image k8s-device-plugin: the host needs internet access",
    )


def test_each_site_gets_only_the_files_that_it_needs(tmp_path):
    bundle.build(made.bundle_source(tmp_path / "source"), tmp_path / "bundle")
    values = made.fleet_values(
        {"a": {}, "b": {"distro": "microk8s"}}, gateway={"addresses": ["x:443"], "proxy": "http://p:1"}
    )
    found = wanted(Fleet.from_dict(values, beside=tmp_path))
    assert {file.kind for file in found["a"].files} == {"chart", "helm", "k3s", "k3s-install"}
    assert {file.kind for file in found["b"].files} == {"chart", "helm"}
    written = yaml.safe_load(found["a"].values)
    assert written["image"]["digest"] == found["a"].images[0].digest
    assert written["gateway"] == {"addresses": ["x:443"], "proxy": "http://p:1"}
    assert found["a"].digest != found["b"].digest
    assert type(found["a"]).from_dict(json.loads(json.dumps(found["a"].to_dict()))) == found["a"]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"release": {"version": "0.4.0", "bundle": "bundle"}}, "release.version is 0.4.0, the bundle"),
        ({"release": {"version": "0.7.1", "bundle": "nowhere"}}, "no bundle at"),
        ({"release": {"version": "0.7.1", "bundle": "bundle", "signers": "s"}}, "requires a signed bundle"),
    ],
)
def test_a_bundle_that_does_not_fit_the_fleet_is_refused(tmp_path, changes, words):
    bundle.build(made.bundle_source(tmp_path / "source"), tmp_path / "bundle")
    with pytest.raises(InputError) as caught:
        wanted(Fleet.from_dict(made.fleet_values({"a": {}}, **changes), beside=tmp_path))
    assert words in caught.value.message
