"""A real runner logs the study, approval and selections of each reply."""

from edge.home import Home
from edge.owner.approvals import decisions, store
from edge.owner.egress.export import Selection
from edge.reports import egress_report
from edge.spool import studies
from fl.flower import records
from fl.policy.loader import Policy
from fl.protocol.operations import CheckData
from fl.protocol.study import Study
from tests.support.approvals import BUILTIN_BUNDLE
from tests.support.egress import entries, findings

TASK = {"name": "glm", "family": "gaussian", "target": "crp", "columns": ["age"]}


def test_requests_that_differ_only_in_a_selection_are_told_apart(make_site, tmp_path_factory):
    site, table = make_site(), tmp_path_factory.mktemp("datasets").resolve() / "icu.csv"
    home = Home(site.home)
    table.write_text("age,crp\n" + "".join(f"{20 + row % 50},{row}\n" for row in range(200)))
    home.datasets.write_text(f'[datasets.icu]\npath = "{table}"\ncolumns = ["age", "crp"]\n')
    studies.store(home, 1, Study(project="sepsis", dataset="icu"))

    def ask(**keys):
        request = CheckData(with_counts=True).request(round=0, attempt=1, seed=1)
        job = records.RunFileJob(request=request, task=TASK | keys, training={})
        site.ask(BUILTIN_BUNDLE, records.encode_job(job, None), run_id=1)
        return entries(home)[-1]

    site.share_policy()
    whole, selected = ask(), ask(missing_values={"age": [20]})
    assert (whole["approval"], selected["approval"]) == ("policy", "policy")
    assert "number of rows = 200" in whole["figures"]
    assert whole["study"] != selected["study"]
    (added,) = set(selected["selections"]) - set(whole.get("selections", ()))
    assert ("age" in added, "20" in added) == (True, True)

    site.policy.write_text("version = 3\n[approvals]\nenabled = true\n")
    held = ask(missing_values={"age": [20]})
    assert (held["outcome"], "approval" in held, added in held["selections"]) == ("refused", False, True)
    decisions.approve(
        home, Policy.from_file(home.policy), store.find(home, held["study"]), "2999-01-01", accept_risk=True
    )
    sent, (decision,) = ask(missing_values={"age": [20]}), entries(home, "decision")
    assert (sent["approval"], sent["study"], decision["study"]) == ("owner", held["study"], held["study"])
    assert 'missing_values = {"age": [20]}' in decision["settings"]
    assert (decision["required_protection"], findings(home)) == ("none: exact, unmasked results", [])

    egress_report.write(home, table.with_name("report.html"), Selection())
    html = table.with_name("report.html").read_text()
    assert all(f"dataset icu, study {entry['study']}" in html for entry in (whole, selected, sent))
    assert f"study {sent['study']} approved by" in html
