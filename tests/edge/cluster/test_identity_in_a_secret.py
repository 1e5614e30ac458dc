"""A site's identity is saved to a Secret, restored into an empty state directory, and never mixed with another's."""

import os
import tomllib

import pytest
import tomli_w

from edge.cluster import identity, secret
from edge.home import Home
from fl.errors import ConfigError, RefusedError
from fl.privacy.ledger import FILE, Charge, Ledger
from fl.secagg import ledger as secagg
from fl.secagg.errors import SecAggError


class Kept(dict):
    """An in-memory store that, like a Secret, replaces its contents atomically."""

    def read(self):
        return dict(self)

    def write(self, files):
        assert all(isinstance(content, bytes) for content in files.values())
        assert sum(map(len, files.values())) <= secret.MAX_BYTES
        self.clear()
        self.update(files)


def joined(path, site="berlin"):
    """Create a state directory as fl site join leaves it."""
    home = Home(path)
    for directory in (home.keys, home.certificates, home.secagg):
        directory.mkdir(parents=True)
    home.site_file.write_text(tomli_w.dumps({"id": site, "gateways": ["gateway.example.org:443"], "threads": 2}))
    home.transport_key.write_text("transport")
    home.node_key.write_text("node")
    home.chain.write_text("chain")
    home.authorities.write_text("authorities")
    (home.secagg / "identity.key").write_text("identity")
    (home.secagg / "ledger.json").write_text("one")
    (home.keys / "executor.secret").write_text("of this life only")
    return home


def test_an_empty_state_directory_is_restored_with_private_key_permissions(tmp_path):
    kept = Kept()
    assert identity.save(joined(tmp_path / "old"), kept)
    home = Home(tmp_path / "new")
    home.path.mkdir()
    assert identity.restore(home, kept)
    assert home.node_key.read_text() == "node"
    assert home.node_key.stat().st_mode & 0o777 == 0o600
    assert not (home.keys / "executor.secret").exists()


def test_nothing_is_written_when_nothing_has_changed(tmp_path):
    home, kept = joined(tmp_path / "home"), Kept()
    assert [identity.save(home, kept) for _ in range(2)] == [True, False]
    before = identity.state_digest(home)
    home.chain.write_text("renewed")
    assert identity.state_digest(home) != before
    assert identity.save(home, kept)
    assert kept["chain.pem"] == b"renewed"


def test_a_state_directory_that_outlived_its_pod_keeps_its_own_ledger(tmp_path):
    home, kept = joined(tmp_path / "home"), Kept()
    identity.save(home, kept)
    (home.secagg / "ledger.json").write_text("one, two")
    home.chain.write_text("older than the Secret")
    identity.restore(home, kept)
    assert (home.secagg / "ledger.json").read_text() == "one, two"
    assert home.chain.read_text() == "chain"


@pytest.mark.parametrize("is_volume_stale", [True, False])
def test_the_ledgers_that_are_further_advanced_are_kept(tmp_path, is_volume_stale):
    behind, ahead, kept = joined(tmp_path / "behind"), joined(tmp_path / "ahead"), Kept()
    for home, rounds in ((behind, 1), (ahead, 2)):
        for number in range(1, rounds + 1):
            charge = Charge(run="digits", round=number, rho=0.1, answers=9, terms="", question=str(number))
            Ledger(home.secagg / FILE).charge(charge)
        record = secagg.Ledger(runs={"digits": secagg.RunEntry(round=rounds, attempt=1)})
        (home.secagg / "ledger.json").write_bytes(record.encode())
    volume, other = (behind, ahead) if is_volume_stale else (ahead, behind)
    identity.save(other, kept)
    identity.restore(volume, kept)
    assert Ledger(volume.secagg / FILE).read().runs["digits"].answers == 2
    assert secagg.Ledger.decode((volume.secagg / "ledger.json").read_bytes()).runs["digits"].round == 2


def test_a_restored_site_keeps_its_spent_privacy_budget_or_refuses_private_runs(tmp_path, monkeypatch):
    old, kept = joined(tmp_path / "old"), Kept()
    Ledger(old.secagg / FILE).charge(Charge(run="digits", round=1, rho=0.1, answers=9, terms="", question=""))
    for name, most in (("whole", 10_000), ("too long for a Secret", 10)):
        monkeypatch.setattr(identity, "MAX_LEDGER_BYTES", most)
        identity.save(old, kept)
        new = Home(tmp_path / name)
        identity.restore(new, kept)
        if name == "whole":
            assert Ledger(new.secagg / FILE).read().runs["digits"].answers == 1
        else:
            with pytest.raises(RefusedError, match="missing or damaged"):
                Ledger(new.secagg / FILE).read()


@pytest.mark.parametrize("fits_compressed", [True, False])
def test_years_of_secure_runs_do_not_keep_a_renewed_certificate_out_of_the_secret(tmp_path, fits_compressed):
    home = joined(tmp_path / "home")
    entry = secagg.RunEntry(round=9, revealed=True, survivors=tuple(f"hospital-{number}" for number in range(20)))
    name_bytes = 8 if fits_compressed else 300
    ledger = secagg.Ledger(runs={os.urandom(name_bytes).hex(): entry for _ in range(3650)}).encode()
    assert len(ledger) > secret.MAX_BYTES
    (home.secagg / "ledger.json").write_bytes(ledger)
    home.chain.write_text("renewed")
    kept = Kept()
    assert [identity.save(home, kept) for _ in range(2)] == [True, False]

    lost = Home(tmp_path / "lost")
    for restored in (home, lost):
        identity.restore(restored, kept)
        assert restored.chain.read_text() == "renewed"
    assert (home.secagg / "ledger.json").read_bytes() == ledger
    if fits_compressed:
        assert (lost.secagg / "ledger.json").read_bytes() == ledger
    else:
        with pytest.raises(SecAggError, match="damaged"):
            secagg.Ledger.decode((lost.secagg / "ledger.json").read_bytes())


def test_chart_settings_override_the_file_and_removed_ones_revert_to_defaults(tmp_path):
    home, settings = joined(tmp_path / "home"), tmp_path / "settings.toml"
    settings.write_text('id = "berlin"\nhealth = "0.0.0.0:8080"\n')
    identity.apply_settings(home, settings)
    found = tomllib.loads(home.site_file.read_text())
    assert found == {"id": "berlin", "gateways": ["gateway.example.org:443"], "health": "0.0.0.0:8080"}


@pytest.mark.parametrize(
    ("text", "words"), [('id = "lyon"', "the Secret is 'berlin'"), ("thraeds = 1", "unknown key thraeds")]
)
def test_invalid_settings_leave_the_site_unchanged(tmp_path, text, words):
    home, settings = joined(tmp_path / "home"), tmp_path / "settings.toml"
    before = home.site_file.read_text()
    settings.write_text(text)
    with pytest.raises(ConfigError, match=words):
        identity.apply_settings(home, settings)
    assert home.site_file.read_text() == before


def test_an_empty_secret_without_a_token_is_an_error(tmp_path):
    with pytest.raises(ConfigError, match="there is no join token"):
        identity.enrol(Home(tmp_path / "home"), Kept(), "", None, say=print)


def test_a_damaged_token_is_ignored_once_the_secret_has_an_identity(tmp_path):
    kept = Kept()
    identity.save(joined(tmp_path / "old"), kept)
    identity.enrol(Home(tmp_path / "upgraded"), kept, "", None, say=print)
    assert len(kept.read()["conformance.token"]) >= 32
    said = []
    identity.enrol(Home(tmp_path / "new"), kept, "not a token", None, say=said.append)
    assert said[0].startswith("the join token is not used, and the site keeps its identity: this is not a join token")
    assert said[1:] == ["this site has joined before: its identity is in the Secret"]
