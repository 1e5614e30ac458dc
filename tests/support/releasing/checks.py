"""The checks of a release's sources. They change nothing."""

import datetime
import re
import subprocess
import tomllib

from edge.fleet import cluster_versions

CHART_VERSIONS = (r"^version: (\S+)", r"^appVersion: (\S+)")
VERSION_PATTERNS = {
    "fl/__init__.py": (r'^__version__ = "(.+)"',),
    "helm/fl-server/Chart.yaml": CHART_VERSIONS,
    "helm/fl-site/Chart.yaml": CHART_VERSIONS,
    "examples/fleet/fleet.yaml": (r"^release:\n +version: (\S+)",),
    "examples/kubeflow/Containerfile": (r"fl-site-torch:([\w.]+)",),
    "examples/kubeflow/components.py": (r"fl-kubeflow:([\w.]+)",),
}
"""The files that repeat the version in ``pyproject.toml``."""
UPGRADE = "Before you upgrade"
ROLES = ("Everyone", "Researchers", "Site owners", "Operators", "Contributors")
SECTIONS = (UPGRADE, "Check your earlier results", *ROLES)
MIN_SUPPORT_DAYS = 90
MAX_PIN_AGE_DAYS = 120


class ReleaseError(Exception):
    """A failed step. The message is one line, with the cause and the fix."""


def summarise(names):
    return names[0] if len(names) == 1 else f"{names[0]} and {len(names) - 1} more"


def git(root, *arguments):
    """Return the lines that a git command prints."""
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True)
    if done.returncode:
        cause = done.stderr.partition("\n")[0]
        raise ReleaseError(f"git {arguments[0]} failed in {root}: {cause}; release from a clone that you own")
    return done.stdout.splitlines()


def read_version(root):
    return tomllib.loads((root / "pyproject.toml").read_text())["project"]["version"]


def check_pins(today):
    """The Kubernetes versions of new fleets must be recent, and stay supported for a while."""
    fix = "update edge/fleet/cluster_versions.py from the publishers' release notes"
    for version in cluster_versions.NEW_FLEET.values():
        end = cluster_versions.END_OF_LIFE.get(cluster_versions.minor(version))
        if end is None or (end - today).days < MIN_SUPPORT_DAYS:
            raise ReleaseError(f"the end of life of {version} is {end or 'unknown'}; {fix}")
    age_days = (today - cluster_versions.K3S_RELEASED).days
    if age_days > MAX_PIN_AGE_DAYS:
        raise ReleaseError(f"K3s {cluster_versions.NEW_FLEET['k3s']} is {age_days} days old; {fix}")


def check_tree(root):
    """Untracked files count too, because they would get into the wheel and the images."""
    changed = [line[3:] for line in git(root, "status", "--porcelain", "--untracked-files=all")]
    if changed:
        raise ReleaseError(f"there are uncommitted changes in {summarise(changed)}; commit or remove them")


def check_versions(root):
    version = read_version(root)
    if not re.fullmatch(r"\d+\.\d+\.\d+", version):
        raise ReleaseError(f"pyproject.toml has the version {version}; write it as MAJOR.MINOR.PATCH")
    for name, patterns in VERSION_PATTERNS.items():
        path = root / name
        text = path.read_text() if path.exists() else ""
        for pattern in patterns:
            stated_versions = re.findall(pattern, text, re.MULTILINE)
            if not stated_versions:
                raise ReleaseError(f"{name} lacks a version; restore it, or update VERSION_PATTERNS in {__name__}")
            for stated in stated_versions:
                if stated != version:
                    raise ReleaseError(f"{name} has the version {stated}; set it to {version}, as in pyproject.toml")


def check_tag(root, tag=None):
    """The tag need not exist, because a release is checked before it is tagged."""
    expected = f"v{read_version(root)}"
    tags_of_head = git(root, "tag", "--points-at", "HEAD", "--list", "v[0-9]*")
    for name in [tag or expected, *tags_of_head]:
        if name != expected:
            raise ReleaseError(f"the tag {name} differs from pyproject.toml; use {expected}, or change the version")
    if expected not in tags_of_head and git(root, "tag", "--list", expected):
        raise ReleaseError(f"the tag {expected} belongs to another commit; check it out, or raise the version")


def check_changelog(root):
    version = read_version(root)
    releases = _split((root / "CHANGELOG.md").read_text(), "##")
    if not releases or releases[0][0].partition(" ")[0] != version:
        raise ReleaseError(f'CHANGELOG.md does not start with {version}; add "## {version} (YYYY-MM-DD)" at the top')
    _check_sections(version, releases[0][1])

    latest = datetime.date.today() + datetime.timedelta(days=1)  # the author's time zone may be ahead
    for heading, _ in releases:
        date = _parse_date(heading)
        if date > latest:
            raise ReleaseError(f'"{heading}" in CHANGELOG.md is after today or the next release; correct its date')
        latest = date


def _split(text, marker):
    """Return the heading and body of each Markdown section of one level."""
    _, *parts = re.split(rf"(?m)^{marker} (.+)$", text)
    return list(zip(parts[::2], parts[1::2], strict=True))


def _parse_date(heading):
    version, _, date = heading.partition(" ")
    try:
        return datetime.datetime.strptime(date, "(%Y-%m-%d)").date()
    except ValueError:
        raise ReleaseError(f'"{heading}" in CHANGELOG.md has no date; write "## {version} (YYYY-MM-DD)"') from None


def _check_sections(version, text):
    location = f"{version} in CHANGELOG.md"
    sections = _split(text, "###")
    headings = [heading for heading, _ in sections]
    if headings[:1] != [UPGRADE]:
        raise ReleaseError(
            f'{location} does not start with "### {UPGRADE}"; list the steps, or say that none is needed'
        )
    for heading, body in sections:
        if heading not in SECTIONS:
            raise ReleaseError(f'{location} has the section "{heading}"; group its entries under {", ".join(ROLES)}')
        if not body.strip():
            raise ReleaseError(f'{location} has nothing under "{heading}"; add its entries')
    if headings != [heading for heading in SECTIONS if heading in headings]:
        raise ReleaseError(f"{location} repeats or misplaces a section; use the order {', '.join(SECTIONS)}")
    if not set(headings) & set(ROLES):
        raise ReleaseError(f"{location} has no section for a role; group its entries under {', '.join(ROLES)}")
