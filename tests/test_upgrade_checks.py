"""``fl server check-upgrade`` and ``fl site check-upgrade`` on what each release stored."""

import json
import shutil

import pytest

from edge import upgrade
from edge.home import Home
from edge.status import isolation
from fl import cli
from tests.support import stored_states

pytestmark = pytest.mark.guarantee

LATEST = stored_states.RELEASES[-1]


def contents(directory):
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def check(capsys, side, home):
    """Return the effects and details by subject, after checking that the command has written nothing."""
    before = contents(home)
    status = cli.run([side, "check-upgrade", "--home", str(home), "--json"])
    result = json.loads(capsys.readouterr().out)
    assert contents(home) == before
    found = {}
    for finding in result["findings"]:
        found.setdefault(finding["subject"], {})[finding["effect"]] = finding["detail"]
    assert result["ok"] == (status == 0) == all("stops" not in effects for effects in found.values())
    return found


def studies(found, effect):
    return {name.split()[1] for name, effects in found.items() if name.startswith("study ") and effect in effects}


@pytest.mark.parametrize("release", stored_states.RELEASES)
@pytest.mark.parametrize("name", stored_states.SITES)
def test_the_studies_that_wait_after_the_upgrade_were_listed(tmp_path, capsys, release, name):
    home = stored_states.unpack(release, tmp_path) / "sites" / name
    found = check(capsys, "site", home)
    upgrade.run(Home(home), print)
    capsys.readouterr()
    assert cli.run(["site", "study", "list", "--home", str(home), "--json"]) == 0
    waiting = {it["id"] for it in json.loads(capsys.readouterr().out) if it["state"] in ("pending", "expired")}
    assert studies(found, "waits") == waiting - studies(found, "unchecked")
    assert release != LATEST or not studies(found, "unchecked")


def test_dormant_approvals_a_table_without_an_encoding_and_missing_data(tmp_path, capsys):
    home = stored_states.unpack(LATEST, tmp_path) / "sites/berlin"
    before = check(capsys, "site", home)
    assert "no longer allows" in before["policy secagg.unmasked"]["changes"]
    policy = home / "policy.toml"
    policy.write_text(policy.read_text().replace("enabled = true", ""))
    assert studies(check(capsys, "site", home), "waits") > studies(before, "waits")

    (table,) = (home / "data/default").glob("*.csv")
    table.write_bytes(table.read_bytes().replace(b"yes", "später".encode("cp1252")))
    assert "encoding" in check(capsys, "site", home)["dataset default"]["stops"]
    shutil.rmtree(home / "data")
    assert "not read" in check(capsys, "site", home)["dataset default"]["unchecked"]

    policy.unlink()
    found = check(capsys, "site", home)
    assert "was lost" in found["policy"]["stops"]
    assert "unchecked" in found["studies and datasets"]


def test_task_pods_that_will_refuse_custom_code(tmp_path, capsys):
    home, pods = stored_states.unpack(LATEST, tmp_path) / "sites/berlin", tmp_path / "pods.toml"
    (home / "site.toml").write_text(f'pods = "{pods}"\n' + (home / "site.toml").read_text())

    def effects(keys):
        pods.write_text(f'image = "task:1"\n{keys}')
        return list(check(capsys, "site", home).get("custom code in task pods", ()))

    assert list(check(capsys, "site", home)["custom code in task pods"]) == ["unchecked"]
    assert effects("") == ["changes"]
    assert effects("probe_port = 9444") == []
    (home / isolation.MARKER).touch()
    assert effects("probe_port = 9444") == ["stops"]
    assert effects("require_network_policy = false") == []


@pytest.mark.parametrize("release", stored_states.RELEASES)
def test_a_centre_lists_its_interrupted_run_and_keeps_its_store(tmp_path, capsys, release):
    found = check(capsys, "server", stored_states.unpack(release, tmp_path) / "centre")
    assert "migrates" in found["store"]["changes"]
    runs = {name: effects for name, effects in found.items() if name.startswith("run 20")}
    assert any("pause it" in effects.get("changes", "") for effects in runs.values())
    assert not any("stops" in effects for effects in runs.values())
    sites = {effect for name, effects in found.items() if name.startswith("site ") for effect in effects}
    assert sites == {"waits" if release == LATEST else "stops"}
    if release == LATEST:
        assert "to adopt the defaults" in found["pipeline default/retrain"]["changes"]
