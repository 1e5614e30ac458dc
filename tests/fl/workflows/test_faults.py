"""A proven fault at one site ends the run, unless records are hidden."""

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fl
from fl import disclosure
from fl.aggregation.data_checks import failure_of_problems
from fl.causes import Cause
from fl.data import data_warnings
from fl.errors import FaultError, RunError
from fl.queries import Readiness
from fl.tasks.base import Site


class Faulty(fl.Task):
    def model(self):
        return nn.Linear(2, 2)

    def train_data(self, site):
        if site.id == "site-2":
            data_warnings.refuse("row 7 holds 4711", public="a row is wrong", hint="set task.x", key="task.x")
        inputs = torch.randn(40, 2, generator=torch.Generator().manual_seed(int(site.id[-1])))
        return TensorDataset(inputs, (inputs[:, 0] > 0).long())

    def evaluation_data(self, site):
        inputs = torch.randn(10, 2, generator=torch.Generator().manual_seed(100 + int(site.id[-1])))
        return TensorDataset(inputs, (inputs[:, 0] > 0).long())


@pytest.mark.parametrize("overrides", [{}, {"secagg": {}}])
def test_one_sites_fault_ends_the_run_although_the_others_are_a_quorum(overrides):
    with pytest.raises(RunError) as caught:
        fl.simulate(Faulty(), sites=5, rounds=2, overrides={**overrides, "round.quorum": 3})

    assert caught.value.code == "site_fault"
    assert caught.value.message.endswith("2: the result would be wrong: a row is wrong; set task.x")
    assert "round.sites" in caught.value.hint


@pytest.mark.parametrize("exact", [False, True])
def test_a_private_run_is_not_refused_because_of_a_record(exact):
    overrides = {"privacy": {"epsilon": 4.0}, "secagg": {}, "evaluation.sites_every": 0}
    run = fl.simulate(Faulty(), sites=3, rounds=2, overrides=overrides, exact=exact)

    assert run.committed_rounds == 2
    assert not any("a row is wrong" in warning for warning in run.warnings)


def test_the_centre_gets_only_the_kind_of_fault_and_its_key():
    with pytest.raises(FaultError) as caught:
        data_warnings.refuse("row 7 holds 4711", public="a row is wrong", hint="set task.x")

    sent = disclosure.public(caught.value)
    assert disclosure.public_cause(caught.value) is Cause.FAULT
    assert "4711" not in sent
    assert "4711" in disclosure.private(caught.value)


@pytest.mark.parametrize("key", ["unreadable", "refused"])
def test_a_data_check_states_a_fault_in_a_field(key):
    report = Readiness(with_numbers=False).answer(Faulty(), Site("site-2"), policy=None)
    assert failure_of_problems(report, key).cause is Cause.FAULT

    for faults in ([], None, key, {key: True}, ["other"]):
        assert failure_of_problems(report | {"faults": faults}, key).cause is None
