"""``fl run privacy`` refuses what a run refuses, and scenarios resolve the private defaults as run files do."""

import json

import pytest

from fl.cli import main
from fl.errors import FLError
from fl.journal.checkpoint import model_path
from fl.runfile import RunConfig
from simulations import Scenario, simulate

DIGITS = '[task]\nname = "digits"\nnetwork = "linear"\n'
TABLE = '[task]\nname = "tabular"\ntarget = "y"\ncolumns = ["x"]\nscale = { x = [0, 1] }\n'
PRIVATE = "[secagg]\n[privacy]\nepsilon = 4.0\n"
OWN = """
import dataclasses
from fl.tasks.builtin.digits import Digits

@dataclasses.dataclass(frozen=True, kw_only=True)
class Own(Digits):
    def record_metrics(self, outputs, targets):
        return {"top": outputs.max(dim=1).values}
"""
OWN_TASK = '[task]\nname = "planned_task:Own"\nnetwork = "linear"\n'


def plan(file, capsys, examples=1150):
    with pytest.raises(SystemExit) as exit_:
        main(["run", "privacy", str(file), "--num-sites", "4", "--examples", str(examples), "--json"])
    return exit_.value.code, capsys.readouterr()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (DIGITS + PRIVATE + "metric_limits = { auroc = 1.0 }", "privacy.metric_limits names auroc"),
        (DIGITS + PRIVATE + 'protects = "patient"', "does not identify the patient"),
        (DIGITS + PRIVATE + "clip = 1e-8", "privacy.clip is 1e-08"),
        (DIGITS + PRIVATE + "rounds_each = 1\n[run]\nrounds = 400", "too few records for 400 partitions"),
        (
            DIGITS + PRIVATE + 'clip = 1\n[training]\nlearning_rate = 1\n[strategy]\nname = "median"',
            "needs each site's update",
        ),
        (DIGITS + PRIVATE + '[strategy]\nname = "fedadam"\nbeta = 1', "unknown key strategy.beta"),
        (DIGITS + PRIVATE + "[round]\ncohort = 9", "round.cohort is 9"),
        (DIGITS + PRIVATE + "[round]\nquorum = 9\nwait_s = 0", "9"),
        (DIGITS + PRIVATE + '[run]\ninitial_model = "missing.safetensors"', "no such file"),
        (TABLE + 'path = "t.csv"\n' + PRIVATE + "[evaluation]\ncentre_every = 1", "no data at the centre"),
        (OWN_TASK + PRIVATE, "privacy.metric_limits names accuracy"),
        (OWN_TASK + PRIVATE + "metric_limits = {}\n[training]\nclass_weights = [1, 2]", "the model has 10 classes"),
        (OWN_TASK + PRIVATE + 'metric_limits = {}\n[evaluation]\nmetrics = ["auroc"]', "needs two classes"),
    ],
)
def test_the_plan_refuses_what_the_run_refuses(tmp_path, capsys, text, message):
    (file := tmp_path / "run.toml").write_text(text)
    (tmp_path / "planned_task.py").write_text(OWN)
    (tmp_path / "t.csv").write_text("x,y\n" + "".join(f"{row},{row % 3}\n" for row in range(40)))
    with pytest.raises(FLError, match=message):
        simulate(Scenario.from_file(file).changed({"population.sites": 4}), tmp_path / "run", search_path=tmp_path)
    status, output = plan(file, capsys)
    assert status != 0
    assert message in output.out + output.err


def test_without_data_the_plan_still_checks_the_metrics_and_reports_what_it_skipped(tmp_path, capsys):
    (file := tmp_path / "run.toml").write_text(TABLE + PRIVATE + "metric_limits = { accuracy = 1.0 }")
    assert "it computes clipped_loss, mae" in "".join(plan(file, capsys)[1])
    file.write_text(TABLE + "classes = [0, 1]\n" + PRIVATE + "[training]\nclass_weights = [1, 9]")
    status, output = plan(file, capsys, examples=5000)
    calibration, skipped = json.loads(output.out)["warnings"]
    assert status == 0
    assert "badly calibrated" in calibration
    assert "not tried on a record" in skipped


def test_the_plan_refuses_an_initial_model_of_another_shape(tmp_path, capsys):
    simulate(
        RunConfig.from_dict({"task": {"name": "digits", "network": "linear"}, "run": {"rounds": 1}}), tmp_path / "a"
    )
    start = f'{PRIVATE}[run]\ninitial_model = "{model_path(tmp_path / "a", 1)}"'
    (file := tmp_path / "run.toml").write_text(DIGITS + start)
    assert plan(file, capsys)[0] == 0
    file.write_text(DIGITS.replace("linear", "mlp") + start)
    assert plan(file, capsys)[0] != 0


def test_an_override_of_a_scenario_gives_the_same_settings_as_editing_its_file():
    plain = {"task": {"name": "digits"}, "secagg": {}}
    private = {**plain, "privacy": {"epsilon": 4}}
    for before, settings, after in [
        (plain, {"privacy.epsilon": 4}, private),
        ({**plain, "run": {"rounds": 10}}, {"privacy.epsilon": 4}, {**private, "run": {"rounds": 10}}),
        (private, {"strategy.name": "fedavgm"}, {**private, "strategy": {"name": "fedavgm"}}),
        (private, {"task.network": "linear"}, {**private, "task": {"name": "digits", "network": "linear"}}),
    ]:
        changed = Scenario.from_dict(before).changed({"run.seed": 1}).changed(settings)
        assert changed == Scenario.from_dict(after)
    tuned = Scenario.from_dict(private).changed({"strategy.server_learning_rate": 0.1}).config
    assert (tuned.strategy, tuned.privacy.clip) == ({"name": "fedadam", "server_learning_rate": 0.1}, 4)
