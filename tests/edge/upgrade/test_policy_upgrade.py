"""A site of an earlier release under the closed defaults: its notice, its lost files, its approvals and its permits."""

import itertools
import json
import shutil
import tomllib

import pytest
import tomli_w

from edge import site
from edge.link.show import status_now
from edge.notify import events, wording
from edge.owner import closed_policy
from edge.owner.admission import admit
from edge.owner.approvals import store
from edge.owner.egress.entries import record_policy
from edge.owner.egress.log import open_log
from edge.owner.permits import store as permits
from fl.errors import ConfigError, NotNowError, RefusedError
from fl.policy import reloading, upgrade
from fl.policy.loader import Policy
from fl.policy.upgrade import _FIRST_POLICY as PLACEHOLDER
from fl.protocol.operations import Ping
from tests.edge.upgrade.test_upgrade import fl, is_killed, run, stored  # noqa: F401
from tests.support import stored_states
from tests.support.approvals import a_request
from tests.support.cohort_site import CHECK, GLM, TRAINING, CohortSite
from tests.support.errors import raises_error
from tests.support.owner import Owner
from tests.support.policies import STRICT

pytestmark = [
    pytest.mark.guarantee,
    pytest.mark.filterwarnings("ignore:.*fork\\(\\) may lead to deadlocks:DeprecationWarning"),
]

UNMASKED = '[secagg]\nunmasked = "allow"\n'


def start(home):
    """Do what ``fl site run`` does before it starts a process, and return the status's warnings about the policy."""
    run(home)
    site.prepare(home)
    return [warning for warning in status_now(home)["warnings"] if "policy" in warning]


def log_policy(home):
    with open_log(home.egress) as log:
        record_policy(home, log)


@pytest.mark.parametrize(("name", "is_closed"), [("berlin", False), ("berlin", True), ("lyon", True), ("porto", True)])
def test_the_owner_is_told_until_the_file_is_edited(tmp_path, name, is_closed):
    home = stored("f28274a1", tmp_path, name)
    if not is_closed:  # unmasked results were all that the strict preset allowed by its silence
        home.policy.write_text(home.policy.read_text().replace("[secagg]", "[secagg]\nrequired = true"))
    content = home.policy.read_bytes()
    for _ in range(2):
        assert start(home) == [closed_policy.NOTICE] * is_closed
    assert home.policy.read_bytes() == content
    found = list(events.SOURCES["policy.closed"](home, 0))
    assert len(found) == is_closed
    if is_closed:
        assert "policy check" in wording.compose(home.site(), "policy.closed", found, 0).action
    home.policy.write_bytes(content + b"# read\n")
    assert start(home) == []
    assert not list(events.SOURCES["policy.closed"](home, 0))


def test_a_site_that_has_joined_but_never_started_is_told_too(tmp_path, fl):  # noqa: F811
    home = stored("f28274a1", tmp_path, "porto")
    shutil.rmtree(home.egress)
    shutil.rmtree(home.secagg)
    home.policy.unlink()
    assert start(home) == [closed_policy.NOTICE]
    assert home.policy.read_text() == STRICT
    assert fl(home, "policy", "check")[0]["closed"]["keys"][0]["key"] == "apps.allow"


@pytest.mark.parametrize(
    "text",
    [
        PLACEHOLDER,
        "[privacy]\nepsilon = 2.0\n",
        f'[apps]\nallow = ["{"ab" * 32}"]\n[data]\nmin_rows = 50\n',
        "version = 2\n[secagg]\nrequired = true\n",
        "version = 3\n",
    ],
    ids=range(5),
)
def test_the_printed_lines_allow_what_the_file_allowed_and_no_more(tmp_path, capsys, text):
    owner = Owner(tmp_path, capsys)
    (file := tmp_path / "theirs.toml").write_text(text)
    closed = owner.json("policy", "check", file)["closed"]
    owner.run("policy", "check", file)
    assert closed["toml"] in owner.output.out
    assert all(it["allows"] in owner.output.out for it in closed["keys"])
    tables, lines = tomllib.loads(text), tomllib.loads(closed["toml"])
    marked = {line.split()[0] for line in closed["toml"].splitlines() if "set this with the version" in line}
    restrictions = {"builtin": "builtin = false", "expressions": 'expressions = "approved"'}
    assert marked == {key for key, line in restrictions.items() if line in closed["toml"]}
    for name, table in lines.items():
        tables[name] = tables.get(name, {}) | table if isinstance(table, dict) else table
    former = upgrade.as_in_0_5(tomllib.loads(text))
    del former["approvals"]["enabled"]
    former["secagg"]["profiles"].append("thin")  # new since then, and in every policy that lists no profiles
    assert Policy.from_tables(tables) == Policy.from_tables(former)
    file.write_text(tomli_w.dumps(tables))
    after = owner.json("policy", "check", file)
    assert after["closed"] is None
    opened = dict.fromkeys(
        gap["key"] for gap in after["warnings"] if gap["key"] not in ("datasets", "data.secagg_only")
    )
    assert [it["key"] for it in closed["keys"]] == list(opened)


@pytest.mark.parametrize("name", stored_states.SITES)
@pytest.mark.parametrize("release", stored_states.RELEASES)
def test_a_file_that_was_lost_before_the_upgrade_is_not_replaced(tmp_path, release, name):
    home = stored(release, tmp_path, name)
    home.policy.unlink()
    assert "all work is refused" in start(home)[0]
    with raises_error(ConfigError, "policy_missing"):
        reloading.current(home.policy)


def test_the_egress_log_alone_shows_a_lost_file(tmp_path):
    home = stored("f28274a1", tmp_path, "porto")
    home.policy.unlink()
    (home.secagg / "policy.toml").unlink()
    assert "all work is refused" in start(home)[0]


@pytest.mark.parametrize("evidence", ["marker", "log", "accepted"])
def test_a_placeholder_does_not_stand_in_for_a_lost_file(tmp_path, evidence):
    home = stored("f28274a1", tmp_path, "lyon" if evidence == "marker" else "porto")
    if evidence != "marker":
        home.policy.write_text("[privacy]\nepsilon = 2.0\n")
        log_policy(home)
    home.policy.write_text(PLACEHOLDER)
    log_policy(home)
    if evidence == "accepted":
        with open_log(home.egress) as log:
            log.append("policy", {"file": "policy.toml", "sha256": "", "text": "", "lost_version": 2}, refusals={})
    is_lost = evidence != "accepted"
    assert ("all work is refused" in start(home)[0]) == is_lost
    assert (home.path / ("policy.toml.before-upgrade" if is_lost else "policy.toml")).read_text() == PLACEHOLDER


@pytest.mark.parametrize(
    ("before", "is_kept"),
    [
        (STRICT, True),
        ("version = 3\n", False),
        ("version = 2\n[approvals]\nevery_study = true\n", False),
        ("version = 3\napprovals.enabled = false\n", False),
        ("[data]\nmin_rows = 20\n", False),
        (STRICT[:900], False),
        (None, False),
    ],
    ids=range(7),
)
def test_only_approvals_that_counted_before_the_upgrade_count_after_it(tmp_path, capsys, before, is_kept):
    cohort = CohortSite(tmp_path, capsys)
    home, study = cohort.home, cohort.approve(cohort.wait(GLM))
    rejected = cohort.ask(TRAINING, purpose="Other").id
    cohort.fl("study", "reject", rejected, "--reason", "no")
    cohort.fl("study", "lift", rejected)
    decisions = {path: path.read_bytes() for path in home.approvals.glob("decisions/*.json")}
    home.policy_upgrade.unlink()
    home.policy.unlink()
    if before:
        home.policy.write_text(before)
    for operation in itertools.count():
        if not is_killed(home, operation):
            break
    home.policy.write_text(STRICT)
    assert {path: path.read_bytes() for path in decisions} == decisions
    assert list(cohort.unconfirmed()) == ([] if is_kept else [study])
    if not is_kept:
        assert cohort.wait(GLM) == study
        cohort.review(study)
        cohort.approve(study)
    home.policy.write_text("version = 3\n")
    run(home)
    assert cohort.ask(GLM).is_approved
    with pytest.raises(RefusedError, match="the owner rejected"):
        cohort.ask(TRAINING, purpose="Other")


@pytest.mark.parametrize("release", ["9738fb56", "f28274a1"])
def test_an_approval_under_version_2_covers_no_selection_but_its_filters(tmp_path, release):
    home = stored(release, tmp_path, "lyon")
    assert tomllib.loads(home.policy.read_text())["version"] == 2
    run(home)
    coverages = [entry.decision.coverage for entry in store.entries(home) if entry.decision and not entry.is_blocked]
    keys = {key.partition(":")[0] for coverage in coverages for key in coverage.gaps}
    assert coverages
    assert {key for key in keys if key.startswith(("task.", "holdout"))} <= {"task.filter", "task.formula"}


@pytest.mark.parametrize("name", stored_states.SITES)
def test_a_stored_permit_has_the_policy_that_its_task_applied(tmp_path, name):
    home = stored("f28274a1", tmp_path, name)
    paths = list(home.path.rglob("permit.json"))
    applied = Policy.from_tables(upgrade.as_in_0_5(tomllib.loads(home.policy.read_text())))
    assert paths
    for path in paths:
        assert "selections" not in json.loads(path.read_text())["policy"]["data"]
        assert permits.read(home, path).policy == applied


@pytest.mark.parametrize(("name", "has_run"), [("berlin", False), ("lyon", False), ("porto", True)])
def test_the_log_shows_whether_unapproved_code_has_run(tmp_path, fl, name, has_run):  # noqa: F811
    home = stored("f28274a1", tmp_path, name)
    of_custom_code = fl(home, "log", "--protection", "unknown")[0]
    assert of_custom_code
    assert fl(home, "log", "--unapproved-code")[0] == (of_custom_code if has_run else [])


def admitted(cohort, request):
    return admit(cohort.home, cohort.home.site(), Policy.from_file(cohort.home.policy), request).dataset.name


def upgrade_with(cohort, text):
    """Give the site a policy file as if its upgrade had found it."""
    cohort.home.policy.write_text(text)
    cohort.home.chain.parent.mkdir(exist_ok=True)
    cohort.home.chain.touch()
    closed_policy.write(cohort.home, closed_policy.Record(is_upgraded=True, sha256=closed_policy.digest(cohort.home)))


@pytest.mark.parametrize(
    ("text", "task", "lines"),
    [
        (
            "[privacy]\nepsilon = 8.0\n",
            TRAINING,
            "version = 3\n[privacy]\nepsilon = 8.0\nallow_unprotected = true\n" + UNMASKED,
        ),
        (
            "version = 2\n[approvals]\nenabled = false\n",
            TRAINING | {"missing_values": {"age": [77]}},
            'version = 3\n[approvals]\nenabled = false\n[data]\nselections = "any"\n' + UNMASKED,
        ),
        (
            "version = 3\n[approvals]\nenabled = false\n",
            TRAINING,
            "version = 3\n[approvals]\nenabled = false\n" + UNMASKED,
        ),
    ],
    ids=["budget", "selection", "unmasked"],
)
def test_what_silence_allowed_waits_even_if_no_approval_can_allow_it(tmp_path, capsys, text, task, lines):
    cohort = CohortSite(tmp_path, capsys)
    upgrade_with(cohort, text)
    with raises_error(NotNowError, "policy_closed"):
        cohort.ask(task)
    cohort.home.policy.write_text(lines)
    assert admitted(cohort, a_request(CHECK, task)) == "default"


def test_an_upgraded_site_answers_and_refuses_what_it_did_without_waiting(tmp_path, capsys):
    cohort = CohortSite(tmp_path, capsys)
    upgrade_with(cohort, "[privacy]\nepsilon = 8.0\n")
    private = a_request(
        Ping().request(round=0, attempt=1, seed=1), TRAINING, tables={"privacy": {"epsilon": 1.0}, "secagg": {}}
    )
    assert admitted(cohort, private) == "default"
    upgrade_with(cohort, "version = 2\n[apps]\nbuiltin = false\nallow = []\n[approvals]\nenabled = false\n")
    with raises_error(RefusedError, values=["apps.builtin"]) as caught:
        cohort.ask(TRAINING)
    assert not isinstance(caught.value, NotNowError)


def test_tasks_read_the_owners_file_although_a_copy_has_replaced_its_link(tmp_path):
    home = stored("f28274a1", tmp_path, "berlin")
    link = home.secagg / "policy.toml"
    link.unlink()
    link.write_text(STRICT)
    start(home)
    home.policy.write_text("version = 3\n[secagg]\nrequired = true\n")
    assert Policy.from_file(link).secagg.required
