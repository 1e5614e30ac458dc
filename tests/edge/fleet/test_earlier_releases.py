"""Today's ``fl fleet`` with the sites and bundles that earlier releases left. The hosts are doubles."""

import shlex
import subprocess
import types

import pytest
import yaml

from edge.fleet import conformance, skew
from edge.fleet.centre import CentreCommand
from edge.fleet.config import CentreSection
from fl import __version__
from fl.errors import UnreachableError
from tests.support import charts, old_release
from tests.support.fleet import made
from tests.support.fleet.fake_centre import roll
from tests.support.installed import run

pytestmark = [pytest.mark.extended, pytest.mark.cold]

VERSIONS = {
    "43af465": "0.1.0",
    "47a502a": "0.1.0",
    "9738fb56": "0.2.0",
    "aa465822": "0.3.0",
    "4733e675": "0.4.0",
    "f28274a1": "0.5.0",
}
PREVIOUS = pytest.mark.parametrize("release", ["f28274a1"], indirect=True)
SITES = {
    "plain": {},
    "data": {"data": [{"name": "scans", "path": "/srv/scans"}]},
    "gpu": {"gpu": {"count": 1}},
    "own-cluster": {"distro": "existing", "kubernetes": {"kubeconfig": "/etc/kubernetes/admin.conf"}},
}


@pytest.fixture(scope="module", params=VERSIONS)
def release(request, tmp_path_factory):
    """An installed release, and the bundle that it built from its own chart."""
    commit = request.param
    folder = tmp_path_factory.mktemp(commit)
    fl = [old_release.install(folder / "environment", commit), "-P", "-m", "fl.cli"]
    source = made.bundle_source(folder / "source", version=VERSIONS[commit])
    chart = source.with_name("chart.tgz")
    run("git", "archive", "--prefix=fl-site/", "-o", chart, f"{commit}:helm/fl-site", cwd=old_release.ROOT)
    run(*fl, "fleet", "bundle", "build", source, "--out", folder / "bundle")
    return types.SimpleNamespace(fl=fl, version=VERSIONS[commit], chart=chart, bundle=folder / "bundle")


def open_with(release, folder, sites):
    return made.fake_session(folder, sites, release={"version": release.version, "bundle": str(release.bundle)})


@PREVIOUS
@pytest.mark.parametrize("site", SITES)
def test_the_released_chart_accepts_the_generated_values(release, site, tmp_path):
    desired = open_with(release, tmp_path, SITES).wanted[site]
    options = ("--kube-version", "1.34.3", "--values", "-")
    rendered = run(charts.tools.program(), "template", "fl-site", release.chart, *options, input=desired.values)
    (deployment,) = (body for body in yaml.safe_load_all(rendered) if body and body["kind"] == "Deployment")
    container = deployment["spec"]["template"]["spec"]["containers"][0]
    assert container["image"].endswith(desired.images[0].digest)
    # The health gate finds the site by these two.
    assert container["name"] == "site"
    assert deployment["metadata"]["labels"]["app.kubernetes.io/component"] == "site"


@PREVIOUS
def test_the_health_gate_understands_the_conformance_test(release, tmp_path):
    desired = open_with(release, tmp_path, SITES).wanted["plain"]
    arguments = conformance.command(desired, checks_gpu=True).partition(" -- fl ")[2]
    done = subprocess.run([*release.fl, *shlex.split(arguments)], capture_output=True, text=True, check=False)
    verdict = conformance.read_verdict(done.stdout.splitlines(), done.stderr.splitlines())
    assert verdict.outcome == "interrupted", verdict.summary  # it accepts the command, and finds no site here
    assert conformance.SITE_HOME in verdict.summary


def test_a_released_bundle_opens_and_is_outdated_or_refused(release, tmp_path):
    desired = open_with(release, tmp_path, SITES).wanted["plain"]
    assert desired.is_outdated
    assert bool(skew.problem(__version__, desired.version, desired.revision)) == (release.version != "0.5.0")


@PREVIOUS
def test_the_previous_bundle_is_installed_upgraded_and_installed_again(release, tmp_path):
    sites = {"plain": {}}
    assert roll(open_with(release, tmp_path, sites)).counts() == {"done": 1}
    upgrade = made.fake_fleet(tmp_path, sites, release={"version": __version__, "bundle": "bundle"})
    assert roll(upgrade).counts() == {"done": 1}
    assert roll(open_with(release, tmp_path, sites)).counts() == {"done": 1}
    assert len(made.site_state(upgrade, "plain")["revisions"]) == 3


@PREVIOUS
def test_the_previous_centre_is_refused(release):
    with pytest.raises(UnreachableError, match="upgrade the centre first"):
        CentreCommand(CentreSection(command=tuple(release.fl))).version()
