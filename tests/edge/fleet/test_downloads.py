"""Bundles from pinned versions, downloaded from a local mirror with the publishers' layout."""

import concurrent.futures
import functools
import http.server
import json
import os
import re
import shutil
import ssl
import subprocess
import tarfile
import threading
from urllib.parse import unquote

import pytest
import yaml

import fl
from edge.fleet import bundle, bundle_file, bundle_parts, cpu_architectures
from edge.fleet.downloads import client
from edge.fleet.images.recipe import Recipe
from fl import console
from fl.cli import run
from fl.config import charts
from fl.errors import BusyError, ConfigError, FLError, InputError, ProcessError, StorageError, UnreachableError
from fl.system.files import Lock
from fl.system.network import ports, proxies
from tests.support.charts import tools
from tests.support.cluster import registry
from tests.support.errors import raises_error
from tests.support.fleet import made
from tests.support.fleet.mirror import DOUBLES, IMAGES, K3S, Mirror, own_images, serving, sha256
from tests.support.proxies import Squid, needs_squid
from tests.support.up import FL
from tests.support.waiting import wait_until

PROGRAM = f"{K3S}/k3s"
EVERYTHING = {"distro": ["k3s", "microk8s", "existing"], "gpu": True}
FILE_PATTERNS = ("/k3s$", "sh$", "tar.gz$", "deb$", "tgz$", "snap$", "/assertions/", "/blobs/", "/manifests/sha256")
INDEX_PATTERNS = ("sha256sum-amd64", "sha256$", "Packages", "index.yaml", "/info/", "/manifests/v")


class Project:
    """A directory with a bundle file and a cache."""

    def __init__(self, directory):
        self.directory = directory
        self.source = directory / "bundle.yaml"
        self.lock = directory / "bundle.lock"
        self.out = directory / "bundle"
        self.cache = directory / "cache/downloads"
        self.images = own_images(directory)
        self.write(distro="k3s")

    def write(self, **keys):
        self.source.write_text(yaml.safe_dump({"images": self.images, **keys}))

    def build(self, **options):
        bundle.build(self.source, self.out, **options)
        return bundle.verify(self.out)

    def content(self, file):
        return (self.out / "blobs" / file.sha256).read_bytes()

    def key(self):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.directory / "key"], check=True)
        (self.directory / "signers").write_text(f"fleet {(self.directory / 'key.pub').read_text()}")
        return self.directory / "key"


@pytest.fixture
def mirror():
    with Mirror() as mirror:
        yield mirror


@pytest.fixture
def project(tmp_path, monkeypatch, mirror):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("FEDFLEET_MIRROR", mirror.url)
    monkeypatch.setenv("FEDFLEET_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    monkeypatch.setattr(client, "FIRST_DELAY_S", 0)
    monkeypatch.chdir(tmp_path)
    return Project(tmp_path)


@pytest.fixture
def tls(tmp_path):
    """A server's context with the self-signed certificate ``ca.pem``."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout ca.key -out ca.pem"
    names = "-subj /CN=mirror -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*command.split(), *names.split()], cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "ca.pem", tmp_path / "ca.key")
    return context


def offsets(mirror):
    """Where each request for the K3s binary started, not counting those that were redirected."""
    requests = [r for r in mirror.requests if r.path == PROGRAM and mirror.storage_url.endswith(r.headers["Host"])]
    return [int(request.headers.get("Range", "0").strip("bytes=-")) for request in requests]


def test_one_command_builds_a_signed_bundle_for_each_architecture(project, mirror, capsys):
    project.write(**EVERYTHING, architecture=["amd64", "arm64"])
    assert run(["fleet", "bundle", "build", "bundle.yaml", "--key", str(project.key()), "--json"]) == 0
    output = capsys.readouterr()
    assert [entry["bundle"] for entry in json.loads(output.out)["bundles"]] == ["bundle-amd64", "bundle-arm64"]
    assert "downloaded k3s-arm64" in output.err
    for architecture, program, revision in (("amd64", "k3s", "8511"), ("arm64", "k3s-arm64", "8512")):
        project.out = project.directory / f"bundle-{architecture}"
        manifest = bundle.verify(project.out, signers=project.directory / "signers")
        assert manifest.version == fl.__version__
        assert project.content(manifest.first("k3s")) == mirror.files[f"{K3S}/{program}"]
        assert project.content(manifest.first("helm")) == DOUBLES.read_bytes()
        assert manifest.all("snap")[-1].version == revision
        chain = re.findall(r"(?:\A|\n\n)type: (.*)", project.content(manifest.all("snap-assertion")[-1]).decode())
        assert chain == ["account-key", "account", "snap-declaration", "snap-revision"]
        # The K3s images, four packages, and the pulled images
        assert list(cpu_architectures.read(project.out, manifest).values()) == [(architecture,)] * (5 + len(IMAGES))
        assert f"linux/{architecture}".encode() in project.content(manifest.images[0].blobs[-1])


def test_an_existing_cluster_needs_only_helm(project, mirror):
    project.write(distro="existing")
    assert [file.kind for file in project.build().files] == ["chart", "helm"]
    assert {request.path.partition("/")[0] for request in mirror.requests} == {"get.helm.sh"}


@pytest.mark.extended
def test_the_lock_file_gives_the_same_bundle_offline_and_after_channels_and_tags_have_moved(project, mirror):
    project.write(**EVERYTHING)
    first = project.build()
    assert "127.0.0.1" not in project.lock.read_text()
    mirror.requests.clear()
    assert project.build() == first
    assert mirror.requests == []
    mirror.publish_snap("microk8s", 9000)
    mirror.publish_image(IMAGES[0], build=2)
    shutil.rmtree(project.cache)
    assert project.build() == first
    project.lock.unlink()
    updated = project.build()
    assert updated.all("snap")[-1].version == "9000"
    assert updated.images[0].digest != first.images[0].digest


def test_the_lock_file_refuses_a_file_that_was_replaced_with_its_checksum(project, mirror):
    first = project.build()
    shutil.rmtree(project.cache)
    mirror.publish_k3s("amd64", b"replaced")
    with raises_error(InputError, values=[sha256(b"replaced"), first.first("k3s").sha256]):
        project.build()
    assert bundle.verify(project.out) == first


@pytest.mark.extended
@pytest.mark.parametrize("pattern", [*FILE_PATTERNS, *INDEX_PATTERNS])
def test_a_login_page_in_place_of_a_file_is_refused_and_not_remembered(project, mirror, pattern):
    project.write(**EVERYTHING)
    originals = dict(mirror.files)
    mirror.files |= {path: b"<html>Sign in</html>" for path in originals if re.search(pattern, path)}
    with pytest.raises(InputError, match=mirror.url):
        project.build()
    assert not project.lock.exists()
    assert not (project.out / "bundle.json").exists()
    assert not any(b"<html>" in path.read_bytes() for path in project.cache.glob("*"))


@pytest.mark.parametrize(
    ("faults", "expected"),
    [
        (["cut"] * 6, [0, 512, 768, 896, 960, 992, 1008]),
        (["cut", "whole"], [0, 512]),
        ([503, "cut", 429], [0, 0, 512, 512]),
    ],
)
def test_a_download_is_retried_and_resumed(project, mirror, faults, expected):
    mirror.publish_k3s("amd64", os.urandom(1024))
    mirror.faults[PROGRAM] = list(faults)
    assert project.content(project.build().first("k3s")) == mirror.files[PROGRAM]
    assert offsets(mirror) == expected


@pytest.mark.parametrize(
    ("served_first", "expected"), [(b"a" * 100, [50]), (b"b" * 100, [50, 0]), (b"b" * 300, [150, 0])], ids=range(3)
)
def test_the_next_build_resumes_unless_the_file_has_changed(project, mirror, served_first, expected):
    mirror.publish_k3s("amd64", b"a" * 100)
    mirror.files[PROGRAM] = served_first
    mirror.faults[PROGRAM] = ["cut", 503, 503, 503, 503]
    with raises_error(UnreachableError, values=[503]):
        project.build()
    mirror.files[PROGRAM] = b"a" * 100
    mirror.requests.clear()
    assert project.content(project.build().first("k3s")) == b"a" * 100
    assert offsets(mirror) == expected


def test_a_damaged_file_in_the_cache_is_downloaded_again(project):
    first = project.build()
    (project.cache / f"sha256-{first.first('k3s').sha256}").write_text("damaged")
    assert project.build() == first


@pytest.mark.extended
def test_concurrent_builds_download_a_file_once(project, mirror, monkeypatch):
    is_waiting = threading.Event()
    monkeypatch.setattr(console, "say", lambda text: text.endswith("writes k3s") and is_waiting.set())
    mirror.faults[PROGRAM] = [lambda: is_waiting.wait(50)]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        first, second = pool.map(lambda name: bundle.build(project.source, project.directory / name), "ab")
    assert is_waiting.is_set()
    assert first == second
    assert offsets(mirror) == [0]
    with Lock(project.directory / "a/.lock"), pytest.raises(BusyError):
        bundle.build(project.source, project.directory / "a")


@pytest.mark.extended
def test_a_download_that_does_not_fit_is_resumed_when_there_is_room(project, mirror):
    mirror.publish_k3s("amd64", os.urandom(2 << 20))
    command = ["prlimit", f"--fsize={1 << 20}", FL, "fleet", "bundle", "build", "bundle.yaml"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == StorageError.exit_status
    assert "FEDFLEET_CACHE" in done.stderr
    project.build()
    assert offsets(mirror) == [0, 1 << 20]


def test_every_file_can_be_an_address_with_a_checksum(project, mirror):
    contents = {name: name.encode() for name in ("c.tgz", "helm", "k3s", "i.sh", "k.zst", "g.tgz", "p.deb", "a_7.snap")}
    contents["a.assert"] = b"snap-name: a\nsnap-revision: 7\n"
    contents["site.tar"] = (project.directory / project.images[0]["archive"]).read_bytes()
    for name, content in contents.items():
        (project.directory / name).write_bytes(content)
        mirror.files[f"files.test/{name}"] = content

    def build(file):
        project.write(
            version="1",
            chart=file("c.tgz"),
            helm={"version": "v4.0.0", "binary": file("helm")},
            k3s={"version": "v1", "binary": file("k3s"), "install": file("i.sh"), "images": file("k.zst")},
            snaps=[{"file": file("a_7.snap"), "assertion": file("a.assert")}],
            gpu_chart=file("g.tgz"),
            gpu_packages=[file("p.deb")],
            images=[{"reference": "registry.test/site:1", "archive": file("site.tar")}],
        )
        return project.build()

    local = build(str)
    assert mirror.requests == []
    assert build(lambda name: {"url": f"https://files.test/{name}?a=b", "sha256": sha256(contents[name])}) == local
    assert not project.lock.exists()


def test_the_images_of_k3s_can_have_their_own_checksum_file(project, mirror):
    *images, binary = mirror.files[f"{K3S}/sha256sum-amd64.txt"].splitlines(keepends=True)
    mirror.files[f"{K3S}/sha256sum-amd64.txt"] = binary
    mirror.files[f"{K3S}/k3s-airgap-images-amd64.sha256sum"] = b"".join(images)
    assert project.content(project.build().first("k3s-images")) == b"images for amd64"


def test_entries_override_the_pinned_files(project, mirror):
    mirror.publish_k3s("amd64", b"newer", K3S.replace("34.1", "35.2"))
    (project.directory / "own.sh").write_text("own")
    plugin = {"reference": "nvcr.io/nvidia/k8s-device-plugin:v0.20.0", "archive": project.images[0]["archive"]}
    k3s = {"version": "v1.35.2+k3s1", "install": "own.sh"}
    project.write(distro="k3s", gpu=True, k3s=k3s, images=[*project.images, plugin])
    manifest = project.build()
    assert [project.content(manifest.first(kind)) for kind in ("k3s", "k3s-install")] == [b"newer", b"own"]
    assert not any(request.path.startswith(("nvcr.io", "raw.")) for request in mirror.requests)


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"distro": "k8s"}, "distro"),
        ({"images": [{"reference": "docker.io/busybox:1"}]}, "full path"),
        ({"architecture": "x86_64"}, "arm64"),
        ({"architecture": []}, "architecture"),
        ({"gpu": True, "cuda": 11}, "cuda"),
        ({"channel": "latest/edge"}, "channel"),
        ({"version": "0.0.1"}, fl.__version__),
        ({"helm": {"version": "v3.19.0"}}, "helm.version"),
        ({"distro": [], "version": "1"}, "chart"),
        ({"images": [{"reference": "busybox:1"}]}, "no registry"),
        ({"chart": "https://files.test/a?secret"}, "without a checksum"),
        ({"chart": {"url": "https://files.test/a?secret"}}, "chart: sha256 is missing"),
        ({"gpu_packages": [{"url": "https://files.test/a?secret", "sha256": "ab"}]}, "gpu_packages[0]: sha256"),
        ({"chart": {"url": "https://me:secret@files.test/a", "sha256": "ab" * 32}}, "login"),
        ({"chart": {"url": "ftp://files.test/secret", "sha256": "ab" * 32}}, "https://"),
    ],
)
def test_an_invalid_bundle_file_is_refused_without_showing_secrets(tmp_path, keys, words):
    (tmp_path / "bundle.yaml").write_text(yaml.safe_dump({"distro": "k3s", **keys}))
    with pytest.raises(ConfigError, match=re.escape(words)) as caught:
        bundle_file.read(tmp_path / "bundle.yaml")
    assert "secret" not in caught.value.message


def test_the_key_ca_lock_file_and_engine_are_checked_before_any_download(project, mirror, monkeypatch):
    with pytest.raises(ProcessError):
        project.build(key=project.source)
    with pytest.raises(ConfigError, match="certificate"):
        project.build(ca=project.source)
    project.lock.write_text("<<<<<<< HEAD")
    with pytest.raises(ConfigError, match="lock file"):
        project.build()
    project.lock.unlink()
    project.write(distro="k3s", images=[])
    monkeypatch.setenv("PATH", str(project.directory))
    with pytest.raises(FLError, match=r"(?i)podman"):
        project.build(engine="podman", base="localhost/base:1")
    assert mirror.requests == []


def test_an_image_of_another_architecture_is_refused(project):
    archive = project.directory / project.images[0]["archive"]
    made.image_archive(archive, layers=[b"layer"], config=b'{"architecture": "arm64"}')
    with raises_error(ConfigError, values=["amd64", project.images[0]["reference"], "arm64"]):
        project.build()


def test_only_a_regular_file_is_taken_from_the_helm_archive(project, mirror):
    outside = project.directory / "outside"
    mirror.publish_helm("amd64", {str(outside): b"x", "linux-amd64/helm": str(project.source)})
    with pytest.raises(ConfigError, match="linux-amd64/helm"):
        project.build()
    assert not outside.exists()


def test_a_login_goes_only_to_the_mirror_and_is_never_shown(project, mirror, monkeypatch, capsys):
    mirror.login = "me:secret@1"
    mirror.faults[PROGRAM] = [503, 404]
    monkeypatch.setenv("FEDFLEET_MIRROR", mirror.url.replace("//", "//me:secret%401@"))
    assert run(["fleet", "bundle", "build", "bundle.yaml"]) != 0
    assert run(["fleet", "bundle", "build", "bundle.yaml"]) == 0  # the storage refuses requests with a login
    assert "secret" not in "".join(capsys.readouterr()) + project.lock.read_text()


@pytest.mark.extended
def test_a_login_can_be_in_netrc_but_its_default_entry_is_not_sent(project, mirror):
    mirror.login = "me:secret"
    project.write(distro="existing")
    (project.directory / "netrc").write_text("default login me password secret\n")
    with raises_error(UnreachableError, values=[401]):
        project.build()
    (project.directory / "netrc").write_text("machine 127.0.0.1 login me password secret\n")
    assert project.build().first("helm")


def test_a_private_ca_must_be_named_and_redirects_stay_on_https(project, mirror, tls):
    with Mirror(tls=tls) as secure:
        with pytest.raises(UnreachableError) as caught:
            project.build(mirror=secure.url)
        assert "--ca" in caught.value.hint
        secure.faults[PROGRAM] = [f"{mirror.url}/{PROGRAM}"]
        with pytest.raises(UnreachableError, match="not HTTPS"):
            project.build(mirror=secure.url, ca=project.directory / "ca.pem")
    assert mirror.requests == []


@pytest.mark.extended
def test_a_redirect_loop_ends(project, mirror):
    mirror.faults[PROGRAM] = [f"/{PROGRAM}"] * 20
    with pytest.raises(UnreachableError, match="redirects"):
        project.build()


@pytest.mark.extended
def test_a_plain_web_server_can_serve_the_listed_addresses(project, capsys):
    project.write(**EVERYTHING)
    assert run(["fleet", "bundle", "urls", "bundle.yaml"]) == 0
    listed = {unquote(url).removeprefix("https://") for url in capsys.readouterr().out.splitlines()}
    assert run(["fleet", "bundle", "mirror", "bundle.yaml", "--out", "www/files"]) == 0
    root = project.directory / "www/files"
    assert {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()} == listed
    first = project.build()
    shutil.rmtree(project.cache)
    with serving(functools.partial(http.server.SimpleHTTPRequestHandler, directory=root.parent)) as server:
        assert project.build(mirror=f"{server.url}/files/") == first


@needs_squid
@pytest.mark.extended
def test_downloads_pass_a_proxy_with_a_login_and_tls_inspection(project, tls, monkeypatch):
    with Mirror(tls=tls) as secure, Squid({"127.0.0.1": "127.0.0.1"}, login="me:secret", inspect=True) as proxy:
        monkeypatch.setattr(proxies, "is_loopback", lambda host: False)  # the mirror stands for a remote one
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:not-the-secret@{proxy.address}")
        with raises_error(UnreachableError) as caught:
            project.build(mirror=secure.url, ca=proxy.directory / "ca.pem")
        assert "407" in caught.value.message
        assert "secret" not in caught.value.message
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:secret@{proxy.address}")
        with pytest.raises(UnreachableError, match="certificate"):
            project.build(mirror=secure.url, ca=project.directory / "ca.pem")
        monkeypatch.setenv("SSL_CERT_FILE", str(proxy.directory / "ca.pem"))
        secure.faults[PROGRAM] = ["cut"]
        project.build(mirror=secure.url)
        assert all("proxy.test" in request.headers["Via"] for request in secure.requests)


@needs_squid
@pytest.mark.extended
def test_no_proxy_is_honoured_and_a_plain_http_mirror_needs_the_lock_file(project, mirror, monkeypatch):
    remote = mirror.url.replace("127.0.0.1", "mirror.test")
    with Squid({"mirror.test": "127.0.0.1"}) as proxy:
        monkeypatch.setattr(proxies, "is_loopback", lambda host: False)
        monkeypatch.setenv("http_proxy", proxy.url)
        with pytest.raises(InputError, match="not HTTPS"):
            project.build(mirror=remote)
        with raises_error(UnreachableError, values=[403]):
            project.build()
        monkeypatch.setenv("NO_PROXY", "fd00::/8, 127.0.0.0/8")
        first = project.build()
        shutil.rmtree(project.cache)
        monkeypatch.setenv("NO_PROXY", ".example.org,127.0.0.1")
        assert project.build(mirror=remote) == first
        wait_until(lambda: any(request.target.endswith("install.sh") for request in proxy.requests()), 30)


@pytest.mark.extended
def test_the_packaged_chart_is_the_one_that_helm_packages(tmp_path):
    def helm(*arguments):
        return subprocess.run([tools.program(), *arguments], check=True, capture_output=True, text=True).stdout

    ours = charts.package("fl-site", tmp_path)
    helm("package", charts.directory("fl-site"), "--destination", tmp_path / "helm")
    theirs = tmp_path / "helm" / ours.name
    assert helm("show", "all", ours) == helm("show", "all", theirs)
    with tarfile.open(ours) as first, tarfile.open(theirs) as second:
        assert set(first.getnames()) == set(second.getnames()) - {"fl-site/.helmignore"}


@pytest.mark.extended
def test_the_bundle_installs_k3s_and_microk8s_with_gpus_on_hosts_without_internet(project, monkeypatch):
    project.write(**EVERYTHING)
    project.build(key=project.key())
    monkeypatch.undo()  # the hosts' command lines are parsed by programs from the usual cache
    sites = {distro: {"distro": distro, "gpu": {"count": 1}} for distro in ("k3s", "microk8s")}
    release = {"version": fl.__version__, "bundle": "bundle", "signers": "signers"}
    session = made.sandboxes(project.directory, sites, release=release, defaults={})
    hosts = [session.host(name, internet=False, gpus=1, driver="580.95.05") for name in sites]
    for host in hosts:
        host.file("/usr/bin/ssh-keygen").symlink_to(shutil.which("ssh-keygen"))
    with session.connect(executes=True) as connections:
        answers = list(connections.each(sites, "stage", parallel=2))
        answers += connections.each(sites, "release", parallel=2, arguments=lambda _: {"token": "fl1.token"})
    assert [answer.error for answer in answers if not answer.ok] == []
    for host in hosts:
        assert "secret/fl-site-identity" in host.state["objects"]
        assert host.state["revisions"]["nvidia-device-plugin"][-1]["status"] == "deployed"


@pytest.mark.extended
@pytest.mark.skipif(
    not all(map(shutil.which, ("docker-registry", "skopeo"))), reason="needs docker-registry and skopeo"
)
def test_an_image_from_a_real_registry_has_the_digest_that_skopeo_pushed(project, tls, monkeypatch):
    ca = project.directory / "ca.pem"
    monkeypatch.setenv("REGISTRY_HTTP_TLS_CERTIFICATE", str(ca))
    monkeypatch.setenv("REGISTRY_HTTP_TLS_KEY", str(ca.with_suffix(".key")))
    with registry.serve(port=ports.free_port()) as server:
        reference = f"{server.address}/team/tasks:7"
        push = f"skopeo copy --dest-tls-verify=false --digestfile digest oci-archive:site.tar docker://{reference}"
        subprocess.run(push.split(), check=True)
        project.write(version="1", chart="site.tar", images=[{"reference": reference}])
        (image,) = project.build(mirror=f"https://{server.address}", ca=ca).images
    assert image.digest == (project.directory / "digest").read_text()
    assert len(image.blobs) == 3


def test_the_images_to_build_follow_the_keys_and_the_entries(project):
    project.write(distro="k3s", gpu=True, cuda=[12, 13], serving=True, images=[project.images[1]])
    names = bundle_parts._own_images(bundle_file.read(project.source))
    references = [Recipe(name=name, architecture="amd64", base="own").reference for name in names]
    expected = ("site", "site-cuda12", "site-cuda", "serving")
    assert references == [f"localhost/fl-{name}:{fl.__version__}" for name in expected]
