"""A strict site with a table of patients, driven through admission and the owner's commands."""

import json
import random
import shutil

import pytest

from edge import upgrade
from edge.owner import datasets
from edge.owner.admission import admit
from edge.owner.approvals import store
from fl import cli
from fl.errors import NotNowError
from fl.policy.loader import Policy, sign
from fl.protocol.approval import is_pending
from fl.protocol.operations import CheckData
from fl.secagg.identity import Identity
from fl.secagg.storage import write_private_key
from tests.support.approvals import a_home, a_request
from tests.support.policies import STRICT_UNMASKED

CHECK = CheckData(with_counts=False).request(round=0, attempt=1, seed=1)
COLUMNS = "age,crp,hiv,smoker,arm,rare,months,died,ill"
TRAINING = {"name": "tabular", "target": "ill", "columns": ["age", "crp", "hiv"], "hidden": [4]}
GLM = {"name": "glm", "formula": "died ~ age + crp"}
STUDY = {
    "name": "study",
    "categories": {"arm": ["a", "b"]},
    "analyses": [
        {"id": "baseline", "name": "table_one", "columns": ["age", "crp", "hiv"], "by": "arm"},
        {
            "id": "mortality",
            "name": "cox",
            "formula": "Surv(months, died) ~ arm + age + hiv",
            "treatment": "arm",
            "subgroups": ["smoker == 1", "rare == 1"],
        },
    ],
}


def write_cohort(directory, size=200):
    """Three of the patients have ``rare = 1``."""
    draw = random.Random(1).randrange
    rows = [
        f"p{i},{draw(30, 90)},{draw(300) / 10},{draw(2)},{draw(2)},{'ab'[draw(2)]},{int(i < 3)},"
        f"{draw(1, 60)},{draw(2)},{draw(2)}\n"
        for i in range(size)
    ]
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "patients.csv").write_text(f"pid,{COLUMNS}\n" + "".join(rows))
    return directory


class CohortSite:
    def __init__(self, directory, capsys):
        self.home = a_home(directory / "site", STRICT_UNMASKED)
        self.data = write_cohort(self.home.path / "data" / "cohort")
        self.capsys = capsys
        self.owner = None
        self.key = ()
        self.is_stopped = False
        self.add()

    def fl(self, *arguments, status=0):
        self.capsys.readouterr()
        actual = cli.run(["site", *map(str, arguments), "--home", str(self.home.path)])
        out, err = self.capsys.readouterr()
        assert actual == status, err
        return json.loads(out) if "--json" in arguments else " ".join((out + err).split())

    def add(self, name="default", path=None, columns=COLUMNS, projects="sepsis"):
        options = ("--columns", columns, "--id-column", "pid", "--projects", projects, "--accept", *self.key)
        return self.fl("dataset", "add", name, path or self.data, *options)

    def edit(self, old, new, path=None):
        path = path or self.home.datasets
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))
        self._sign()

    def withdraw_column(self, name):
        self.edit(f'    "{name}",\n', "")

    def pin_key(self):
        self.owner = Identity.from_seed("owner", bytes(32))
        self.key = ("--key", self.home.path.parent / "owner.key")
        write_private_key(self.key[1], self.owner.key)
        self.home.keys.mkdir(exist_ok=True)
        (self.home.keys / "policy.pub").write_text(self.owner.public.hex())
        self._sign()

    def _sign(self):
        if self.owner:
            sign(self.home.policy, self.owner.key)
            datasets.sign(self.home.datasets, self.owner.key)

    def ask(self, task, **options):
        if self.is_stopped:
            upgrade.run(self.home, print)
            self.is_stopped = False
        request = a_request(CHECK, task, **options)
        return admit(self.home, self.home.site(), Policy.from_file(self.home.policy), request).approval

    def wait(self, task, **options):
        with pytest.raises(NotNowError) as caught:
            self.ask(task, **options)
        assert is_pending(caught.value.cause)
        return caught.value.study

    def approve(self, study, *options, status=0):
        self.fl("study", "approve", study, "--until", "2999-01-01", "--accept-risk", *self.key, *options, status=status)
        return study

    def review(self, study):
        return self.fl("study", "show", study, "--json")

    def unconfirmed(self):
        return {study["id"]: study["unconfirmed"] for study in self.fl("study", "list", "--unconfirmed", "--json")}

    def pending(self):
        return [entry.id for entry in store.pending(self.home)]

    def as_released(self):
        """Rewrite ``approvals/`` as release 0.4.0 stores it. The next command or request upgrades it."""
        self.is_stopped = True
        approvals = self.home.approvals
        for name in ("coverage", "remembered"):
            shutil.rmtree(approvals / name, ignore_errors=True)
        (approvals / "datasets.json").unlink()
        for path in approvals.glob("studies/*/*.json"):
            fields = json.loads(path.read_text())
            del fields["study"]["site_notes"]
            path.write_text(json.dumps(fields))
        for path in approvals.glob("decisions/*.json"):
            fields = json.loads(path.read_text())
            fields["until_s"] = float(fields["until_s"])
            if self.owner:
                signature = self.owner.sign("fedfleet study approval v1", path.stem, repr(fields["until_s"]))
                fields["signature"] = signature.hex()
            path.write_text(json.dumps(fields))
