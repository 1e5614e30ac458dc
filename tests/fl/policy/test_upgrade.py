"""No policy file of an earlier release allows more than it did, and its owner can open it as far as it was."""

import tomllib

import pytest
import tomli_w
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import example, given, settings

from fl.errors import RefusedError
from fl.policy import reloading, signatures, upgrade
from fl.policy.loader import Policy
from fl.policy.owner_policy import OwnerPolicy
from tests.support.errors import raises_error
from tests.support.policies import OPEN, STRICT, merged
from tests.support.policy_0_5 import DATASETS, Rules, files
from tests.support.policy_probes import CODES, FILTER, LISTED, Probes

pytestmark = pytest.mark.guarantee

DECLARED = {"allow": {"missing_values": CODES, "settings": {"filter": [FILTER]}}}


@pytest.fixture(scope="module")
def probes(tmp_path_factory):
    return Probes(tmp_path_factory.mktemp("probes"))


@settings(max_examples=100)
@given(files(), DATASETS)
@example({"apps": {"allow": [LISTED]}}, {})
@example({"version": 2}, DECLARED)
@example({"data": {"min_rows": 5}}, DECLARED)
def test_no_stored_policy_allows_more_than_before(probes, tables, dataset):
    assert probes.allowed(tables, dataset) <= Rules(tables, dataset).allowed()


@given(files())
def test_the_owners_choice_about_approvals_holds(tables):
    written = tables.get("approvals", {}).get("enabled")
    assert Policy.from_tables(tables).approvals.enabled == (written is not False)
    assert Policy.from_tables(upgrade.as_in_0_5(tables)).approvals.enabled == (written is True)


def beyond_any_key(rules):
    """Return the permissions that today's keys cannot give without giving others too."""
    lost = set()
    if rules.version < 3 and "epsilon" not in rules.privacy:
        lost.add("private holdout")  # noise without a budget bounds nothing
    if rules.version == 1 and rules.has_limits:  # they applied only to queries
        lost |= {"training on all rows", "training on 8 rows", "training on 3 rows", "small count"}
    if rules.version == 1 and "group" in rules.privacy:  # it was no ID column
        lost.add("private group")
    return lost


@settings(max_examples=60)
@given(files(), DATASETS)
@example({}, {})
@example({}, {"id_column": "patient"})
@example({"apps": {"allow": [LISTED]}}, {})
@example({"data": {"questions_per_day": 5}}, DECLARED)
@example({"privacy": {"epsilon": 8.0}}, {})
def test_the_keys_for_what_silence_allowed_restore_the_earlier_meaning(probes, tables, dataset):
    rules = Rules(tables, dataset)
    restricts_columns = "columns" in dataset or "id_column" in dataset
    lines = upgrade.allowed_by_silence(tables, restricts_columns=restricts_columns)
    edited = tomllib.loads(merged(tomli_w.dumps(tables), tomli_w.dumps(lines)))
    for reopened in (edited, upgrade.as_in_0_5(tables, restricts_columns=restricts_columns)):
        assert rules.allowed() - beyond_any_key(rules) <= probes.allowed(reopened, dataset) <= rules.allowed()


@pytest.mark.parametrize("preset", [STRICT, OPEN], ids=["strict", "open"])
def test_a_preset_allowed_nothing_by_silence(preset):
    assert upgrade.allowed_by_silence(tomllib.loads(preset)) == {}


@pytest.mark.parametrize("head", ["", "version = 2\r\n", "version = 3\r\n"])
def test_a_signed_file_stays_valid_and_unchanged(tmp_path, head):
    key, path = Ed25519PrivateKey.generate(), tmp_path / "policy.toml"
    content = f'{head}[apps]\r\nallow = ["{LISTED}"]  # reviewed\r\n'.encode()
    stored = {
        path: content,
        tmp_path / "policy.toml.sig": key.sign(b"fedfleet site policy v1\0" + content).hex().encode(),
        tmp_path / signatures.PINNED: key.public_key().public_bytes_raw().hex().encode(),
    }
    for file, value in stored.items():
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(value)
    for policy in (reloading.current(path), OwnerPolicy.read(tmp_path)):
        assert (policy.apps.allow, policy.apps.builtin) == ((LISTED,), bool(head))
    assert {file: file.read_bytes() for file in stored} == stored
    path.write_bytes(content.replace(b"reviewed", b"edited"))
    with raises_error(RefusedError, "policy_signature"):
        reloading.current(path)
