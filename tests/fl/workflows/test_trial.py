"""The centre's part of a trial, on a simulated clock. The sites' part is in ``tests/edge/runner/test_trials.py``."""

import numpy as np
import pytest
from safetensors.numpy import save_file

from fl.errors import RunError
from fl.journal import events
from fl.protocol import trial
from fl.protocol.operations import Trial, operation_of
from fl.protocol.port import Failure
from fl.workflows.trial import LINGER_S
from tests.fl.workflows.test_training import happened, run
from tests.support.rounds.simulator import SHAPES, SiteSimulator, federation, run_config


class Deployed(SiteSimulator):
    """Sites with given findings. One whose finding is ``None`` never answers a trial."""

    outlives_engine = True

    def __init__(self, *findings):
        super().__init__(federation(len(findings)))
        self.findings = dict(zip(self.sites, findings, strict=True))
        self.trials = []
        self.began_s = {}

    def ask(self, sites, request, model, payloads=None):
        self.began_s.setdefault(request.phase, self.time.now_s)
        if isinstance(operation := operation_of(request), Trial):
            self.trials.append(operation)
            sites = [site for site in sites if self.findings[site]]
        super().ask(sites, request, model, payloads)

    def _reply(self, name, site, request, arrays):
        if request.phase == "measure":
            return trial.reply_with(trial.Finding(self.findings[name]), name, request)
        return super()._reply(name, site, request, arrays)


@pytest.fixture
def start(tmp_path):
    save_file({name: np.ones(shape, np.float32) for name, shape in SHAPES.items()}, tmp_path / "initial.safetensors")

    def start(sites, *, has_trial=None, task="own:Task", **tables):
        table = {"rounds": 2, "initial_model": str(tmp_path / "initial.safetensors")}
        table |= {} if has_trial is None else {"trial": has_trial}
        tables = {"run": table, "task": {"name": task}, "evaluation": {"best_by": "loss"}, **tables}
        return run(tmp_path / "run", sites, run_config(**tables))

    return start


@pytest.mark.parametrize(
    ("findings", "problem"),
    [
        (("lacks_best_by", "no_examples", None), "no metric loss to choose the best round at site-1"),
        (("best_by_is_site_mean", "skipped"), "was not a mean over examples at site-1"),
        (("lacks_listed_metric", "unfinished"), "did not return what evaluation.metrics"),
        (("lacks_masked_metric", "lacks_masked_metric"), "every name in secagg.metrics"),
        (("evaluation_failed", "evaluation_failed", "no_examples"), "the evaluation failed at site-1, site-2"),
        (("no_examples", "no_examples"), "evaluation.best_by needs an evaluation"),
    ],
)
def test_a_run_that_could_not_evaluate_ends_before_round_1(start, tmp_path, findings, problem):
    with pytest.raises(RunError, match=problem) as caught:
        start(Deployed(*findings))
    assert "run.trial = false" in caught.value.hint
    assert not happened(tmp_path / "run", events.RoundOpened)


@pytest.mark.parametrize(
    ("findings", "warning"),
    [
        (("passed", "lacks_best_by"), ""),
        (("skipped", "skipped"), ""),
        (("stopped", "unfinished"), ""),
        (("passed", "evaluation_failed"), "the evaluation failed at site-2"),
        (("evaluation_failed", None), "the evaluation failed at site-1"),
        (("evaluation_failed", "skipped"), "the evaluation failed at site-1"),
        (("training_failed", "training_failed"), "the training failed at site-1, site-2"),
        (("unseen_masked_metric", "unseen_masked_metric"), "did not see every name in secagg.metrics"),
    ],
)
def test_a_run_continues_unless_the_trial_has_proved_it_futile(start, findings, warning):
    state = start(Deployed(*findings))
    assert state.status == "completed"
    assert [warning in text for text in state.warnings if "trial" in text] == [True] * bool(warning)


@pytest.mark.parametrize(("findings", "wait_s"), [(("passed", None), LINGER_S), ((None, None), 120)])
def test_a_silent_site_delays_round_1_only_briefly(start, findings, wait_s):
    sites = Deployed(*findings)
    start(sites)
    assert sites.began_s["train"] - sites.began_s["measure"] == pytest.approx(wait_s, abs=2)


def test_a_resumed_run_repeats_a_trial_only_until_it_has_passed(start):
    with pytest.raises(RunError, match="the evaluation failed"):
        start(Deployed("evaluation_failed", "evaluation_failed"))
    sites = Deployed("passed", "passed")
    for site in sites.sites.values():
        site.fail = lambda request: Failure(code="task_failed", reason="no")
    with pytest.raises(RunError, match="round 1"):
        start(sites)
    assert len(sites.trials) == 1
    sites = Deployed("passed", "passed")
    assert start(sites).status == "completed"
    assert not sites.trials


def test_a_run_that_has_opened_a_round_without_a_trial_gets_none(start):
    earlier = SiteSimulator(federation(2))
    for site in earlier.sites.values():
        site.fail = lambda request: Failure(code="task_failed", reason="no")
    with pytest.raises(RunError, match="round 1"):
        start(earlier)
    sites = Deployed("lacks_best_by", "lacks_best_by")
    assert start(sites).status == "completed"
    assert not sites.trials


@pytest.mark.parametrize("options", [{"has_trial": False}, {"task": "digits"}])
def test_only_custom_code_has_a_trial_and_one_key_turns_it_off(start, options):
    sites = Deployed("lacks_best_by", "lacks_best_by")
    assert start(sites, **options).status == "completed"
    assert not sites.trials


def test_a_trial_has_the_settings_of_round_1(start):
    sites = Deployed("passed", "passed")
    training = {"learning_rate": 1.0, "warmup_rounds": 1}
    start(sites, secagg=False, strategy={"name": "fedprox", "proximal_mu": 0.5}, training=training)
    (operation,) = sites.trials
    assert operation.as_training().overrides == {"learning_rate": 0.5, "proximal_mu": 0.5}
    assert operation.best_by == "loss"
