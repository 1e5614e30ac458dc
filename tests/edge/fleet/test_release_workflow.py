"""The release workflow's own script, with skopeo, Helm and a local registry."""

import hashlib
import os
import shutil
import subprocess

import pytest
import yaml

from fl import __version__
from fl.system.network import ports
from helm.tools import program
from tests.edge.fleet.test_downloads import mirror, project, tls  # noqa: F401  # fixtures
from tests.support.cluster import registry
from tests.support.pages import ROOT

# ruff: noqa: F811

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(
        not all(map(shutil.which, ("docker-registry", "skopeo"))), reason="needs docker-registry and skopeo"
    ),
]

CHARTS = ("fl-server", "fl-site")


def test_the_digests_for_signing_are_those_of_the_files_and_of_the_registry(project, tls, tmp_path, monkeypatch):
    ca = project.directory / "ca.pem"
    monkeypatch.setenv("REGISTRY_HTTP_TLS_CERTIFICATE", str(ca))
    monkeypatch.setenv("REGISTRY_HTTP_TLS_KEY", str(ca.with_suffix(".key")))
    monkeypatch.setenv("SSL_CERT_FILE", str(ca))
    monkeypatch.setenv("PATH", f"{program().parent}{os.pathsep}{os.environ['PATH']}")
    job = tmp_path / "job"
    for name in ("images", "wheel"):
        (job / "dist" / name).mkdir(parents=True)
    shutil.copyfile(project.directory / "site.tar", job / f"dist/images/fl-site-{__version__}.tar")
    (job / "dist/wheel/fedfleet.whl").write_bytes(b"wheel")
    subprocess.run(["helm", "package", "-d", job / "dist/charts", *(ROOT / "helm" / it for it in CHARTS)], check=True)
    steps = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]["registry"]["steps"]

    with registry.serve(port=ports.free_port()) as server:
        variables = {
            "REGISTRY": server.address,
            "TOKEN": "token",
            "GITHUB_ACTOR": "actor",
            "GITHUB_REPOSITORY": "Owner/Repository",
            "GITHUB_REF_NAME": f"v{__version__}",
            "GITHUB_OUTPUT": str(job / "output"),
            "REGISTRY_AUTH_FILE": str(job / "auth.json"),
            "HELM_REGISTRY_CONFIG": str(job / "helm.json"),
        }
        script = ["bash", "-eo", "pipefail", "-c", steps[-1]["run"]]
        subprocess.run(script, cwd=job, env=os.environ | variables, check=True)
        published = {path.name: path.read_bytes() for path in [*job.glob("dist/wheel/*"), *job.glob("dist/charts/*")]}
        for name in ("fl-site", *(f"charts/{chart}" for chart in CHARTS)):
            path = f"{server.address}/owner/repository/{name}"
            published[path] = subprocess.check_output(["skopeo", "inspect", "--raw", f"docker://{path}:{__version__}"])

    first, *lines, last = (job / "output").read_text().splitlines()
    assert (first, last) == ("digests<<END", "END")
    assert sorted(lines) == sorted(f"{hashlib.sha256(data).hexdigest()}  {name}" for name, data in published.items())
