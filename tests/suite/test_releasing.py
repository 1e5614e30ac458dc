"""``make release`` refuses each kind of faulty release, in one line with the fix."""

import contextlib
import shutil
import zipfile

import pytest
import yaml

from fl import __version__
from fl.config import charts as charts_module
from tests.support.pages import ROOT
from tests.support.releasing import artifacts, checks
from tests.support.releasing.__main__ import main

CHANGELOG = """\
# Changelog
## 1.2.3 (2020-02-01)
### Before you upgrade
Nothing is needed.
### Researchers
* A feature.
## 1.2.2 (2020-01-01)
"""


@contextlib.contextmanager
def refused(cause):
    with pytest.raises(checks.ReleaseError, match=rf"\A.*{cause}.*; .+\Z"):
        yield


def commit(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    checks.git(root, "add", ".")
    checks.git(root, "-c", "user.name=Ada", "-c", "user.email=ada@example.org", "commit", "-m", "Change")


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A repository with this project's files that state a version, at the version 1.2.3."""
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", "/dev/null")
    checks.git(tmp_path, "init")
    names = ["pyproject.toml", *checks.VERSION_PATTERNS]
    files = {name: (ROOT / name).read_text().replace(__version__, "1.2.3") for name in names}
    commit(tmp_path, {**files, "CHANGELOG.md": CHANGELOG})
    return tmp_path


def test_a_consistent_commit_passes_before_and_after_it_is_tagged(root):
    checks.check_versions(root)
    checks.check_changelog(root)
    checks.check_tag(root, "v1.2.3")
    checks.check_tree(root)
    assert checks.git(root, "tag") == []
    checks.git(root, "tag", "v1.2.3")
    checks.check_tag(root, "v1.2.3")


@pytest.mark.parametrize("name", ["CHANGELOG.md", "fl/untracked.py"])
def test_an_uncommitted_file_is_named(root, name):
    (root / name).write_text("changed")
    with refused(name):
        checks.check_tree(root)


@pytest.mark.parametrize("name", checks.VERSION_PATTERNS)
def test_a_file_with_another_version_or_none_is_named(root, name):
    path = root / name
    before, _, after = path.read_text().rpartition("1.2.3")
    path.write_text(f"{before}1.2.30{after}")
    with refused(f"{name} has the version 1.2.30"):
        checks.check_versions(root)
    path.unlink()
    with refused(f"{name} lacks a version"):
        checks.check_versions(root)


def test_a_given_or_existing_tag_must_equal_the_version(root):
    with refused("v1.2.4 differs"):
        checks.check_tag(root, "v1.2.4")
    checks.git(root, "tag", "v1.3.0")
    with refused("v1.3.0 differs"):
        checks.check_tag(root)


def test_a_version_is_not_released_from_a_second_commit(root):
    checks.git(root, "tag", "v1.2.3")
    commit(root, {"later.txt": ""})
    with refused("another commit"):
        checks.check_tag(root)


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ("1.2.3", "1.2.30", "does not start with 1.2.3"),
        ("2020-02-01", "unreleased", "no date"),
        ("2020-02-01", "2020-02-30", "no date"),
        (" (2020-01-01)", "", "1.2.2.* no date"),
        ("2020-02-01", "2999-02-01", "1.2.3.* is after"),
        ("2020-01-01", "2020-03-01", "1.2.2.* is after"),
        ("Before you upgrade", "Everyone", "Before you upgrade"),
        ("Nothing is needed.", "", "nothing under"),
        ("Researchers", "Added", "Added"),
        ("Researchers", "Check your earlier results", "no section for a role"),
        ("feature.", "feature.\n### Check your earlier results\nA fault.", "misplaces"),
    ],
)
def test_a_changelog_needs_dates_upgrade_steps_and_roles(root, old, new, cause):
    (root / "CHANGELOG.md").write_text(CHANGELOG.replace(old, new))
    with refused(cause):
        checks.check_changelog(root)


@pytest.mark.parametrize("omitted", ["fl/page.html", "helm/fl-site/Chart.yaml"])
def test_a_file_that_the_wheel_lacks_is_named(root, omitted):
    commit(root, {"fl/page.html": ""})
    with zipfile.ZipFile(root / "built.whl", "w") as wheel:
        for name in set(checks.git(root, "ls-files")) - {omitted}:
            wheel.writestr(name if name.startswith("fl/") else f"fl/carried_folders/{name}", "")
    with refused(f"lacks {omitted}(?=;)"):
        artifacts.check_wheel(root / "built.whl", root)


@pytest.mark.extended
def test_the_wheel_and_sdist_are_complete(tmp_path):
    names = [path.name for path in artifacts.build("wheel", tmp_path)]
    assert names == [f"fedfleet-{__version__}-py3-none-any.whl", f"fedfleet-{__version__}.tar.gz"]


@pytest.mark.extended
def test_a_broken_chart_leaves_neither_partial_nor_earlier_archives(tmp_path, monkeypatch):
    dist = tmp_path / "dist"
    names = [path.name for path in artifacts.build("charts", dist)]
    assert names == [f"fl-server-{__version__}.tgz", f"fl-site-{__version__}.tgz"]
    charts = shutil.copytree(ROOT / "helm", tmp_path / "helm")
    (charts / "fl-site/templates/broken.yaml").write_text("{{ if }}")
    monkeypatch.setattr(charts_module, "directory", charts.joinpath)
    with refused("broken.yaml"):
        artifacts.build("charts", dist)
    assert list(dist.iterdir()) == []


@pytest.mark.parametrize(("argv", "progress"), [("version weel", ""), ("--tag=v0 version wheel", "==> version\n")])
def test_a_failure_is_one_line_and_no_later_step_runs(capsys, argv, progress):
    assert main(argv.split()) == 1
    output = capsys.readouterr()
    assert output.out == progress
    assert output.err.count("\n") == 1


def test_a_job_that_can_publish_or_sign_has_no_other_permission_and_no_checkout():
    workflow = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())
    publishers = [job for job in workflow["jobs"].values() if "write" in job["permissions"].values()]
    signs = {"id-token": "write", "attestations": "write"}
    assert [job["permissions"] for job in publishers] == [{"packages": "write"}, signs, {"contents": "write"}]
    actions = [{step["uses"].partition("@")[0] for step in job["steps"] if "uses" in step} for job in publishers]
    downloads = {"actions/download-artifact"}
    assert actions == [downloads, {"actions/attest", "actions/upload-artifact"}, downloads]
    assert "sign" in workflow["jobs"]["announce"]["needs"]
