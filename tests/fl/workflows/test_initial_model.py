"""The initial model of custom code, which may have built any tensor from its site's records."""

import dataclasses
import hashlib

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file, save_file
from torch import nn
from torch.utils.data import TensorDataset

import fl
from fl.aggregation import initial_sums
from fl.errors import RunError, TooFewSitesError
from fl.journal.checkpoint import model_path
from fl.protocol import operations
from fl.protocol.operations import operation_of
from fl.protocol.port import Failure, Reply
from fl.protocol.protection import MinimumProtection
from fl.secagg import comparison
from fl.tasks.trainer import parameters
from fl.tasks.weights.frozen import base_of
from fl.workflows import initial_model
from fl.workflows.training import Engine
from tests.support.policies import opened
from tests.support.rounds.killed import Killed
from tests.support.rounds.working import measuring, serve

pytestmark = pytest.mark.guarantee

PRETRAINED = np.random.default_rng(7).normal(size=(3, 3)).astype(np.float32)


def records(site):
    """Return a site's rows, whose columns have very different units."""
    generator = np.random.default_rng(ord(site[-1]))
    return (generator.normal([55, 1e6, 2e-4], [20, 1e5, 1e-5], (30 + ord(site[-1]) % 7, 3))).astype(np.float32)


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Linear(3, 3, bias=False)
        self.backbone.weight.data.copy_(torch.from_numpy(PRETRAINED))
        self.head = nn.Linear(3, 2)

    def forward(self, inputs):
        return self.head(self.backbone(inputs.tanh()))


@dataclasses.dataclass(frozen=True)
class Prototypes(fl.Task):
    from_data: bool = True
    frozen: str = ""
    """``pretrained``, ``data``, or the sites whose pretrained file is damaged."""
    scale: float = 1.0
    rare_class: str = ""
    """The sites whose records have a further class."""

    def model(self):
        model = Network()
        site = fl.current_site().id
        rows = torch.from_numpy(records(site))
        if site in self.rare_class.split():
            model.head = nn.Linear(3, 77)
        if self.from_data:
            model.register_buffer("mean", rows.mean(0) * self.scale)
            model.register_buffer("oldest", rows[:, 0].argsort()[-2:])
            model.prototypes = nn.Parameter(rows[:4].clone())
        if self.frozen == "data":
            model.low = nn.Parameter(rows.min(0).values, requires_grad=False)
        elif self.frozen:
            model.backbone.requires_grad_(False)
            model.backbone.weight.data[0, 0] += ord(site) * (site in self.frozen.split())
        return model

    def train_data(self, site):
        rows = torch.from_numpy(records(site.id))
        return TensorDataset(rows, (rows[:, 0] > 55).long())

    def evaluation_data(self, site):
        return TensorDataset(torch.ones(12, 3), torch.arange(12) % 2)


def federation(directory, *, masked=True, names="abcd", tables=None, **options):
    task = {"name": f"{__name__}:Prototypes", **options}
    tables = {"run": {"rounds": 1}, "task": task, "round": {"quorum": 3, "rejoin_s": 0}, **(tables or {})}
    return measuring(directory, tables, dict.fromkeys(names), secure=masked)


def run(directory, config, sites, credentials):
    state = serve(directory / "run", config, sites, credentials)
    return state, load_file(model_path(directory / "run", 0))


def mean_of(statistic, names="abcd"):
    return np.mean([statistic(records(site)).astype(np.float64) for site in names], axis=0)


def unmasked_tensors(sites):
    return {name for reply in sites.seen for name in reply.arrays or ()}


def kill(*_):
    raise Killed


def failing(sites, should_fail):
    """Replace a site's reply with the loss of the site, if ``should_fail(site, request)``."""
    replies = sites.replies

    def with_failures(timeout_s):
        for reply in replies(timeout_s):
            lost = Reply(site=reply.site, request=reply.request, failure=Failure(code="task_crashed", reason="lost"))
            yield lost if should_fail(reply.site, reply.request) else reply

    sites.replies = with_failures


@pytest.mark.parametrize("masked", [True, False])
def test_tensors_from_the_data_start_as_their_mean_and_the_others_unchanged(tmp_path, masked):
    state, model = run(tmp_path, *federation(tmp_path, masked=masked))
    np.testing.assert_allclose(model["prototypes"], mean_of(lambda rows: rows[:4]), rtol=3e-7)
    np.testing.assert_allclose(model["mean"], mean_of(lambda rows: rows.mean(0)), rtol=1e-6)
    np.testing.assert_array_equal(model["oldest"], np.rint(mean_of(lambda rows: rows[:, 0].argsort()[-2:])))
    np.testing.assert_array_equal(model["backbone.weight"], PRETRAINED)
    assert state.initialised.sites == tuple("abcd")
    assert state.initialised.source == "4 sites, with their mean of prototypes, mean, oldest"
    assert not (tmp_path / "run" / "sums").exists()


def test_only_identical_tensors_leave_a_site_without_masks(tmp_path):
    config, sites, credentials = federation(tmp_path)
    for name in sites.workers:
        (tmp_path / "keys" / name / "policy.toml").write_text(opened("[secagg]\nrequired = true\n"))
    _, model = run(tmp_path, config, sites, credentials)
    assert unmasked_tensors(sites) == {"backbone.weight", "head.weight", "head.bias"}
    _, plain = run(tmp_path / "plain", *federation(tmp_path / "plain", masked=False))
    assert list(model) == list(plain)
    np.testing.assert_array_equal(model["head.weight"], plain["head.weight"])

    received = b"".join(reply.payload + repr(reply.report).encode() for reply in sites.seen)
    received += b"".join(path.read_bytes() for path in (tmp_path / "run").rglob("*") if path.is_file())
    for site in "abcd":
        for secret in (records(site)[0].tobytes(), hashlib.sha256(records(site)[:4].tobytes()).hexdigest().encode()):
            assert secret not in received
    averages = [reply.release for reply in sites.seen if reply.release.request == "average initial models"]
    assert [release.protection for release in averages] == ["masked"] * 4


@pytest.mark.parametrize("cause", ["large tensor", "max_clip"])
def test_a_tensor_outside_the_wide_encoding_gets_a_range_from_the_sites(tmp_path, monkeypatch, cause):
    config, sites, credentials = federation(tmp_path)
    if cause == "large tensor":
        monkeypatch.setattr(initial_sums, "MAX_WIDE_ELEMENTS", 5)
    if cause == "max_clip":
        for name in sites.workers:
            (tmp_path / "keys" / name / "policy.toml").write_text(opened("[secagg]\nmax_clip = 1e10\n"))
    monkeypatch.setattr(Engine, "_train", kill)
    with pytest.raises(Killed):
        run(tmp_path, config, sites, credentials)
    model = load_file(model_path(tmp_path / "run", 0))
    np.testing.assert_allclose(model["prototypes"], mean_of(lambda rows: rows[:4]), atol=0.2)
    np.testing.assert_allclose(model["mean"], mean_of(lambda rows: rows.mean(0)), atol=0.3)


@pytest.mark.parametrize("scale", [2e6, 1e9, 1e20])
def test_a_value_beyond_the_wide_range_costs_no_other_column_its_precision(tmp_path, scale):
    """Such as a time in milliseconds, or the variance of an amount of money."""
    state, model = run(tmp_path, *federation(tmp_path, scale=scale))
    assert state.status == "completed"
    np.testing.assert_allclose(model["prototypes"], mean_of(lambda rows: rows[:4]), rtol=1e-6)
    np.testing.assert_allclose(model["mean"], scale * mean_of(lambda rows: rows.mean(0)), rtol=1e-6)


def test_the_sum_of_a_comparison_proves_equality_and_nothing_else():
    keys = {pair: hashlib.sha256(pair.encode()).digest() for pair in ("ab", "ac", "bc")}

    def total(digests):
        words = comparison.blind(b"own key", digests["a"])
        for site, digest in digests.items():
            own = {pair.replace(site, ""): key for pair, key in keys.items() if site in pair}
            words = words + comparison.term(site, own, digest)
        return comparison.total_of(0, dict(zip(comparison.names(0), words.view(np.int64).tolist(), strict=True)))

    assert comparison.is_proof(total({"a": b"x", "b": b"x", "c": b"x"}), b"own key", b"x")
    assert not comparison.is_proof(total({"a": b"x", "b": b"x", "c": b"x"}), b"own key", b"y")
    assert not comparison.is_proof(total({"a": b"x", "b": b"x", "c": b"y"}), b"own key", b"x")
    assert not comparison.is_proof(total({"a": b"x", "b": b"y", "c": b"y"}), b"own key", b"x")
    assert not comparison.is_proof(total({"a": b"x", "b": b"x"}), b"own key", b"x")  # c has dropped out


def sent_request(sites):
    return next(reply for reply in sites.seen if isinstance(operation_of(reply.request), operations.SendIdentical))


def test_a_site_sends_nothing_for_sums_that_were_altered_or_meant_for_another_site(tmp_path):
    config, sites, credentials = federation(tmp_path)
    run(tmp_path, config, sites, credentials)
    honest = sent_request(sites)
    sums = operation_of(honest.request).sums

    def sent(site, sums):
        request = operations.SendIdentical(sums=sums).request(round=0, attempt=1, seed=honest.request.seed)
        reply = sites.workers[site].answer(request, None)
        assert not reply.failure
        return set(reply.arrays or ())

    assert sent("a", sums) == {"backbone.weight", "head.weight", "head.bias"}
    assert not sent("b", sums)
    assert not sent("a", ("0" * 32,) * len(sums))
    assert sent("a", sums[:1] * len(sums)) == {"backbone.weight"}


def test_the_sum_for_a_tensor_that_differs_is_new_in_each_session(tmp_path):
    """It is thus no function of the tensors, against which a centre that knows the other sites' could test guesses."""
    config, sites, credentials = federation(tmp_path)
    sums = []
    for directory in ("first", "second"):
        sites.seen.clear()
        _, model = run(tmp_path / directory, config, sites, credentials)
        sums.append(dict(zip(sorted(model), operation_of(sent_request(sites).request).sums, strict=True)))
    assert {name for name in model if sums[0][name] != sums[1][name]} == {"mean", "oldest", "prototypes"}


@pytest.mark.parametrize(
    ("site", "step", "stage"),
    [
        ("a", operations.DescribeModel, ""),
        ("a", operations.CompareModels, "advertise"),
        ("c", operations.CompareModels, "mask"),
        ("a", operations.SendIdentical, ""),
        ("b", operations.AverageModels, "mask"),
    ],
)
def test_a_site_may_drop_out_at_any_step(tmp_path, site, step, stage):
    config, sites, credentials = federation(tmp_path)
    failing(sites, lambda name, request: (name, type(operation_of(request)), request.stage) == (site, step, stage))
    state, model = run(tmp_path, config, sites, credentials)
    others = "abcd".replace(site, "")
    assert state.initialised.sites == tuple(others)
    np.testing.assert_allclose(model["prototypes"], mean_of(lambda rows: rows[:4], others), rtol=3e-7)
    np.testing.assert_array_equal(model["backbone.weight"], PRETRAINED)


@pytest.mark.parametrize(("names", "rare_class"), [("abc", "a"), ("abcde", "a c"), ("abcd", "a")])
def test_a_size_from_one_sites_records_stays_there(tmp_path, names, rare_class):
    config, sites, credentials = federation(tmp_path, names=names, rare_class=rare_class)
    if names == "abcd":
        state, _ = run(tmp_path, config, sites, credentials)
        assert (state.status, state.initialised.sites) == ("completed", ("b", "c", "d"))
        assert any("does not have the shape [2, 3]" in reply.failure.reason for reply in sites.seen if reply.failure)
    else:
        with pytest.raises(RunError, match="the sites' models have different tensors or shapes"):
            run(tmp_path, config, sites, credentials)
    texts = [f"{reply.report.get(operations.OUTLINE)} {reply.failure}" for reply in sites.seen]
    assert not any("77" in text for text in texts)


def test_two_sites_send_no_tensor(tmp_path):
    config, sites, credentials = federation(tmp_path, names="abc")
    failing(sites, lambda name, request: name == "c" and request.stage == "mask")
    with pytest.raises(TooFewSitesError, match="2 sites can take part, but secure aggregation needs 3; c: lost"):
        run(tmp_path, config, sites, credentials)
    assert not unmasked_tensors(sites)


def test_a_run_that_is_killed_during_the_mean_resumes(tmp_path):
    config, sites, credentials = federation(tmp_path)
    kills = [Killed()]

    def kill_once(site, request):
        if kills and isinstance(operation_of(request), operations.AverageModels) and request.stage == "unmask":
            raise kills.pop()

    failing(sites, kill_once)
    with pytest.raises(Killed):
        run(tmp_path, config, sites, credentials)
    state, model = run(tmp_path, config, sites, credentials)
    assert state.status == "completed"
    np.testing.assert_allclose(model["prototypes"], mean_of(lambda rows: rows[:4]), rtol=3e-7)


def test_two_means_that_differ_by_one_site_are_not_both_unmasked(tmp_path):
    config, sites, credentials = federation(tmp_path)
    for name in sites.workers:
        (tmp_path / "keys" / name / "policy.toml").write_text(opened('[secagg]\nsimilar_cohorts = "ask"\n'))
    run(tmp_path, config, sites, credentials)
    del sites.workers["d"]
    with pytest.raises(TooFewSitesError, match=r"initial tensors of this dataset .* would reveal d"):
        run(tmp_path / "second", config, sites, credentials)
    assert not model_path(tmp_path / "second" / "run", 0).exists()


def test_a_resumed_run_does_not_unmask_its_mean_again_without_one_site(tmp_path, monkeypatch):
    config, sites, credentials = federation(tmp_path)
    monkeypatch.setattr(Engine, "_spool_model", kill)
    with pytest.raises(Killed):
        run(tmp_path, config, sites, credentials)
    monkeypatch.undo()
    absent = sites.workers.pop("d")
    with pytest.raises(TooFewSitesError, match="one site more or less"):
        run(tmp_path, config, sites, credentials)
    sites.workers["d"] = absent
    assert run(tmp_path, config, sites, credentials)[0].initialised.sites == tuple("abcd")


@pytest.mark.parametrize("masked", [True, False])
@pytest.mark.parametrize("damaged", ["", "a", "d"])
def test_a_pretrained_base_completes_the_final_model_unchanged(tmp_path, masked, damaged):
    state, first = run(tmp_path, *federation(tmp_path, masked=masked, frozen=damaged or "pretrained"))
    assert base_of(first)
    assert state.initialised.sites == state.round(1).closed.survivors == tuple("abcd".replace(damaged, ""))
    np.testing.assert_array_equal(load_file(model_path(tmp_path / "run", 1))["backbone.weight"], PRETRAINED)


def test_a_fetched_base_has_no_trained_tensor_of_one_site(tmp_path):
    config, sites, credentials = federation(tmp_path, frozen="pretrained")
    run(tmp_path, config, sites, credentials)
    assert unmasked_tensors(sites) == {"backbone.weight", "head.weight", "head.bias"}
    assert not any(reply.failure or reply.release.refusal for reply in sites.seen)


def test_the_digest_of_a_base_that_differs_stays_at_its_site(tmp_path):
    config, sites, credentials = federation(tmp_path, frozen="a")
    run(tmp_path, config, sites, credentials)
    damaged = torch.from_numpy(PRETRAINED.copy())
    damaged[0, 0] += ord("a")
    own_digest = parameters._digest({"backbone.weight": damaged})
    own = sites.workers["a"].answer(operations.Initialise().request(round=0, attempt=1, seed=1), None)
    assert base_of(own.arrays).digest == own_digest
    assert any(reply.failure and reply.failure.code == "other_base" for reply in sites.seen)
    assert own_digest[:16] not in repr(sites.seen)


@pytest.mark.parametrize("masked", [True, False])
def test_a_small_frozen_tensor_from_the_data_starts_as_its_mean(tmp_path, masked):
    config, sites, credentials = federation(tmp_path, masked=masked, frozen="data")
    run(tmp_path, config, sites, credentials)
    final = load_file(model_path(tmp_path / "run", 1))
    np.testing.assert_allclose(final["low"], mean_of(lambda rows: rows.min(0)), rtol=1e-6)
    assert not masked or "low" not in unmasked_tensors(sites)


@pytest.mark.parametrize("masked", [True, False])
def test_large_bases_that_differ_are_not_averaged(tmp_path, monkeypatch, masked):
    monkeypatch.setattr(initial_model, "MAX_SHARED_BASE_BYTES", 8)
    with pytest.raises(RunError, match="the frozen part of the model differs between the sites"):
        run(tmp_path, *federation(tmp_path, masked=masked, frozen="a b c d"))


@pytest.mark.parametrize("operation", [operations.Initialise(), operations.FetchBase(entry="any")])
@pytest.mark.parametrize(
    ("policy", "named"),
    [
        ("[secagg]\nrequired = true\n", "secagg.required"),
        ('[secagg]\nunmasked = "ask"\n', "secagg.unmasked"),
        ("[data]\nmin_rows = 100\n", "data.min_rows"),
        ("[privacy]\nrequired = true\nepsilon = 1.0\n", "run.initial_model"),
    ],
)
def test_an_unmasked_model_of_custom_code_is_a_result_like_an_update(tmp_path, operation, policy, named):
    _, sites, _ = federation(tmp_path)
    (tmp_path / "keys" / "a" / "policy.toml").write_text(opened(policy))
    request = operation.request(round=0, attempt=1, seed=1)
    reply = sites.workers["a"].answer(request, None)
    assert (reply.failure.code, reply.arrays) == ("refused", None)
    assert named in reply.failure.reason
    for protection in (MinimumProtection(masked=True), MinimumProtection(epsilon=1.0)):
        assert protection.is_met_by(request)
        assert not protection.is_met_by(request, is_custom=True)


def test_a_site_with_too_few_rows_is_not_in_the_mean(tmp_path):
    config, sites, credentials = federation(tmp_path)
    (tmp_path / "keys" / "b" / "policy.toml").write_text(opened("[data]\nmin_rows = 100\n"))
    state, model = run(tmp_path, config, sites, credentials)
    assert state.initialised.sites == tuple("acd")
    np.testing.assert_allclose(model["prototypes"], mean_of(lambda rows: rows[:4], "acd"), rtol=3e-7)


PRIVATE = {"privacy": {"epsilon": 8.0, "protects": "site"}}


def test_a_private_run_starts_from_identical_tensors_but_not_from_a_mean(tmp_path):
    state, _ = run(tmp_path / "same", *federation(tmp_path / "same", tables=PRIVATE, from_data=False))
    assert state.status == "completed"
    config, sites, credentials = federation(tmp_path, tables=PRIVATE, from_data=False, frozen="data")
    with pytest.raises(RunError, match=r"differ in low, and \[privacy\] would not cover their mean"):
        run(tmp_path, config, sites, credentials)
    assert not any(isinstance(operation_of(reply.request), operations.AverageModels) for reply in sites.seen)


def test_a_deployed_private_run_without_masks_needs_an_initial_model(tmp_path):
    tables = {"privacy": {**PRIVATE["privacy"], "mode": "local"}}
    config, sites, _ = federation(tmp_path, masked=False, tables=tables, from_data=False)
    with pytest.raises(RunError, match="would leave it unprotected"):
        run(tmp_path, config, sites, None)
    assert not sites.seen


def test_where_noise_is_required_custom_code_needs_an_initial_model(tmp_path):
    def strict(directory, tables):
        config, sites, credentials = federation(directory, tables=tables, from_data=False)
        for name in sites.workers:
            policy = opened('[privacy]\nrequired = true\nepsilon = 100.0\nprotects = "site"\n')
            (directory / "keys" / name / "policy.toml").write_text(policy)
        return config, sites, credentials

    with pytest.raises(TooFewSitesError, match=r"needs run\.initial_model"):
        run(tmp_path, *strict(tmp_path, PRIVATE))
    save_file(parameters.get(Network()), tmp_path / "start.safetensors")
    tables = PRIVATE | {"run": {"rounds": 1, "initial_model": str(tmp_path / "start.safetensors")}}
    config, sites, credentials = strict(tmp_path / "given", tables)
    assert run(tmp_path / "given", config, sites, credentials)[0].status == "completed"
    assert not unmasked_tensors(sites)


def test_a_built_in_task_takes_no_further_step(tmp_path):
    tables = {"run": {"rounds": 1}, "task": {"name": "digits", "network": "linear"}, "training": {"max_batches": 1}}
    config, sites, credentials = measuring(tmp_path, tables, dict.fromkeys("abc"), secure=True)
    assert run(tmp_path, config, sites, credentials)[0].initialised.source == "site a"
    assert not any(isinstance(operation_of(reply.request), operations.InitialStep) for reply in sites.seen)
