"""Under the strict policy, with the proposal accepted, each example and tutorial needs at most one approval."""

import dataclasses
import runpy
import shutil
import tomllib
from pathlib import Path

import pytest

from edge.owner.admission import admit
from edge.owner.approvals import decisions, store
from fl.errors import NotNowError
from fl.policy.loader import Policy
from fl.protocol.operations import CheckData
from fl.runfile import RunConfig
from fl.tasks.registry.comparison import with_overrides
from tests.support import pages
from tests.support.approvals import TRAIN, a_request, task_bundle
from tests.support.owner import Owner
from tests.support.policies import STRICT_UNMASKED
from tests.support.rounds.working import WorkingSites, serve

pytestmark = pytest.mark.guarantee

ROOT = Path(__file__).parents[4]
TEXTS = {str(path.relative_to(ROOT)): path.read_text() for path in sorted(ROOT.glob("examples/*/*.toml"))} | {
    f"{page.name}:{number}": text
    for page in sorted(ROOT.glob("docs/tutorials/*.md"))
    for number, text in enumerate(pages.fences(f"docs/tutorials/{page.name}", "toml"))
}
RUN_FILES = {name: tomllib.loads(text) for name, text in TEXTS.items() if "[task]\nname" in text}


class Reviewer:
    """Admits requests, and approves whatever waits."""

    def __init__(self, home, tables):
        self.home, self.policy, self.approved = home, Policy.from_file(home.policy), []
        self.task, self.split, self.options = tables["task"], "hash", {}
        self.min_cell = None
        if ":" in self.task["name"]:
            self.options["bundle"] = task_bundle({self.task["name"].partition(":")[0] + ".py": b"import fl\n"})

    def admit(self, sent):
        request = dataclasses.replace(
            a_request(sent, self.task, **self.options), split=self.split, min_cell=self.min_cell
        )
        try:
            admit(self.home, self.home.site(), self.policy, request)
        except NotNowError:
            (entry,) = store.pending(self.home)
            self.approved.append(entry.gaps)
            is_uncounted = entry.scope.kind == "custom task" or entry.name == "text"  # this site has no texts
            decisions.approve(self.home, self.policy, entry, "2099-12-31", accept_risk=is_uncounted)
            admit(self.home, self.home.site(), self.policy, request)


class ReviewedSites(WorkingSites):
    """Shows the reviewer each request of a run, with what the centre has added to the task by then."""

    reviewer: Reviewer

    def amend(self, agreed):
        super().amend(agreed)
        self.reviewer.task = with_overrides(self._table, agreed)

    def use_split(self, method):
        super().use_split(method)
        self.reviewer.split = method

    def ask(self, sites, request, model, payloads=None):
        self.reviewer.admit(request)
        super().ask(sites, request, model, payloads)


@pytest.mark.parametrize("name", RUN_FILES)
def test_a_run_file_needs_at_most_one_approval(name, tmp_path, capsys):
    owner, tables = Owner(tmp_path, capsys), RUN_FILES[name]
    owner.home.policy.write_text(STRICT_UNMASKED)  # these runs are unmasked only to save time
    task, data, options = tables["task"], tmp_path / "data", []
    data.mkdir()
    source = ROOT / "examples/study" if name.startswith("multi-site") else (ROOT / name).parent
    table = source / task.get("path", "absent")
    if tables.get("run", {}).get("dataset") == "sepsis":
        table = ROOT / "examples/lifecycle/visits.csv"  # has the columns of the fleet's tables
    if source.name == "heart":
        runpy.run_path(str(source / "make_tables.py"))["main"](tmp_path / "hospitals")
        table = tmp_path / "hospitals/cleveland.csv"
    if has_table := task["name"] != "text" and table.is_file():
        shutil.copy(table, data)
    if task["name"] == "images":
        runpy.run_path(str(source / "make_images.py"))["main"](data)
    if test := tables.get("holdout", {}).get("file"):
        shutil.copy(source / test, data)
    if has_table and "group" in task:
        options = ["--id-column", task["group"], "--columns", ",".join([*task["columns"], task["target"]])]
    owner.run("dataset", "add", "default", data, "--accept", *options)
    reviewer = Reviewer(owner.home, tables)
    if has_table and task["name"] in ("tabular", "glm", "cox", "kaplan_meier", "study"):
        kept = {key: tables[key] for key in ("version", "data", "holdout", "analysis") if key in tables}
        reviewer.task = {key: value for key, value in task.items() if key not in ("path", "centre")}
        kept |= {"run": {"rounds": 1}} if task["name"] == "tabular" else {}
        config = RunConfig.from_dict({"task": reviewer.task, **kept})
        sites = ReviewedSites(config, {"a": data, "b": data})
        sites.reviewer, reviewer.min_cell = reviewer, config.analysis and config.analysis.min_cell
        serve(tmp_path / "run", config, sites)
        assert len(sites.seen) > 2
        assert not any(reply.failure for reply in sites.seen)
    else:  # too slow to run, or without its data
        for request in (CheckData().request(round=0, attempt=1, seed=1), TRAIN):
            reviewer.admit(request)
    print(f"{name} needs {len(reviewer.approved)}: {reviewer.approved}")
    assert len(reviewer.approved) <= 1
