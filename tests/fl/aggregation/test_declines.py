"""A range or a weight cap that the run file does not have clips nothing."""

from __future__ import annotations

import dataclasses
import json

import numpy as np
import pytest
import torch
from torch import nn

import fl
from fl.aggregation import tensor_ranges
from fl.arrays import ArrayFile, Layout
from fl.errors import RunError
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import Journal
from fl.protocol.operations import CountClasses, operation_of
from fl.report import advice
from fl.report.facts.gather import gather
from fl.runfile import RunConfig
from fl.secagg.documents import text_of
from fl.tasks import registry
from fl.tasks.base import Site
from fl.worker.worker import Worker
from simulations.engine.secure import secure_federation
from tests.fl.aggregation.test_ranges import Workers, clipped, final_model, run, warnings_of
from tests.support.rounds.secure_simulator import SecureSimulator, secure_sites

pytestmark = pytest.mark.guarantee


@dataclasses.dataclass(frozen=True, kw_only=True)
class Means(fl.Task):
    """Each site moves the model halfway to ``scales`` times its own value."""

    scales: tuple[float, ...] = (1.0,)
    values: tuple[float, ...] = (1.0, 2.0, 4.0)
    sizes: tuple[int, ...] = (30, 20, 10)
    bias: float = 1.0
    """A constant of the usual size, so that round 1 has the usual ranges."""
    drift: tuple[float, ...] = (0.0,) * 5
    """The change of the bias in each round."""

    def model(self):
        model = nn.Linear(len(self.scales), 1)
        nn.init.zeros_(model.weight)
        nn.init.constant_(model.bias, self.bias)
        return model

    def train_data(self, site):
        size = self.sizes[site.partition_id]
        return torch.zeros(size, 1), torch.full((size, 1), self.values[site.partition_id])

    evaluation_data = train_data

    def fit(self, model, data, training, seed):
        model.weight.data.lerp_(data[1][0] * torch.tensor([self.scales]), 0.5)
        model.bias.data += self.drift[fl.current_site().round - 1]
        return {"loss": 0.5}


def run_file(rounds=1, secagg=None, round=None, **options):
    return RunConfig.from_dict(
        {
            "task": {"name": f"{__name__}:Means", **options},
            "run": {"rounds": rounds},
            "evaluation": {"sites_every": 0},
            "round": {"attempts": 1, **(round or {})},
            "secagg": secagg or {},
        }
    )


def assert_is_fedavg(directory, config, rtol=1e-6, atol=0.0):
    task = Means(**{key: value for key, value in config.task.items() if key != "name"})
    expected = np.average(task.values, weights=task.sizes) * np.array([task.scales]) * (1 - 0.5**config.run.rounds)
    np.testing.assert_allclose(final_model(directory / "masked", config)["weight"], expected, rtol=rtol, atol=atol)


def attempts(state):
    return [len(entry.opened) for entry in state.rounds.values() if entry.opened]


def proposal(directory, number):
    receipt = (directory / "masked" / "rounds" / f"{number:04d}" / "receipt.json").read_bytes()
    return json.loads(json.loads(text_of(receipt))["config"])


def test_a_usual_run_has_one_attempt_and_four_bytes_for_each_parameter(tmp_path):
    config = run_file(rounds=3, scales=[0.1] * 100)
    state = run(tmp_path, config)
    assert attempts(state) == [1, 1, 1]
    assert {state.rounds[number].sum.size_bytes for number in (1, 2, 3)} == {4 * (101 + 3)}
    assert_is_fedavg(tmp_path, config)


@pytest.mark.parametrize("secagg", [{}, {"profile": "packed16"}, {"weight_cap": 30}])
@pytest.mark.parametrize("rounds", [1, 3])
def test_raw_units_cost_one_attempt_and_small_elements_keep_their_precision(tmp_path, rounds, secagg):
    config = run_file(rounds, secagg, scales=[100.0, -1e9, 1e-4], drift=[0.1] * 3)
    state = run(tmp_path, config)
    assert attempts(state) == [2, 1, 1][:rounds]
    assert (warnings_of(state), state.training.absent, state.spent) == ([], {}, 0)
    assert_is_fedavg(tmp_path, config)


def test_a_model_in_small_units_gets_narrow_ranges(tmp_path):
    config = run_file(rounds=3, scales=[1e-7] * 20)
    state = run(tmp_path, config)
    assert attempts(state) == [1, 1, 1]
    assert state.rounds[3].sum.size_bytes == state.rounds[1].sum.size_bytes
    with ArrayFile(model_path(tmp_path / "masked", 2)) as file:
        weight = file.arrays()["weight"][0].astype(np.float64)
    halfway = (weight + 1e-7 * np.average([1, 2, 4], weights=[30, 20, 10])) / 2
    np.testing.assert_allclose(final_model(tmp_path / "masked", config)["weight"][0], halfway, rtol=3e-5)


@pytest.mark.parametrize("scale", [1e-9, 1e-6, 1e9])
def test_a_model_of_zeros_is_precise_in_round_1_in_any_units(tmp_path, scale):
    config = run_file(scales=[scale, -scale], bias=0.0)
    state = run(tmp_path, config)
    assert (attempts(state), warnings_of(state)) == ([1], [])
    assert_is_fedavg(tmp_path, config, rtol=1e-5)


def test_small_initial_values_are_precise_in_round_1_beside_usual_ones():
    model = {"usual": np.ones(2, np.float32), "zeros": np.zeros(2, np.float32), "small": np.full(2, 1e-7, np.float32)}
    section = run_file().secagg
    wanted = tensor_ranges.initial(section, model)
    assert tensor_ranges.choose(section, Layout.of(model), (), wanted, {"a": 2.0**40}).wide == ("small",)
    limited = tensor_ranges.choose(section, Layout.of(model), (), wanted, {"a": 8.0})
    assert (limited.wide, limited.grown) == ((), {})


def test_a_decline_of_another_tensor_keeps_small_units_precise(tmp_path):
    config = run_file(rounds=4, scales=[1e-9] * 3, bias=0.0, drift=[0.01, 10.0, 1e4, 1e7])
    assert attempts(run(tmp_path, config))[1] == 2
    assert_is_fedavg(tmp_path, config, rtol=1e-4)


def test_a_decline_that_no_mean_explains_keeps_small_units_precise():
    model = {"usual": np.ones(2, np.float32), "small": np.full(2, 1e-9, np.float32)}
    means = {name: tensor / 100 for name, tensor in model.items()}
    used = tensor_ranges.Ranges(wide=tuple(model), widened=tuple(model))
    wanted = tensor_ranges.grow(1.0, {}, used, model, means, was_declined=True)
    assert tensor_ranges.choose(run_file().secagg, Layout.of(model), (), wanted, {"a": 2.0**40}).wide == ("small",)


def test_small_values_whose_updates_cancel_cost_one_attempt_in_the_run(tmp_path):
    config = run_file(rounds=5, values=[0.5, -0.5, 1e-5], sizes=[20, 20, 20])
    assert attempts(run(tmp_path, config)) == [1, 2, 1, 1, 1]
    assert_is_fedavg(tmp_path, config, atol=1e-7)


def test_updates_that_cancel_stop_costing_attempts(tmp_path):
    config = run_file(rounds=4, values=[1000.0, -1000.0, 0.125], sizes=[20, 20, 20])
    assert attempts(run(tmp_path, config)) == [2, 2, 1, 1]
    assert_is_fedavg(tmp_path, config, atol=1e-4)


def test_a_site_that_declines_is_not_left_out_even_if_enough_others_fit(tmp_path):
    config = run_file(values=[0.5, 0.5, 0.5, 0.5, 90.0], sizes=[10] * 5, round={"quorum": 3})
    state = run(tmp_path, config, ManyWorkers(tmp_path / "keys", config, 5))
    assert len(state.rounds[1].closed.survivors) == 5
    assert_is_fedavg(tmp_path, config)


def test_a_decline_does_not_change_a_sampled_cohort(tmp_path):
    config = run_file(values=[50.0] * 9, sizes=[10] * 9, round={"cohort": 3})
    first, second = run(tmp_path, config, ManyWorkers(tmp_path / "keys", config, 9)).rounds[1].opened
    assert (first.cohort, first.seed) == (second.cohort, second.seed)


@pytest.mark.parametrize(("scale", "expected"), [(4.0, 2), (1e6, 3)])
def test_a_tensor_too_large_for_the_usual_room_is_widened_in_steps(tmp_path, monkeypatch, scale, expected):
    monkeypatch.setattr(tensor_ranges, "MIN_WIDE_ELEMENTS", 1)
    config = run_file(scales=[scale, scale])
    assert attempts(run(tmp_path, config)) == [expected]
    assert_is_fedavg(tmp_path, config)


def test_l2_clip_still_bounds_an_update_after_a_decline(tmp_path):
    config = run_file(secagg={"l2_clip": 50.0}, scales=[3e3, 4e3])
    assert clipped(run(tmp_path, config)) == [0]
    np.testing.assert_allclose(final_model(tmp_path / "masked", config)["weight"], [[30, 40]], rtol=1e-6)


def test_an_update_that_l2_clip_brings_into_the_range_is_not_declined(tmp_path):
    assert attempts(run(tmp_path, run_file(secagg={"l2_clip": 1.0}, scales=[3e3, 4e3]))) == [1]


def test_a_diverged_update_ends_the_run_with_the_key(tmp_path):
    with pytest.raises(RunError, match="exceeds the proposed ranges at site-3") as raised:
        run(tmp_path, run_file(values=[1.0, 1.0, 1e20]))
    assert "secagg.clip" in raised.value.hint
    assert fl.load_state(tmp_path / "masked").committed_rounds == 0


def test_ranges_widen_up_to_the_max_clip_of_an_owner(tmp_path):
    config = run_file(scales=[3.0])
    sites = Workers(tmp_path / "keys", config)
    sites.set_max_clip("site-1", 7.0)
    assert attempts(run(tmp_path, config, sites)) == [2]
    assert_is_fedavg(tmp_path, config)


def test_a_max_clip_that_is_too_low_ends_the_run_until_the_owner_raises_it(tmp_path):
    config = run_file(scales=[100.0])
    sites = Workers(tmp_path / "keys", config)
    sites.set_max_clip("site-1", 7.0)
    with pytest.raises(RunError) as raised:
        run(tmp_path, config, sites)
    assert "owner of site-1 for a secagg.max_clip" in raised.value.hint
    sites.set_max_clip("site-1", 1e30)
    run(tmp_path, config, sites)
    assert_is_fedavg(tmp_path, config)


def test_a_site_declines_three_times_however_often_the_run_is_resumed(tmp_path):
    config = run_file(values=[1.0, 1.0, 1e20])
    sites = Workers(tmp_path / "keys", config)
    for _ in range(4):
        with pytest.raises(RunError, match="site-3"):
            run(tmp_path, config, sites)
    asked = [request for request in sites.sites["site-3"].asked if request.stage == "mask" and request.round]
    assert len(asked) == 3


@pytest.mark.parametrize("event", [events.RoundAbandoned, events.RoundOpened, events.SumLanded])
def test_a_run_that_is_killed_around_a_decline_resumes_to_the_same_model(tmp_path, monkeypatch, event):
    config = run_file(rounds=2, scales=[1e5, 1e-3])
    sites = Workers(tmp_path / "keys", config)
    append = Journal.append

    def crash(journal, appended):
        if isinstance(appended, event) and (appended.attempt == 2 or event is events.RoundAbandoned):
            raise KeyboardInterrupt
        return append(journal, appended)

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "append", crash)
        with pytest.raises(KeyboardInterrupt):
            run(tmp_path, config, sites)
    run(tmp_path, config, sites)
    assert_is_fedavg(tmp_path, config)


def test_a_spent_attempt_fixes_the_ranges_of_its_round(tmp_path):
    config = run_file(scales=[3.0], round={"attempts": 2})
    sites = Workers(tmp_path / "keys", config)
    sites.set_max_clip("site-1", 7.0)
    sites.sites["site-2"].silent_at = {(1, 2, "unmask")}

    def interrupt(request):
        if (request.round, request.attempt) == (1, 3):
            raise KeyboardInterrupt

    sites.before = interrupt
    with pytest.raises(KeyboardInterrupt):
        run(tmp_path, config, sites)
    sites.before = lambda request: None
    sites.set_max_clip("site-1", 1e30)
    assert run(tmp_path, config, sites).spent == 1
    assert proposal(tmp_path, 1)["clips"] == [7.0, 7.0]


def test_a_decline_after_a_spent_attempt_ends_the_run(tmp_path):
    config = run_file(scales=[0.1], round={"attempts": 2})
    sites = Workers(tmp_path / "keys", config)
    sites.sites["site-2"].silent_at = {(1, 1, "unmask")}

    def change_data(request):
        if (request.round, request.attempt) == (1, 2):
            sites.config = run_file(scales=[100.0])

    sites.before = change_data
    with pytest.raises(RunError, match="may have been unmasked"):
        run(tmp_path, config, sites)


class ManyWorkers(Workers):
    """Any number of sites, of which those in ``late`` come online after the count of rows."""

    def __init__(self, directory, config, count, late=()):
        directory.mkdir()
        self.credentials, secure = secure_federation(directory, list(secure_sites(count)))
        SecureSimulator.__init__(self, secure_sites(count), secure)
        self.config, self.late = config, set(late)

    def online(self):
        return [site for site in super().online() if site not in self.late]

    def _reply(self, name, site, request, arrays):
        if request.stage == "unmask" and isinstance(operation_of(request), CountClasses):
            self.late.clear()
        options = dict(self.config.task)
        task = registry.create(options.pop("name"), options)
        where = Site(id=name, partition_id=int(name[-1]) - 1, num_partitions=len(self.sites))
        payload = self._payloads[name, request.round, request.attempt, request.stage]
        return Worker(task, self.config.training, where, self.secure[name]).answer(request, arrays, payload)


@pytest.mark.parametrize(("size", "scale", "expected"), [(2000, 0.1, 2), (200_000, 0.1, 3), (2000, 1e3, 2)])
def test_a_larger_site_that_joins_after_the_count_has_its_whole_weight(tmp_path, size, scale, expected):
    config = run_file(rounds=2, scales=[scale], values=[1.0, 2.0, 4.0, 8.0], sizes=[30, 20, 10, size])
    state = run(tmp_path, config, ManyWorkers(tmp_path / "keys", config, 4, late=["site-4"]))
    assert state.initialised.weight_cap == 32 + 32 + 16
    assert attempts(state) == [expected, 1]
    assert warnings_of(state) == []
    assert_is_fedavg(tmp_path, config)


def test_a_simulation_of_unequal_sites_in_raw_units_reports_no_problem(tmp_path):
    task = Means(scales=(100.0, 1e-3), sizes=(200_000, 10_000, 10_000))
    overrides = {"secagg": {}, "evaluation.sites_every": 0}
    result = fl.simulate(task, tmp_path, sites=3, rounds=1, overrides=overrides)
    expected = np.average(task.values, weights=task.sizes) * np.array([task.scales]) / 2
    np.testing.assert_allclose(result.model().weight.detach(), expected, rtol=1e-6)
    assert not result.warnings
    facts = gather(tmp_path)
    assert {(answer.attempt, answer.outcome) for answer in facts.rounds[0].answers} == {(1, "spare"), (2, "answered")}
    assert not [concern for concern in advice.concerns(facts) if "quorum" in concern.what]
