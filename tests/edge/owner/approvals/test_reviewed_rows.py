"""The review counts the rows and levels that the analysis reads, and an approval binds the formula's row rule."""

import dataclasses
import time
import types

import pytest

from edge.owner.admission import admit
from edge.owner.approvals import coverage, decisions, people_counts, states, store
from edge.owner.approvals.summary import study_summary
from fl.data import row_rule
from fl.errors import ConfigError, NotNowError, RefusedError
from fl.flower.node import site_of
from fl.policy.loader import Policy
from fl.protocol.operations import CheckData
from tests.support.approvals import a_home, a_request, store_decision

pytestmark = pytest.mark.guarantee

GLM = {"name": "glm", "family": "gaussian", "formula": "age ~ I(rx == 1 & lab > 50)"}
TABLE_ONE = {"name": "table_one", "categories": {"extent": [1, 2, 3, 4]}}


@pytest.fixture
def home(tmp_path):
    """108 people, of whom the first four lack ``lab``."""
    home = a_home(tmp_path / "site", "version = 3\n[approvals]\nenabled = true\n")
    extents = [1] * 4 + [2] * 48 + [3] * 50 + [4] * 6
    rows = [f"p{i},{40 + i % 30},{extent},{1 + i % 3},{i if i > 3 else ''}" for i, extent in enumerate(extents)]
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "t.csv").write_text("\n".join(["id,age,extent,rx,lab", *rows]))
    home.datasets.write_text(f'[datasets.default]\npath = "{tmp_path / "data"}"\nid_column = "id"\n')
    return home


def admitted_rule(home, task):
    request = a_request(CheckData().request(round=0, attempt=1, seed=1), task)
    config = admit(home, home.site(), Policy.from_file(home.policy), request).node_config({})
    return row_rule.of_access(site_of(types.SimpleNamespace(node_config=config, node_id=1)).access)


def submit(home, task):
    with pytest.raises(NotNowError) as caught:
        admitted_rule(home, task)
    return next(entry for entry in store.entries(home) if entry.id in caught.value.message)


def counts(home, entry):
    return {it.what: it.groups for it in people_counts.count(home, Policy.from_file(home.policy), entry).counts}


def stored_by_0_3_0(home, verdict, valid_s=1000):
    entry = submit(home, GLM)
    store._study_path(home, entry.scope).unlink()
    entry = dataclasses.replace(entry, scope=dataclasses.replace(entry.scope, row_rule=None))
    store.update(home, entry)
    store_decision(home, entry, store.Decision(verdict=verdict, at_s=1, until_s=time.time() + valid_s))
    return entry


@pytest.mark.parametrize(
    "keys", [{"columns": ["age", "extent"]}, {"columns": ["extent", "age"]}, {"columns": ["age"], "by": "extent"}]
)
def test_a_rare_level_of_table_one_is_counted_in_any_position(home, keys):
    entry = submit(home, TABLE_ONE | keys)
    assert {"level 1": 4, "level 2": 48, "level 3": 50, "level 4": 6} in counts(home, entry).values()
    with pytest.raises(ConfigError, match="apart"):
        decisions.approve(home, Policy.from_file(home.policy), entry, "2999-01-01")


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("is_merged", [False, True])
def test_levels_differ_from_numbers_only_where_they_are_merged(home, order, is_merged):
    levels = TABLE_ONE | {"id": "levels", "columns": ["age", "extent"]}
    if is_merged:
        levels |= {"categories": {"extent": [2, 3, 4]}, "value_map": {"extent": {"2": [1]}}}
    parts = [levels, GLM | {"id": "numbers", "formula": "age ~ extent"}][::order]
    groups = counts(home, submit(home, {"name": "study", "analyses": parts}))[f"analysis {parts[1]['id']}"]
    assert groups == {"used": 108} | ({"other values of extent than an earlier analysis": 4} if is_merged else {})


def test_the_review_calls_a_missing_value_missing(home):
    groups = str(counts(home, submit(home, GLM)))
    assert "'missing lab > 50': 2" in groups
    assert "level -" not in groups


def test_a_new_approval_covers_both_rules_and_the_review_counts_both(home):
    entry = submit(home, GLM)
    policy = Policy.from_file(home.policy)
    groups = counts(home, entry)
    assert groups["the study"] == {"used": 106, "dropped": 2}
    expected = {"used": 104, "dropped": 4, "other rows used than an earlier analysis": 2}
    assert groups["the study, if all incomplete rows are dropped"] == expected
    assert "rows without lab or rx are used" in study_summary(entry, policy, 0).row_rule
    decisions.approve(home, policy, entry, "2999-01-01", accept_risk=True)
    assert admitted_rule(home, GLM) == "terms"


def test_a_study_for_which_the_rules_agree_keeps_its_id(home):
    assert "row_rule" not in submit(home, GLM | {"formula": "age ~ log(lab)"}).scope.text


def test_an_approval_under_the_old_rule_keeps_its_record_and_must_be_confirmed(home):
    entry = stored_by_0_3_0(home, "approved")
    policy = Policy.from_file(home.policy)
    decision = store.read_decision(home, entry.scope)
    (listed,) = states.current(home, policy)
    assert listed.unconfirmed == ("the fit also uses rows without lab or rx, where the formula's terms are defined",)
    assert submit(home, GLM).id == entry.id
    assert [pending.id for pending in store.pending(home)] == [entry.id]
    assert store.read_decision(home, entry.scope) == decision
    assert counts(home, entry)["the study"] == {"used": 106, "dropped": 2}

    with pytest.raises(ConfigError, match="also uses rows without lab or rx"):
        decisions.approve(home, policy, entry, "2999-01-01", accept_risk=True)
    shown = coverage.of_study(home, policy, entry).coverage.token
    decisions.approve(home, policy, entry, "2999-01-01", accept_risk=True, reviewed=shown)
    assert admitted_rule(home, GLM) == "terms"


def test_an_expired_older_approval_is_requested_with_the_new_rule(home):
    stored_by_0_3_0(home, "approved", valid_s=-1000)
    assert submit(home, GLM).scope.row_rule == "terms"


@pytest.mark.parametrize("is_lost", [False, True])
def test_an_older_rejection_still_applies(home, is_lost):
    entry = stored_by_0_3_0(home, "rejected")
    if is_lost:
        store._study_path(home, entry.scope).unlink()
    with pytest.raises(RefusedError, match="rejected"):
        admitted_rule(home, GLM)
