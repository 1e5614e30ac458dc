"""A ``server.toml`` that an earlier release wrote or accepted still opens, and is left as it is."""

import subprocess
import sys

import pytest

from fl.errors import ConfigError
from server.home import Home
from server.settings.control_plane import ControlPlaneConfig

EARLIER = """addresses = ["127.0.0.1:8443"]
[gateway]
calls_at_once = 7
route = "superlink"
object_mib = 64
polls_per_s = 1.0
busy_polls_per_s = 2.0
[[notify]]
site_away_minutes = 3
webhook = { url = "https://127.0.0.1/hook", secret_file = "secret" }
[control]
runs_at_once = 2
"""


def test_the_earlier_keys_keep_their_values_or_are_dropped(tmp_path):
    home = Home(tmp_path)
    home.config_file.write_text(EARLIER)
    config = ControlPlaneConfig.of(home.config())
    assert config.server.gateway.max_concurrent_calls == 7
    assert config.notify[0].site_offline_minutes == 3
    assert config.control.max_concurrent_runs == 2
    assert home.config_file.read_text() == EARLIER


def test_a_key_under_both_names_is_refused(tmp_path):
    Home(tmp_path).config_file.write_text(EARLIER + "max_concurrent_runs = 3\n")
    with pytest.raises(ConfigError, match=r"control\.max_concurrent_runs is also set under its old name, runs_at_once"):
        Home(tmp_path).config()


def test_reading_the_settings_does_not_load_the_database_library():
    subprocess.run([sys.executable, "-c", "import sys, server.home; sys.exit('sqlalchemy' in sys.modules)"], check=True)
