"""The commands of the pages on sites, charts and fleets work as shown."""

import shutil

import pytest

from tests.support import pages
from tests.support.fleet import made
from tests.support.sessions import only_installed, steps

BUNDLES = ["docs/how-to/operate-a-fleet.md#build-a-bundle-for-air-gapped-sites", "docs/tutorials/roll-out-a-fleet.md"]
CHARTS = ["docs/how-to/install-a-site-on-kubernetes.md", "docs/how-to/install-the-centre-on-kubernetes.md"]


@only_installed
def test_a_bundle_is_built_as_the_pages_say(session, helm):
    """The chart and the signature are real; the downloads for hosts are placeholder files."""
    files = made.bundle_source(session.directory / "files").parent
    for name in ("fl-site-torch.tar", "k3s-airgap-images-amd64.tar.zst"):
        shutil.copy(files / "fl-site.tar", files / name)
    (session.directory / "bundle.yaml").write_text(pages.fences(BUNDLES[0], "yaml")[0])
    session.prepare("ssh-keygen -q -t ed25519 -N '' -f .ssh/fleet", "echo fleet $(< .ssh/fleet.pub) > allowed_signers")
    for page in BUNDLES:
        session.follow(page)


@pytest.mark.parametrize("page", CHARTS)
@only_installed
def test_helm_renders_the_documented_install_command(session, helm, page):
    line = " && ".join(command for command, _ in steps(page) if command.startswith(("chart=", "helm upgrade")))
    for shown, here in {"upgrade --install": "template", "64-hexadecimal-digits": "ab" * 32, "…": "ab" * 32}.items():
        line = line.replace(shown, here)
    assert "kind: Deployment" in session.prepare(line)
