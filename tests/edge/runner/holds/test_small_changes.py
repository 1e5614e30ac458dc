"""A real runner holds exact answers after a small change of the data, until the owner releases that version."""

import itertools
import json
import shutil

import pytest

from edge.home import Home
from edge.owner.approvals import store
from edge.runner.holds import data_versions
from edge.spool import studies
from fl.flower import records
from fl.flower.wire.messages import reason_of
from fl.protocol.approval import is_pending
from fl.protocol.operations import CheckData, Ping, RunQuery
from fl.protocol.study import Study
from fl.queries.row_count import RowCount
from tests.support import egress
from tests.support.approvals import BUILTIN_BUNDLE
from tests.support.owner import Owner
from tests.support.policies import STRICT_UNMASKED

STRICT = STRICT_UNMASKED
TASK = {"name": "tabular", "columns": ["age"], "target": "crp"}
COUNTS = CheckData(with_counts=True)
QUERY = RunQuery(query=RowCount().to_options())
_run_ids = itertools.count(100)


class Hospital(Owner):
    """The owner of the shared site, which has answered once from 40 people with two rows each."""

    def __init__(self, site, directory, capsys):
        super().__init__(directory, capsys)
        self.site, self.home = site, Home(site.home)
        for path in (self.home.approvals, site.home / "data-versions"):
            shutil.rmtree(path, ignore_errors=True)
        (self.home.keys / "policy.pub").unlink(missing_ok=True)
        site.policy.write_text(STRICT)
        self.home.secagg.mkdir(exist_ok=True)
        self.declare("default")
        self.remove(0)
        assert self.ask() == "answered"

    def declare(self, name):
        self.dataset, self.file = name, self.directory / f"{name}.csv"
        self.home.datasets.write_text(f'[datasets.{name}]\npath = "{self.file}"\nid_column = "pid"\n')

    def remove(self, count, end="\n"):
        rows = [f"P{row // 2},{20 + row},{row * 7 % 31}.5" for row in range(2 * count, 80)]
        self.file.write_text(end.join(["pid,age,crp", *rows]))

    def ask(self, operation=COUNTS, task=TASK, run="first", purpose="", **request):
        run_id = next(_run_ids)
        study = Study(run=f"{self.directory.name}-{run}", dataset=self.dataset, purpose=purpose)
        studies.store(self.home, run_id, study)
        job = records.RunFileJob(
            request=operation.request(round=0, attempt=1, seed=1, **request), task=task, training={}
        )
        self.reply = self.site.ask(BUILTIN_BUNDLE, records.encode_job(job, None), run_id=run_id, kind="query")
        if self.reply.has_error():
            return "held" if is_pending(reason_of(self.reply.error).cause) else self.reply.error.reason
        failure = records.decode_reply("", job.request, self.reply.content).failure
        return failure.reason if failure else "answered"

    def approve(self, *words, status=0):
        (entry,) = store.pending(self.home)
        return self.run("study", "approve", entry.id, "--until", "2099-01-01", *words, status=status)


@pytest.fixture
def hospital(site, tmp_path, capsys):
    return Hospital(site, tmp_path, capsys)


def test_an_approval_releases_one_version_for_one_study(hospital):
    hospital.remove(1)
    assert [hospital.ask(operation) for operation in (COUNTS, QUERY, Ping())] == ["held"] * 3
    assert egress.entries(hospital.home)[-1].get("rows") is None
    (entry,) = store.pending(hospital.home)
    assert "fewer than 5 people were added, removed or corrected" in hospital.run("study", "show", entry.id)
    assert "--accept-risk" in hospital.approve(status=2)
    hospital.approve("--accept-risk")
    hospital.remove(1, end="\r\n")
    assert [hospital.ask(operation) for operation in (Ping(), QUERY)] == ["answered"] * 2
    assert not store.pending(hospital.home)
    hospital.remove(2)
    assert hospital.ask() == "held"
    hospital.remove(3)  # after the review
    hospital.approve("--accept-risk")
    assert hospital.ask() == "held"
    hospital.remove(1)
    assert [hospital.ask(), hospital.ask(purpose="another")] == ["answered", "held"]


def test_every_answered_version_counts_under_any_name_and_no_other_does(hospital):
    hospital.remove(4)
    assert hospital.ask() == "held"
    hospital.remove(5)
    assert hospital.ask(CheckData()) == "answered"  # without counts
    assert not store.pending(hospital.home)
    hospital.remove(9)
    assert hospital.ask() == "answered"
    hospital.declare("renamed")
    hospital.remove(1)
    assert hospital.ask() == "held"
    data_versions.forget(hospital.home, "default")
    assert hospital.ask() == "answered"
    data_versions.forget(hospital.home, "renamed")
    assert not (hospital.home.path / "data-versions").exists()


def test_the_hold_ignores_the_requests_columns_and_reveals_no_count_or_digest(hospital):
    replies = []
    for count in (1, 4):
        hospital.remove(count)
        assert hospital.ask(task=TASK | {"columns": ["absent"]}) == "held"
        replies.append(egress.entries(hospital.home)[-1]["refusal"])
    assert replies[0] == replies[1]
    (entry,) = store.pending(hospital.home)
    shown = json.dumps([egress.entries(hospital.home), hospital.json("study", "show", entry.id)])
    assert entry.hold.version not in shown + hospital.reply.error.reason
    assert not list(hospital.home.site_state.rglob("version-*"))
    assert not any(path.stat().st_mode & 0o077 for path in (hospital.home.path / "data-versions").rglob("*"))


def test_a_change_during_a_run_holds_its_secure_stages_but_not_another_runs_evaluation(hospital):
    hospital.remove(1)
    unnamed = RunQuery(query={"number": 1})
    assert [hospital.ask(unnamed, stage="advertise"), hospital.ask(QUERY, stage="mask")] == ["held"] * 2
    assert hospital.ask(Ping(), run="training") == "answered"
    assert hospital.ask(unnamed, run="training", stage="advertise") != "held"
    assert hospital.ask(QUERY, run="training", stage="mask") == "held"


def test_a_private_request_and_a_policy_without_the_key_are_not_held(hospital):
    hospital.remove(1)
    assert hospital.ask() == "held"
    assert hospital.ask(privacy={"run": "private", "terms": {}}) != "held"
    hospital.site.policy.write_text(STRICT.replace("hold_small_changes = true", "hold_small_changes = false"))
    assert hospital.ask() == "answered"
    assert not store.pending(hospital.home)
    assert "approvals.hold_small_changes allows" in hospital.run("policy", "check")


def test_a_site_without_approvals_refuses(hospital):
    hospital.site.policy.write_text(STRICT.replace("enabled = true", "enabled = false"))
    assert hospital.ask() == "answered"
    hospital.remove(1)
    assert "approvals.hold_small_changes" in hospital.ask()


@pytest.mark.parametrize("pattern", [".key", "*/*.answered"])
def test_damaged_digests_are_refused(hospital, pattern):
    (path,) = (hospital.home.path / "data-versions").glob(pattern)
    path.write_bytes(path.read_bytes()[:-1])
    hospital.remove(1)
    assert "fl site state delete-digests" in hospital.ask()


def test_a_table_that_only_the_request_can_read_is_refused(hospital):
    hospital.file.write_text(hospital.file.read_text().replace(",", ":"))
    hospital.site.policy.write_text(STRICT.replace("[data]", '[data]\nselections = "any"'))  # for the separator
    hospital.site.share_policy()
    assert "cannot read its whole table" in hospital.ask(task=TASK | {"separator": ":"})


def test_a_signed_release_does_not_pass_to_another_version(hospital):
    key = hospital.pin_key()
    for path in (hospital.home.policy, hospital.home.datasets):
        hospital.sign(path, key)
    hospital.remove(1)
    assert hospital.ask() == "held"
    hospital.approve("--accept-risk", "--key", key)
    assert hospital.ask() == "answered"
    hospital.remove(2)
    assert hospital.ask() == "held"
    (entry,), (release,) = store.pending(hospital.home), hospital.home.approvals.glob("releases/*")
    release.rename(release.with_name(f"{entry.scope.digest}-{entry.hold.version}"))
    assert hospital.ask() == "held"
