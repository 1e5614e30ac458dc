"""A missing file, table or key is the closed side, and each key of the open preset opens one thing."""

import dataclasses
import tomllib

import pytest

from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy
from tests.support.policies import OPEN, STRICT
from tests.support.policy_probes import CODES, FILTER, Probes

pytestmark = pytest.mark.guarantee

BY_DEFAULT = {"built-in code", "listed built-in code", "other column"}
ON_ENOUGH_ROWS = {"query of all rows", "training on all rows"}
ON_FEW_ROWS = {"query of 8 rows", "training on 8 rows", "query of 3 rows", "training on 3 rows"}
OPENED_BY = {
    "secagg.unmasked": {*ON_ENOUGH_ROWS, *ON_FEW_ROWS, "small count", "wide fit"},  # the probes are not masked
    "apps.allow": {"listed code", "signed code", "other code"},
    "apps.sent_bases": {"sent base"},
    "data.min_rows": ON_FEW_ROWS,
    "data.min_cell": {"small count", "query of 3 rows", "training on 3 rows"},
    "data.selections": {"codes", "private codes"},
    "data.expressions": {"filter"},
    "data.holdouts": {"holdout", "private holdout"},
    "data.groups": {"private group"},
    "data.paths": {"path"},
    "data.row_numbers": {"row number"},
    "data.intervals": {"intervals"},
    "analyses.allow": {"glm", "gbdt", "long fit", "wide fit"},
    "analyses.max_terms_per_row": {"wide fit"},
    "analyses.max_sums": {"long fit"},
}
EVERYTHING = BY_DEFAULT.union(*OPENED_BY.values())


@pytest.fixture(scope="module")
def probes(tmp_path_factory):
    return Probes(tmp_path_factory.mktemp("probes"))


def test_the_strict_preset_is_the_defaults(tmp_path):
    assert Policy.from_tables(tomllib.loads(STRICT)) == Policy.from_tables({"version": 3}) == Policy()
    assert Policy.from_file(tmp_path / "policy.toml") == Policy()
    assert OwnerPolicy.read(tmp_path) == OwnerPolicy.read(None) == OwnerPolicy()


def test_the_defaults_allow_only_built_in_work_on_enough_rows(probes):
    assert probes.allowed({"version": 3}, {}) == BY_DEFAULT
    assert probes.allowed({"version": 3, "secagg": {"unmasked": "allow"}}, {}) == BY_DEFAULT | ON_ENOUGH_ROWS


def test_the_open_preset_allows_everything(probes):
    assert probes.allowed(tomllib.loads(OPEN), {}) == EVERYTHING


@pytest.mark.parametrize("key", OPENED_BY)
def test_deleting_a_line_of_the_open_preset_closes_what_it_opens(probes, key):
    tables = tomllib.loads(OPEN)
    table, name = key.split(".")
    del tables[table][name]
    assert probes.allowed(tables, {}) == EVERYTHING - OPENED_BY[key]


def test_the_other_keys_of_the_open_preset_are_closed_by_default():
    tables = {name: table for name, table in tomllib.loads(OPEN).items() if name != "version"}
    keys = {f"{name}.{key}" for name, table in tables.items() for key in table}
    others = {"approvals.enabled", "approvals.hold_small_changes", "analyses.site_estimates", "secagg.similar_cohorts"}
    assert keys - OPENED_BY.keys() == others | {"apps.network", "apps.confinement"}
    assert (Policy().apps.network, Policy().apps.confinement) == (False, "required")
    assert Policy().secagg.similar_cohorts == "ask"
    assert dataclasses.astuple(Policy().approvals) == (True, False, True)
    assert not Policy().analyses.site_estimates


@pytest.mark.parametrize(("expressions", "is_allowed"), [("declared", True), ("approved", False)])
def test_a_declared_filter_needs_no_approval_unless_the_owner_says_so(probes, expressions, is_allowed):
    dataset = {"allow": {"missing_values": CODES, "settings": {"filter": [FILTER]}}}
    allowed = probes.allowed({"version": 3, "data": {"expressions": expressions}}, dataset)
    assert ("filter" in allowed, "codes" in allowed) == (is_allowed, True)
