"""The log gives a run one study ID, and records that an owner accepted a risk."""

import datetime
import re
from types import SimpleNamespace

from edge.owner import egress
from edge.owner.admission import Admission
from edge.owner.datasets import Dataset
from edge.owner.egress.export import Selection, describe
from edge.reports import egress_report
from edge.runner.task_permit import admitted_study_id
from fl.data.access import DataAccess
from fl.protocol.release import Release
from tests.support.approvals import a_home, a_request, task_bundle
from tests.support.cohort_site import TRAINING, CohortSite
from tests.support.egress import entries


def test_without_approvals_a_run_keeps_its_study_when_classes_are_dropped(tmp_path):
    def logged(run, classes):
        task = {"name": "tabular", "target": "ill", "columns": ["age"], "classes": list(classes)}
        admission = Admission(Dataset(name="heart", path=tmp_path), DataAccess())
        return admitted_study_id(a_request(task=task, run=run), admission)

    first, other = logged("first", "abc"), logged("other", "ab")
    assert logged("first", "ab") == first
    assert len({first, other, logged("first", "abd")}) == 3


def test_the_log_the_csv_and_the_report_name_the_risk_that_was_accepted(tmp_path, capsys):
    site = CohortSite(tmp_path, capsys)
    site.approve(site.ask(TRAINING).id)
    assert "accepted_risk" not in entries(site.home, "decision")[-1]  # the option was given, but there was no risk
    study = site.approve(site.wait({"name": "mine:Task"}, bundle=task_bundle({"mine.py": b"A = 1\n"})))
    risk = "can read the whole dataset, set apart single people and send their records"
    assert entries(site.home, "decision")[-1]["accepted_risk"]
    site.fl("report", "--out", tmp_path / "report.html")
    report = (tmp_path / "report.html").read_text()
    for text in (site.fl("log", "--format", "csv"), site.fl("study", "show", study), report.partition("Decisions")[2]):
        assert risk in text
        assert "set apart few people" not in text


def test_an_entry_that_names_no_risk_keeps_its_text():
    entry = {"event": "decision", "outcome": "approved", "user": "ada", "accepted_risk": True}
    assert describe(entry) == "approved by ada, accepting the risk that it can set apart few people"


def test_the_report_names_the_analyses_and_who_accepted_a_risk_before_its_period(tmp_path, monkeypatch):
    home = a_home(tmp_path)
    request = a_request(task={"name": "study", "analyses": [{"name": "cox"}, {"name": "kaplan_meier"}]})
    long_ago = SimpleNamespace(now=lambda zone: datetime.datetime.fromtimestamp(0, zone))
    with monkeypatch.context() as patch:
        patch.setattr("edge.owner.egress.log.datetime", SimpleNamespace(datetime=long_ago, UTC=datetime.UTC))
        for study, risks in (("risky", ["It is risky."]), ("idle", ["It is risky."]), ("safe", [])):
            egress.record_decision(home, "approved", request.study, study_id=study, risks=risks, by="<ada>")
    for study, kind in (("risky", "study"), ("safe", "glm")):
        release = Release(request=f"analysis {kind}", protection="masked", rows=50)
        egress.record(home, request, dataset="", release=release, bytes_sent=9, study_id=study, approval="owner")
    egress_report.write(home, tmp_path / "report.html", Selection(since="2000"))
    sections = dict(
        re.findall(r'<section id="(\w+)">(.*?)</section>', (tmp_path / "report.html").read_text(), re.DOTALL)
    )
    assert re.findall(r"Study (\w+) .* accepted by (\S+)", sections["attention"]) == [("risky", "&lt;ada&gt;")]
    _, safe, risky = sections["studies"].split("<article>")
    assert "<b>glm</b>: sums of products" in safe
    assert "&lt;ada&gt; on 1970-01-01 00:00</dd>" in safe
    assert "<b>cox</b>: sums of products" in risky
    assert "<b>kaplan_meier</b>: the numbers of events" in risky
    assert "who accepted a risk" in risky
