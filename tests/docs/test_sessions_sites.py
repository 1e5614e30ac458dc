"""The commands of the pages on sites, charts and fleets work as shown."""

import pytest
import yaml

from tests.support import pages
from tests.support.fleet.mirror import Mirror, own_images
from tests.support.sessions import only_installed, steps

BUNDLE = "docs/how-to/build-a-bundle.md"
CHARTS = ["docs/how-to/install-a-site-on-kubernetes.md", "docs/how-to/install-the-centre-on-kubernetes.md"]


@only_installed
@pytest.mark.extended
def test_a_bundle_is_built_as_the_page_says(session, monkeypatch):
    """The chart and the signature are real; the downloads and fedfleet's images are placeholders."""
    images = yaml.safe_dump({"images": own_images(session.directory)})
    (session.directory / "bundle.yaml").write_text(f"{pages.fences(BUNDLE, 'yaml')[0]}\n{images}")
    session.prepare("ssh-keygen -q -t ed25519 -N '' -f .ssh/fleet", "echo fleet $(< .ssh/fleet.pub) > allowed_signers")
    monkeypatch.setenv("FEDFLEET_CACHE", str(session.directory / "cache"))
    with Mirror() as mirror:
        monkeypatch.setenv("FEDFLEET_MIRROR", mirror.url)
        session.names["https://mirror.example.org/fedfleet"] = mirror.url
        session.follow(BUNDLE)
    assert (session.directory / "mirror/get.helm.sh").is_dir()


@pytest.mark.parametrize("page", CHARTS)
@only_installed
def test_helm_renders_the_documented_install_command(session, helm, page):
    line = " && ".join(
        command for command, _ in steps(page) if command.startswith(("chart=", "helm upgrade --install"))
    )
    line = line.replace("upgrade --install", "template")
    (session.directory / "roster-authority.pub").write_text("ab" * 32)
    for chart in ("fl-server", "fl-site"):
        (session.directory / f"{chart}-images.yaml").write_text(f"image: {{repository: registry.example.org/{chart}}}")
    assert "kind: Deployment" in session.prepare(line)
