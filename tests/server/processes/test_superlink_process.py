"""The setting that starts SuperLink without patches."""

import pytest

from fl.errors import ConfigError
from fl.system.processes.supervision import Group
from server.flower.certificates import Files
from server.processes import superlink


def test_an_invalid_value_is_refused_before_superlink_starts(tmp_path):
    with Group() as group:
        with pytest.raises(ConfigError, match="FEDFLEET_UNPATCHED_SUPERLINK is 'yes', must be 0 or 1"):
            superlink.start(group, home=tmp_path, port=1, files=Files(tmp_path), env={superlink.UNPATCHED: "yes"})
        assert not group.children
