"""Runs the engine with three real workers for a covering array of features; ``test_combinations.py`` starts this.

A refused run tests nothing else, so each triple that can run is covered by a combination that does.
"""

import collections
import dataclasses
import hashlib
import itertools
import random

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file

from fl.arrays import ArrayFile
from fl.errors import FLError
from fl.flower.strategy_factory import create_aggregator
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal
from fl.protocol.rounding import Rounding
from fl.protocol.site_state import StateRef
from fl.runfile import RunConfig
from fl.secagg import attempt
from fl.system.current_task.task_process import TaskProcess, described_as
from fl.tasks.interface import loaded_parts
from fl.tasks.keep_loaded import run
from fl.tasks.trainer.loop import initial_arrays
from fl.worker.error_feedback import ErrorFeedback
from fl.worker.privacy import PrivateSite
from fl.worker.state_store import DirectoryStore
from fl.workflows.training import Engine
from simulations.engine.secure import secure_federation
from tests.support.combined_task import Combined
from tests.support.kept_site import state_after
from tests.support.rounds.working import WorkingSites

SEED = 7
ROUNDS = 3
PRIVACY = {"epsilon": 50.0, "delta": 1e-5, "clip": 0.5}
PROTECTIONS = {
    "plain": {},
    "masked": {"secagg": {}},
    "records": {"privacy": PRIVACY | {"mode": "local"}},
    "masked_records": {"secagg": {}, "privacy": PRIVACY},
    "masked_sites": {"secagg": {}, "privacy": PRIVACY | {"protects": "site"}},
}
FEATURES = {
    "device": ("cpu", "cuda"),
    "is_kept": (False, True),
    "protection": tuple(PROTECTIONS),
    "frozen_base": (False, True),
    "buffers": ("none", "constant", "statistics"),
    "site_state": (False, True),
    "loader_workers": (0, 2),
    "encoding": ("float32", "float16", "halved"),  # halved is packed16 with [secagg], and otherwise bfloat16
}
Combination = collections.namedtuple("Combination", FEATURES)
ALL = list(itertools.starmap(Combination, itertools.product(*FEATURES.values())))


def refusals(case):
    """Return the errors that docs/reference/privacy.md and run-file.md promise for a combination."""
    tables = PROTECTIONS[case.protection]
    is_private = "privacy" in tables
    applies = {
        "send updates as integers": tables and encoding_of(case) in ("float16", "bfloat16"),
        "secagg.profile is set with": is_private and encoding_of(case) == "packed16",
        "site_state carries information": is_private and case.site_state,
        "mixes records": is_private and case.buffers == "statistics" and not case.frozen_base,
    }
    return [text for text in applies if applies[text]]


def encoding_of(case):
    if case.encoding != "halved":
        return case.encoding
    return "packed16" if "secagg" in PROTECTIONS[case.protection] else "bfloat16"


def triples(*cases):
    return {triple for case in cases for triple in itertools.combinations(case._asdict().items(), 3)}


def covering_array():
    """Choose combinations greedily, those with fewer reasons for a refusal first."""
    shuffled = random.Random(SEED).sample(ALL, len(ALL))
    chosen = []
    for count in sorted({len(refusals(case)) for case in ALL}):
        candidates = {case: triples(case) for case in shuffled if len(refusals(case)) == count}
        missing = triples(*candidates) - triples(*chosen)
        while missing:
            gains = {case: len(covered & missing) for case, covered in candidates.items()}
            chosen.append(max(gains, key=gains.get))
            missing -= candidates[chosen[-1]]
    return chosen


CASES = covering_array()


def run_file(case, directory):
    options = {name: getattr(case, name) for name in ("frozen_base", "buffers", "site_state", "loader_workers")}
    tables = {
        "task": {"name": "tests.support.combined_task:Combined", **options},
        "run": {"rounds": ROUNDS, "seed": SEED, "site_state": case.site_state},
        "training": {"device": case.device, "learning_rate": 0.2},
        "strategy": {"name": "fedavg"},
        "round": {"attempts": 1},
        **PROTECTIONS[case.protection],
    }
    if case.protection == "records":  # without masks, no site may send the model of custom code
        tables["run"]["initial_model"] = str(directory / "initial.safetensors")
        save_file(initial_arrays(Combined(**options), SEED, with_frozen=False), tables["run"]["initial_model"])
    if encoding_of(case) == "packed16":
        tables["secagg"] = {"profile": "packed16"}
    elif case.encoding != "float32":
        tables["round"]["encoding"] = encoding_of(case)
    return RunConfig.from_dict(tables)


class Sites(WorkingSites):
    """Gives each worker its own store, and what its own process would keep."""

    def __init__(self, case, config, directories, secure, journal):
        super().__init__(config, directories, secure)
        self.case = case
        self.journal = journal
        self.kept = {name: [] for name in directories}

    def replies(self, timeout_s):
        while self._due:
            name, *question = self._due.popleft()
            with pytest.MonkeyPatch.context() as patch, described_as(TaskProcess(may_stay=self.case.is_kept)):
                patch.setattr(run, "_latest", self.kept[name])
                self.seen.append(self.answer(self.workers[name], *question))
            yield self.seen[-1]

    def answer(self, worker, request, arrays, payload):
        store = DirectoryStore(self.journal.directory.parent / worker.site.id, durable=False)
        rounding = Rounding(
            encoding=encoding_of(self.case), round=request.round, previous=StateRef(run="run", round=request.round - 1)
        )
        rounder = None if self.case.encoding == "float32" else ErrorFeedback(rounding, store)
        state = state_after(self.journal.state.committed_rounds) if self.case.site_state else None
        kept = run.for_request("run", lambda: dataclasses.replace(worker.task))
        worker = dataclasses.replace(worker, task=kept.task, store=store, rounder=lambda _: rounder)
        with loaded_parts.using(kept):
            return worker.answer(request, arrays, payload, state)


@pytest.fixture
def train(tmp_path_factory, monkeypatch):
    """Return a function that runs a combination, always with the same data, noise and rounding."""

    def seeded(private, request, purpose):
        return hashlib.sha256(f"{private.site.id} {request.round} {purpose}".encode()).digest()

    monkeypatch.setattr(PrivateSite, "_random", seeded)
    monkeypatch.setattr(PrivateSite, "_secret", staticmethod(lambda home: SEED))
    steps_of = attempt.steps_of  # its key decides the stochastic rounding
    monkeypatch.setattr(attempt, "steps_of", lambda config, key, thresholds: steps_of(config, bytes(32), thresholds))
    generator = np.random.default_rng(SEED)
    directories = {name: tmp_path_factory.mktemp(name) for name in ("east", "north", "west")}
    for number, directory in enumerate(directories.values()):
        for name in ("train.npy", "test.npy"):
            np.save(directory / name, generator.normal(size=(24 + 8 * number, 4)).astype("f4"))

    def train(case):
        config = run_file(case, tmp_path_factory.mktemp("start"))
        credentials, secure = secure_federation(tmp_path_factory.mktemp("keys"), list(directories))
        with Journal.create(tmp_path_factory.mktemp("run") / "journal", config.to_dict(), durable=False) as journal:
            sites = Sites(case, config, directories, secure, journal)
            state = Engine(journal, config, sites, create_aggregator(config.strategy), credentials=credentials).run()
        assert [reply.failure for reply in sites.seen if reply.failure] == []
        assert state.committed_rounds == ROUNDS
        return sites

    return train


def model_of(sites, number=ROUNDS):
    with ArrayFile(model_path(sites.journal.directory, number)) as file:
        return np.array(file.vector_P)


def metrics_of(sites):
    return {
        (number, place, name): value
        for number, entry in sites.journal.state.rounds.items()
        for place, evaluated in entry.evaluated.items()
        for name, value in evaluated.metrics.items()
    }


def test_the_combinations_cover_all_triples():
    assert triples(*CASES) == triples(*ALL)
    assert triples(*itertools.filterfalse(refusals, CASES)) == triples(*itertools.filterfalse(refusals, ALL))


@pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join(map(str, case)))
def test_a_combination_equals_a_new_process_on_a_cpu_or_is_refused(train, case):
    if reasons := refusals(case):
        with pytest.raises(FLError, match="|".join(reasons)):
            train(case)
        return
    kernels = torch.cuda.standin("kernels").value
    sites = train(case)
    assert (torch.cuda.standin("kernels").value > kernels) == (case.device == "cuda")
    assert bool(sites.kept["east"]) == case.is_kept
    expected = train(case._replace(device="cpu", is_kept=False, loader_workers=0))
    tolerance = 1e-5
    assert model_of(sites) == pytest.approx(model_of(expected), abs=tolerance)
    assert model_of(sites) != pytest.approx(model_of(sites, ROUNDS - 1), abs=10 * tolerance)
    assert metrics_of(sites) == pytest.approx(metrics_of(expected), abs=10 * tolerance)
    assert sites.journal.state.data_warnings == expected.journal.state.data_warnings
