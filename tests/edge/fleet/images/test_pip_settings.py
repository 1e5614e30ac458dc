"""A build gets pip's package sources, and nothing else of the user's."""

import netrc
from pathlib import Path

import pytest

from edge.fleet.images import pip_settings
from fl.errors import ConfigError


def test_variables_override_files_and_only_the_sources_are_passed(monkeypatch):
    Path("pip.conf").write_text(
        "[install]\nindex-url = https://a%40b@mirror.test\n"
        "[global]\nindex-url = https://other.test\ntimeout = 1\nconstraint = pins.txt\ncert = ca.pem\n"
    )
    Path("ca.pem").write_text("authority")
    Path("netrc").write_text('machine mirror.test login ada password "a b"\nmachine mail.test login ada password c\n')
    monkeypatch.setenv("PIP_CONFIG_FILE", "pip.conf")
    monkeypatch.setenv("PIP_DEFAULT_TIMEOUT", "9")
    secrets = pip_settings.read().secrets
    assert {b"index-url = https://a%40b@mirror.test", b"timeout = 9"} <= set(secrets["pip.conf"].splitlines())
    assert b"constraint" not in secrets["pip.conf"]
    assert secrets["ca.crt"] == b"authority"
    Path("passed").write_bytes(secrets["netrc"])
    assert netrc.netrc("passed").hosts == {"mirror.test": ("ada", "", "a b")}


@pytest.mark.parametrize(
    ("index", "mounted", "url"), [("mirror/simple", "mirror", "0/simple"), ("simple", "simple", "0")]
)
def test_a_local_index_is_mounted_with_its_files_but_not_with_the_home(index, mounted, url, tmp_path, monkeypatch):
    (tmp_path / index).mkdir(parents=True)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PIP_INDEX_URL", (tmp_path / index).as_uri())
    settings = pip_settings.read()
    assert settings.mounts == {tmp_path / mounted: "/run/pip/0"}
    assert f"index-url = file:///run/pip/{url}\n" in settings.secrets["pip.conf"].decode()


def test_a_damaged_configuration_is_not_quoted(monkeypatch):
    Path("pip.conf").write_text("index-url = https://ada:hunter2@mirror.test\n")
    monkeypatch.setenv("PIP_CONFIG_FILE", "pip.conf")
    with pytest.raises(ConfigError, match=r"^pip\.conf is not a valid pip configuration$"):
        pip_settings.read()
