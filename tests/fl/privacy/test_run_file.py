"""The ``[privacy]`` table of a run file."""

from __future__ import annotations

import pytest

from fl.errors import ConfigError
from fl.runfile import RunConfig

DIGITS = {"task": {"name": "digits"}, "secagg": {}}


def test_only_epsilon_is_required():
    section = RunConfig.from_dict({**DIGITS, "privacy": {"epsilon": 4}}).privacy
    assert (section.epsilon, section.delta, section.protects, section.mode) == (4.0, 1e-5, "record", "distributed")
    assert section.metric_limits == {"loss": 5.0, "accuracy": 1.0}
    with pytest.raises(ConfigError, match=r"privacy.epsilon is missing"):
        RunConfig.from_dict({**DIGITS, "privacy": {}})


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({"epsilon": 0}, r"privacy.epsilon is 0.0, must be above 0"),
        ({"epsilon": 51}, r"privacy.epsilon is 51.0, must be at most 50"),
        ({"epsilon": 4, "delta": 0.01}, r"privacy.delta is 0.01, must be at most 0.001"),
        ({"epsilon": 4, "clip": 0}, r"privacy.clip is 0.0, must be above 0"),
        ({"epsilon": 4, "mode": "shared"}, r"privacy.mode is 'shared', which is not an allowed value"),
        ({"epsilon": 4, "spare_rounds": -1}, r"privacy.spare_rounds is -1, must be at least 0"),
        ({"epsilon": 4, "metric_limits": {"loss": "5"}}, r"privacy.metric_limits.loss is '5', must be a number"),
        ({"epsilon": 4, "metric_limits": {"loss": 0}}, r"privacy.metric_limits.loss is 0, must be above 0"),
        ({"epsilon": 4, "noise": 1}, r"unknown key privacy.noise"),
    ],
)
def test_invalid_values_are_refused_with_their_key(table, message):
    with pytest.raises(ConfigError, match=message):
        RunConfig.from_dict({**DIGITS, "privacy": table})
