"""Interleaves requests, decisions, edits and restarts, and compares what leaves with a model of what is allowed.

Admission, the owner's commands, the stored permits and the link's check are real. A task is only its permit.
"""

import asyncio
import collections
import dataclasses
import random

import pytest
from flwr.proto.message_pb2 import Message

from edge.link import clearance as clearance_module
from edge.owner.approvals import decisions
from edge.owner.approvals import store as studies
from edge.owner.egress import site_pause
from edge.owner.permits import permit, store
from fl.errors import InputError
from fl.policy import reloading
from tests.support.approvals import a_request
from tests.support.egress import findings
from tests.support.owner import Owner
from tests.support.permits import TRAINING, declare, permit_for

pytestmark = pytest.mark.guarantee

Study = collections.namedtuple("Study", "purpose column")
STUDIES = [Study("Insurance", "hiv"), Study("Insurance", "crp"), Study("Care", "smoker")]
STEPS = 250


@dataclasses.dataclass
class Model:
    hidden: frozenset = frozenset({"hiv"})
    """The columns, and perhaps the project, that the dataset does not offer."""
    folder: str | None = "first"
    generation: int = 0
    is_paused: bool = False
    pauses: int = 0
    requires_masks: bool = False
    approvals: dict = dataclasses.field(default_factory=dict)
    blocked: set = dataclasses.field(default_factory=set)
    holding: set = dataclasses.field(default_factory=set)

    def gaps(self, study):
        return self.hidden & {study.column, "project"}

    def admits(self, study):
        if self.is_paused or self.folder is None or study in self.blocked:
            return False
        if study in self.approvals:
            shown, generation = self.approvals[study]
            return generation == self.generation and self.gaps(study) <= shown
        return not self.gaps(study) and all(other.purpose != study.purpose for other in self.holding)

    def releases(self, study, origin):
        return self.admits(study) and origin == (self.folder, self.pauses) and not self.requires_masks


class World:
    def __init__(self, owner, seed):
        self.owner = owner
        self.home = owner.home
        self.random = random.Random(seed)
        self.model = Model()
        self.running = []
        self.outbox = []
        self.counts = collections.Counter()
        self.write_files()

    def write_files(self):
        model = self.model
        required = str(model.requires_masks).lower()
        unrelated = f"limits.mib_per_day = {self.random.randint(1, 99)}"
        masks = f"secagg = {{ required = {required}, unmasked = 'allow' }}"
        self.home.policy.write_text(f"version = 3\ndata.selections = 'any'\n{masks}\n{unrelated}")
        if model.folder:
            columns = sorted({"ill", "hiv", "crp", "smoker"} - model.hidden)
            projects = ["cardio" if "project" in model.hidden else "sepsis"]
            declare(self.home, model.folder, columns=columns, projects=projects)

    def request(self):
        study = self.random.choice(STUDIES)
        try:
            admitted = permit_for(
                self.home, a_request(task=TRAINING | {"columns": [study.column]}, purpose=study.purpose)
            )
        except InputError:
            admitted = None
        assert bool(admitted) == self.model.admits(study), (study, self.model)
        if admitted and not self.model.requires_masks:  # the task itself refuses then
            self.running.append((study, (self.model.folder, self.model.pauses), admitted))

    def finish(self):
        if not self.running:
            return
        study, origin, admitted = self.running.pop(0)
        verdict = admitted.check(self.home, self.home.site())
        assert verdict.is_allowed == self.model.releases(study, origin), (study, self.model, verdict)
        self.counts["finished" if verdict.is_allowed else "stopped"] += 1
        if verdict.is_allowed:
            message_id = self.random.randbytes(32).hex()
            store.write(self.home, store.path_of(self.home, message_id), admitted)
            self.outbox.append((study, origin, message_id))

    def send(self):
        if not self.outbox:
            return
        study, origin, message_id = self.outbox.pop(0)
        ids = {"message_id": "a" * 64, "reply_to_message_id": message_id, "run_id": 7}
        head = Message(metadata={**ids, "message_type": "train"}).SerializeToString()
        clearance = clearance_module.Clearance(self.home, self.home.site(), head)
        refusal = asyncio.run(clearance.supervise(clearance.before_sending))
        assert clearance.has_begun == (not refusal) == self.model.releases(study, origin), (study, self.model)
        self.counts["held back" if refusal else "sent"] += 1

    def decide(self):
        known = sorted(studies.entries(self.home), key=lambda entry: entry.id)
        if not (known and self.model.folder):
            return
        entry = self.random.choice(known)
        study = Study(entry.scope.purpose, entry.scope.settings["columns"][0])
        model = self.model
        arguments = self.home, reloading.current(self.home.policy), entry
        if study in model.holding and self.random.random() < 0.3:
            decisions.lift(*arguments)
            model.holding.remove(study)
        elif self.random.random() < 0.7:
            self.owner.run("study", "show", entry.id)
            decisions.approve(*arguments, "2999-01-01", accept_risk=True)
            model.approvals[study] = model.gaps(study), model.generation
            model.blocked.discard(study)
            model.holding.discard(study)
        else:
            withdraw = decisions.revoke if model.approvals.pop(study, None) else decisions.reject
            withdraw(*arguments, "no")
            model.blocked.add(study)
            model.holding.add(study)

    def edit(self):
        self.model.hidden = frozenset(name for name in ("hiv", "crp", "project") if self.random.random() < 0.3)
        self.model.requires_masks = self.random.random() < 0.15
        self.model.folder = self.model.folder or self.random.choice(["first", "second"])
        self.write_files()

    def remove_dataset(self):
        if self.model.folder:
            self.owner.run("dataset", "remove", "default")
            self.model.folder = None
            self.model.generation += 1

    def pause(self):
        self.model.is_paused = self.random.random() < 0.15
        self.model.pauses += self.model.is_paused
        (site_pause.pause if self.model.is_paused else site_pause.resume)(self.home)

    def mistype(self):
        path = self.random.choice([self.home.policy, self.home.datasets])
        text = path.read_text()
        path.write_text("oops")
        stored = [store.read(self.home, store.path_of(self.home, message_id)) for *_, message_id in self.outbox]
        for admitted in [*stored, *(admitted for *_, admitted in self.running)][:3]:
            assert not admitted.check(self.home, self.home.site()).is_allowed
        path.write_text(text)

    def restart(self):
        self.running.clear()
        reloading._loaded.clear()
        studies._read.cache_clear()


WEIGHTS = {
    "request": 32,
    "finish": 14,
    "send": 10,
    "decide": 12,
    "edit": 10,
    "pause": 5,
    "mistype": 3,
    "restart": 2,
    "remove_dataset": 1,
}


@pytest.mark.parametrize("seed", range(4))
def test_a_result_leaves_exactly_if_the_model_allows_it_at_that_moment(tmp_path, capsys, monkeypatch, seed):
    monkeypatch.setattr(permit, "SETTLE_S", 0)
    monkeypatch.setattr(clearance_module, "POLL_S", 0.01)
    world = World(Owner(tmp_path, capsys), seed)
    for step in world.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=STEPS):
        getattr(world, step)()
    assert set(world.counts) == {"finished", "stopped", "sent", "held back"}
    assert not findings(world.home)
