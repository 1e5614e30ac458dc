"""The commands of the pages on data, tasks and training work as shown."""

import json
import re
import shutil
import sys

import numpy as np
import pytest

from fl import AnalysisResult
from fl.system.network import ports
from tests.support import pages
from tests.support.pretrained import pretrained
from tests.support.sessions import also_installed, only_installed, steps, write_ward

RARE = "docs/how-to/evaluate-training.md#handle-class-imbalance"
TABLES = "docs/how-to/tabular-data.md"
TEXT = "docs/tutorials/fine-tune-a-language-model.md"
CHAT = "docs/how-to/train-large-models.md#fine-tune-a-chat-model"
BASELINES = "docs/how-to/report-with-confidence.md#compare-with-local-and-pooled-training"
PERSONALISE = "docs/how-to/choose-a-strategy.md#personalise-models"
STUDY = "docs/tutorials/multi-site-study.md"
OWN_ANALYSIS = "docs/how-to/federated-statistics.md#write-a-custom-analysis"
SCRIPT = "docs/tutorials/federate-a-script.md"
OWN_MODEL = "docs/tutorials/bring-your-own-model.md"
SCORE_ADAPTER = """
import pandas, torch

rows = pandas.read_csv(folder / "held_out.csv")
tokens = model.tokenizer(list(rows["text"]), truncation=True, max_length=20, padding=True, return_tensors="pt")
labels = torch.tensor([task.classes.index(name) for name in rows["package"]])
output = classifier(**tokens, labels=labels)
print((output.logits.argmax(1) == labels).float().mean().item(), output.loss.item())
"""
"""Continues the tutorial: prints the accuracy and loss that peft gives the saved adapter on the centre's data."""
BEFORE_EXPORT = """
import sys, numpy, torch
from fedfleet_script import pooled, rounds

X = torch.tensor(numpy.load(sys.argv[1] + "/rows.npy"))
y = (X[:, 0] > 60).long()
model = torch.nn.Linear(3, 2)
optimiser = torch.optim.SGD(model.parameters(), 0.5)
validate = lambda: {"labels": y, "logits": logits(X)}
"""
EXPORT_STEP = "    optimiser.zero_grad(); torch.nn.functional.cross_entropy(logits(X), y).backward(); optimiser.step()"


@pytest.mark.extended
@only_installed
def test_models_are_personalised_and_exported_as_the_page_says(session):
    shutil.copytree(pages.ROOT / "examples/personalised", session.directory / "examples/personalised")
    session.follow(PERSONALISE)
    assert (session.directory / "site-1.onnx").is_file()


@pytest.mark.extended
@pytest.mark.timeout(600)
@only_installed
def test_baselines_are_compared_as_the_page_says(session):
    shutil.copytree(pages.ROOT / "examples/baselines", session.directory / "examples/baselines")
    session.follow(BASELINES)
    (program,) = pages.fences(BASELINES, "python")
    assert session.python(program).startswith("0.89")


@pytest.mark.extended
@also_installed
def test_a_task_is_written_and_checked_as_the_page_says(session):
    page = "docs/how-to/write-a-task.md"
    _, task, data, *_ = pages.fences(page, "python")
    (session.directory / "wards.py").write_text(task)
    (session.directory / "run.toml").write_text(pages.fences(page, "toml")[0])
    assert "name one with --data" in session.type("fl sim train run.toml")
    exec(data, {})
    session.follow(page)


def test_a_table_is_checked_as_the_page_says(session):
    write_ward(session)
    session.follow(TABLES, without=["fl up", "fl run"])


@pytest.mark.extended
@only_installed
def test_a_rare_class_is_found_as_the_page_says(session):
    session.copy("rare_class")
    session.follow(RARE)


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(900)
def test_a_forecaster_goes_from_ten_lines_to_a_served_prediction_as_the_tutorial_says(session, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    simulation, module, submission, request = pages.fences(OWN_MODEL, "python")
    assert len(simulation.splitlines()) <= 10
    for name, shown in (("forecast.py", module), ("run.toml", *pages.fences(OWN_MODEL, "toml"))):
        assert (pages.ROOT / "examples/sensors" / name).read_text().endswith(shown)
        (session.directory / name).write_text(shown)

    def train():
        assert float(session.python(submission).split()[-1]) < 0.1
        session.end()

    port = session.names["8080"] = str(ports.free_port())
    session.follow(OWN_MODEL, before={"fl model serve forecast.onnx --port 8080": train})
    assert float(session.python(simulation).split()[-1]) < 0.1
    (journal,) = (session.directory / ".fedfleet/runs").iterdir()
    assert "sum_landed" in (journal / "events.jsonl").read_text()
    forecast, actual = map(json.loads, session.python(request.replace("8080", port)).splitlines())
    assert forecast == pytest.approx(actual, abs=0.5)


def test_the_diff_of_the_script_is_all_that_the_example_has_of_fedfleet():
    example = pages.ROOT / "examples/script"
    (diff,) = pages.fences(SCRIPT, "diff")
    assert pages.fences("README.md", "diff") == [diff]
    lines = (example / "train.py").read_text().splitlines()
    added = [line[1:] for line in diff.splitlines() if line.startswith("+")]
    assert [line for line in lines if "fedfleet" in line or "rounds" in line] == added
    assert (example / "run.toml").read_text().endswith(*pages.fences(SCRIPT, "toml"))


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(900)
def test_a_script_is_trained_securely_and_loaded_as_the_tutorial_says(session, monkeypatch):
    (loading,) = pages.fences(SCRIPT, "python")
    project = session.directory / "project"
    project.mkdir()
    session.directory = project
    monkeypatch.chdir(project)
    session.follow(SCRIPT)
    assert "epoch 9 is done" in (project / "runs/script/site-files/north.log").read_text()
    (project / "gate.toml").write_text("[sites.accuracy]\nat_least = 0.9\n")
    session.prepare("fl model promote 1 production --gate gate.toml")
    (journal,) = (project / ".fedfleet/runs").glob("*-script")
    assert "sum_landed" in (journal / "events.jsonl").read_text()
    score = """
import train
images, labels = train.read("clinics/north/test.npz").tensors
print((model(images).argmax(1) == labels).float().mean().item())
"""
    assert float(session.python(loading + score)) > 0.9


def test_the_pages_on_analyses_show_the_examples_files():
    example = pages.ROOT / "examples/study"
    assert pages.fences(STUDY, "toml") == [(example / "study.toml").read_text()]
    for language, name in (("python", "correlation.py"), ("toml", "correlation.toml")):
        (shown,) = pages.fences(OWN_ANALYSIS, language)
        assert (example / name).read_text().endswith(shown)


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(900)
def test_the_study_tutorial_ends_with_the_odds_ratios_of_the_pooled_data(session):
    import pandas as pd
    import statsmodels.formula.api as smf

    session.copy("study")
    session.follow(STUDY)
    patients = pd.read_csv("examples/study/patients.csv").dropna().query("age >= 60")
    formula = "y ~ age + bmi + smoker + C(approach, levels=['open', 'laparoscopic', 'robotic']) + hospital"
    pooled = smf.logit(formula, patients.assign(y=(patients["complication"] == "yes") * 1)).fit(disp=0)
    found = pd.read_csv("paper/report-complications-coefficients.csv", index_col="term")
    for term, name in (("age", "age"), ("bmi", "bmi"), ("smoker", "smoker[T.yes]")):
        assert found.loc[term, "coefficient"] == pytest.approx(pooled.params[name], abs=1e-6 * pooled.bse[name])
        assert found.loc[term, "std_error"] == pytest.approx(pooled.bse[name], rel=1e-6)
    for name in re.findall(r"^\| `(report[^`]+)`", (pages.ROOT / STUDY).read_text(), re.MULTILINE):
        assert (session.directory / "paper" / name).stat().st_size


def test_the_custom_analysis_gives_the_correlations_of_the_pooled_data(session, monkeypatch):
    import pandas as pd

    monkeypatch.setattr(sys, "path", sys.path.copy())
    shutil.copytree(pages.ROOT / "examples/study", session.directory / "examples/study")
    session.follow(OWN_ANALYSIS)
    (result,) = session.directory.rglob("measured.json")
    expected = pd.read_csv("examples/study/patients.csv")[["age", "months", "bmi"]].dropna().corr()["bmi"]
    assert AnalysisResult.load(result.parent).to_frame()["r"].tolist() == pytest.approx(expected.tolist()[:2], rel=1e-9)


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(1200)
@pytest.mark.download
def test_a_language_model_is_fine_tuned_as_the_tutorial_says(session):
    pretrained("sentence-transformers/all-MiniLM-L6-v2")
    session.copy("text")
    training, export = [command for command, _ in steps(TEXT) if command.startswith(("fl run", "fl model"))]
    reported = []

    def train_one_round():
        printed = session.prepare(f"{training} --set run.rounds=1")
        assert "run completed: 1 of 1" in printed
        reported.extend(re.search(r"round 1: accuracy (\S+), loss (\S+) at the centre", printed).groups())

    session.follow(TEXT, without=[training], before={export: train_one_round})
    printed = session.python("\n".join(pages.fences(TEXT, "python")) + SCORE_ADAPTER).split()
    assert list(map(float, printed[-2:])) == pytest.approx(list(map(float, reported)), abs=1e-3)
    session.prepare("fl sim run --dry-run examples/text/scenario.toml")


@pytest.mark.extended
@pytest.mark.timeout(900)
@only_installed
@pytest.mark.download
def test_a_chat_model_is_fine_tuned_as_the_page_says(session):
    pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    session.copy("text")
    session.follow(CHAT, without=["fl sim run"])
    (command,) = [command for command, _ in steps(CHAT) if command.startswith("fl sim run")]
    shortened = session.prepare(f"{command} --set run.rounds=1 --set training.max_batches=1 --json")
    assert '"completed"' in shortened


@pytest.mark.extended
def test_a_script_is_exported_as_the_page_says(session):
    page = "docs/how-to/export-a-script.md#export-to-onnx"
    shown, _ = pages.fences(page, "python")
    rows = np.random.default_rng(1).normal([60, 20, 140], [15, 8, 4], (4, 200, 3))
    rows[:, ::9, 1] = np.nan
    for folder, table in zip(("sites/a", "sites/b", "sites/c", "sample"), rows, strict=True):
        (session.directory / folder).mkdir(parents=True)
        np.save(session.directory / folder / "rows.npy", table)
    (session.directory / "train.py").write_text(BEFORE_EXPORT + shown.replace("    ...", EXPORT_STEP))
    run = 'run.rounds = 20\ntask = { name = "train.py", arguments = "{data}" }\npopulation.data = "sites"\n'
    (session.directory / "run.toml").write_text(run)
    (session.directory / "admissions.csv").write_text("age,crp,sodium\n30,,140\n90,20,140\n")
    session.prepare("fl sim run run.toml --out run")
    session.names[" 12 "] = " run "
    session.follow(page)
    assert re.findall(r"^\d,(\w+),", session.type("fl model predict model.onnx admissions.csv"), re.M) == [
        "well",
        "ill",
    ]
