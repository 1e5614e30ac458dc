"""The values that an owner's policy may have."""

import pytest

from fl.errors import ConfigError
from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy
from tests.support.errors import raises_error

pytestmark = pytest.mark.guarantee


@pytest.mark.parametrize(
    ("key", "inside", "outside"),
    [
        ("limits.upload_mbit_per_s", 0.01, 0.009),
        ("limits.download_mbit_per_s", 0.01, 0.009),
        ("limits.mib_per_day", 0, -0.1),
        ("limits.gpu_minutes_per_day", 0, -0.1),
        ("data.min_rows", 1, 0),
        ("data.min_people", 0, -1),
        ("data.queries_per_day", 0, -1),
        ("data.min_cell", 1, 0),
        ("analyses.max_terms_per_row", 0.1, 0),
        ("analyses.min_time_step", 0.1, 0),
        ("analyses.max_depth", 1, 0),
        ("analyses.max_sums", 1, 0),
        ("analyses.max_sums", 10_000, 10_001),
        ("analyses.min_cell", 1, 0),
        ("privacy.epsilon", 0.1, 0),
        ("privacy.epsilon_per_run", 0.1, 0),
        ("privacy.delta", 1e-9, 0),
        ("privacy.delta", 0.001, 0.0011),
        ("secagg.min_cohort", 1, 0),
        ("secagg.min_sites", 3, 2),
        ("secagg.min_aggregate", 3, 2),
        ("secagg.max_dropout_fraction", 0, -0.1),
        ("secagg.max_dropout_fraction", 1, 1.1),
        ("secagg.max_clip", 0.1, 0),
        ("secagg.max_parameters", 1, 0),
        ("secagg.max_attempts", 1, 0),
        ("secagg.min_difference", 0, -1),
    ],
)
def test_a_number_is_accepted_up_to_the_end_of_its_range(tmp_path, key, inside, outside):
    path = tmp_path / "policy.toml"
    path.write_text(f"version = 2\n{key} = {inside}\n")
    Policy.from_file(path)
    path.write_text(f"version = 2\n{key} = {outside}\n")
    with raises_error(ConfigError, "out_of_range") as caught:
        Policy.from_file(path)
    assert key.endswith(caught.value.key)


@pytest.mark.parametrize("version", ["0", "4", "true", "2.0"])
def test_no_table_is_read_from_a_policy_of_an_unknown_version(tmp_path, version):
    (tmp_path / "policy.toml").write_text(f"version = {version}\n")
    with raises_error(ConfigError, "invalid_value", key="version"):
        OwnerPolicy.read(tmp_path)


def test_a_long_unknown_kind_of_analysis_is_quoted_in_part():
    with raises_error(ConfigError, values=["x" * 40]):
        Policy.from_tables({"analyses": {"allow": ["x" * 1000]}})
