"""A script's simulation, against a hand-written FedAvg."""

import json
import shutil
import signal
import socket
import subprocess
import sys

import numpy as np
import psutil
import pytest
from safetensors.numpy import load_file, save_file
from sklearn.metrics import f1_score

import fl
from fl import cli
from fl.errors import ConfigError, TooFewSitesError
from fl.metrics.estimates import NO_METRICS
from fl.report import result as result_format
from fl.tasks.script.supplied import fedfleet_script
from tests.support import script_projects
from tests.support.errors import raises_error
from tests.support.script_projects import SCRIPT, SIZES, federated_average, line_of, script
from tests.support.task_projects import write
from tests.support.waiting import wait_until

RUN = """
version = 2
run = { rounds = 3 }
task = { name = "train.py", arguments = "--data {data} --work {work}" }
population = { data = "sites" }
"""


def project(directory, source=SCRIPT):
    script_projects.write_sites(directory)
    return write(directory, {"train.py": source, "run.toml": RUN}) / "run.toml"


def simulate(directory, source=SCRIPT, name="journal", **overrides):
    fl.simulate(project(directory, source), directory / name, overrides=overrides)
    return final_model(directory / name)


def final_model(journal):
    return load_file(max(journal.glob("rounds/*/model.safetensors")))["slopes"]


def log_of(journal, site="north"):
    return (journal / "site-files" / f"{site}.log").read_text()


@pytest.mark.parametrize(("overrides", "tolerance"), [({}, 1e-6), ({"secagg": {}}, 1e-4)], ids=["plain", "secure"])
def test_the_model_is_that_of_a_hand_written_federated_average(tmp_path, overrides, tolerance):
    slopes = simulate(tmp_path, **overrides, **{"engine.workers": 2, "training.epochs": 2})
    np.testing.assert_allclose(slopes, federated_average(3, epochs=2), atol=tolerance)
    for site in SIZES:
        assert log_of(tmp_path / "journal", site).count("started") == 1
    own = {"slopes": np.zeros(3)}
    fedfleet_script.load(own, tmp_path / "journal/rounds/0003/model.safetensors")
    np.testing.assert_array_equal(own["slopes"], slopes)


def test_masked_metrics_of_classes_are_those_of_the_sites_that_have_a_test_set(tmp_path):
    source = SCRIPT.replace(
        """    return {"loss": np.mean(errors(test) ** 2), "examples": len(test)}""",
        """    rows = test[:0] if args.data.name == "east" else test
    return {"logits": rows[:, :3] * model["slopes"], "labels": np.arange(len(rows)) % 3}""",
    )
    overrides = {"secagg": {}, "evaluation.metrics": ["f1"], "run.rounds": 1}
    run_file = project(tmp_path, source)
    shutil.copytree(tmp_path / "sites/west", tmp_path / "sites/east")
    result = fl.simulate(run_file, tmp_path / "journal", overrides=overrides)
    rows = np.concatenate([script_projects.table_of(site)[:5, :3] for site in SIZES])
    predicted = (rows * final_model(tmp_path / "journal")).argmax(1)
    expected = f1_score([0, 1, 2, 0, 1] * len(SIZES), predicted, average="macro")
    assert result.metrics["f1"] == pytest.approx(expected, abs=1e-4)


def test_a_secure_run_whose_metrics_are_all_withheld_names_the_key(tmp_path, capsys):
    source = SCRIPT.replace('{"loss": np.mean(errors(test) ** 2),', '{"error": np.mean(errors(test) ** 2),')
    overrides = ["--set", 'secagg.metrics=["loss"]', "--set", "run.rounds=1", "--set", "evaluation.intervals=true"]
    assert cli.run(["sim", "run", str(project(tmp_path, source)), "--out", str(tmp_path / "journal"), *overrides]) == 0
    assert f"note: {NO_METRICS}" in " ".join(capsys.readouterr().out.split())
    assert result_format.undefined_notes({"models": [{"rows": 15, "metrics": {}}]}) == [NO_METRICS]


def test_a_secure_run_without_an_evaluation_does_not_blame_the_policy(tmp_path):
    source = SCRIPT.replace(", evaluate=validate", "")
    simulate(tmp_path, source, secagg={}, **{"run.rounds": 1})
    journal = (tmp_path / "journal/events.jsonl").read_text()
    assert "north: the site has no evaluation examples" in journal
    assert "min_rows" not in journal


def test_new_processes_give_the_same_bits_and_preprocess_once(tmp_path):
    kept = simulate(tmp_path, name="kept", **{"engine.mode": "sequential"})
    new = simulate(tmp_path, **{"run.keep_loaded": False, "engine.workers": 3})
    assert kept.tobytes() == new.tobytes()
    assert log_of(tmp_path / "journal").count("started") > 3
    assert log_of(tmp_path / "journal").count("preprocessing") == 1


def private_project(directory, source=SCRIPT):
    project(directory, source)
    save_file({"slopes": np.zeros(3, np.float32)}, directory / "initial.safetensors")
    run = RUN.replace(" --work {work}", "").replace("rounds = 3", 'rounds = 3, initial_model = "initial.safetensors"')
    privacy = 'privacy = { protects = "site", epsilon = 8.0, clip = 0.2 }\nsecagg = {}\n'
    return write(directory, {"run.toml": run + privacy}) / "run.toml"


def test_site_level_privacy_averages_clipped_updates_and_restarts_the_kept_objects(tmp_path):
    result = fl.simulate(private_project(tmp_path), tmp_path / "journal", noise=False)
    expected = np.zeros(3)
    for epoch in range(3):
        tables = [script_projects.table_of(site)[5:] for site in SIZES]
        gradients = [rows[:, :3].T @ (rows[:, :3] @ expected - rows[:, 3]) / len(rows) for rows in tables]
        updates = [-0.1 / (1 + epoch) * gradient for gradient in gradients]
        expected = expected + np.mean([update * min(1, 0.2 / np.linalg.norm(update)) for update in updates], axis=0)
    np.testing.assert_allclose(final_model(tmp_path / "journal"), expected, atol=1e-3)
    assert any("start afresh in each round" in warning for warning in result.warnings)


@pytest.mark.extended
def test_site_level_privacy_runs_the_sites_own_code_with_masks_and_noise(tmp_path):
    run_file = private_project(tmp_path)
    result = fl.simulate(run_file, tmp_path / "journal", exact=True, overrides={"run.keep_loaded": True})
    fl.simulate(run_file, tmp_path / "quiet", noise=False)
    assert np.abs(final_model(tmp_path / "journal") - final_model(tmp_path / "quiet")).max() > 0.01
    assert any("start afresh in each round" in warning for warning in result.warnings)
    assert not any("split" in warning for warning in result.warnings)
    assert log_of(tmp_path / "journal", "south").count("started") == 3  # once for each request


@pytest.mark.extended
def test_a_private_script_can_be_planned_and_rehearsed(tmp_path, capsys):
    run_file = str(private_project(tmp_path, SCRIPT.replace("0.5 * state", "0 * state")))
    assert cli.run(["run", "privacy", run_file, "--num-sites", "3", "--examples", "80"]) == 0
    assert cli.run(["run", "check", run_file, "--data", str(tmp_path / "sites/north")]) == 0
    assert "cannot load" not in capsys.readouterr().err


def test_no_more_scripts_train_at_once_than_there_are_workers(tmp_path):
    inside = f"""\
import time
    mine = pathlib.Path({str(tmp_path)!r}, f"busy-{{os.getpid()}}")
    mine.touch()
    time.sleep(0.2)
    print("busy", len(list(mine.parent.glob("busy-*"))))
    mine.unlink()"""
    simulate(tmp_path, script(inside=inside), **{"engine.workers": 2, "run.rounds": 2})
    lines = [line for site in SIZES for line in log_of(tmp_path / "journal", site).splitlines()]
    assert max(line for line in lines if line.startswith("busy")) == "busy 2"


@pytest.mark.parametrize("changes_data", [False, True])
def test_an_interrupted_run_resumes_exactly_and_drops_the_cache_of_changed_data(tmp_path, changes_data):
    def interrupt(progress):
        if progress.round == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fl.simulate(project(tmp_path), tmp_path / "journal", progress=interrupt)
    if changes_data:
        script_projects.write_sites(tmp_path)
    fl.simulate(tmp_path / "run.toml", tmp_path / "journal")
    np.testing.assert_allclose(final_model(tmp_path / "journal"), federated_average(3), atol=1e-6)
    assert log_of(tmp_path / "journal").count("preprocessing") == 1 + changes_data


@pytest.mark.parametrize("number", [None, signal.SIGTERM])
def test_a_helper_in_another_process_group_ends_with_the_simulation(tmp_path, number):
    pids = tmp_path / "pids"
    helper = "subprocess.Popen(['sleep', '600'], process_group=0)"
    before = f"import subprocess, time; print({helper}.pid, file=open({str(pids)!r}, 'a'), flush=True)"
    run_file = project(tmp_path, script(before=before, inside="time.sleep(600)" if number else ""))
    program = "import fl, sys; fl.simulate(*sys.argv[1:], overrides={'run.rounds': 1})"
    with subprocess.Popen([sys.executable, "-c", program, run_file, tmp_path / "journal"]) as simulation:
        if number:
            wait_until(lambda: pids.exists() and pids.read_text(), 120)
            simulation.send_signal(number)
    helpers = set(map(int, pids.read_text().split()))

    def running():
        return {it.pid for it in psutil.process_iter(["status"]) if it.info["status"] != psutil.STATUS_ZOMBIE}

    wait_until(lambda: not helpers & running())


def test_a_wrong_argument_ends_the_simulation_with_the_message_of_argparse(tmp_path, capsys):
    run_file = project(tmp_path, SCRIPT.replace("--work", "--cache"))
    assert cli.run(["sim", "run", str(run_file), "--out", str(tmp_path / "journal")])
    assert "train.py: error: unrecognized arguments: --work" in capsys.readouterr().err


def test_the_scripts_exception_ends_the_simulation_with_its_text_and_line(tmp_path):
    source = script(inside="{}['age']")
    with pytest.raises(TooFewSitesError, match=rf"KeyError: 'age' \(at train.py:{line_of('age', source)},"):
        simulate(tmp_path, source)


@pytest.mark.parametrize(
    "overrides",
    [{"engine.mode": "vectorised"}, {"population.pooled": True}, {"hostile": [{"kind": "label_flip", "share": 0.5}]}],
    ids=str,
)
def test_a_setting_that_needs_the_tasks_data_is_refused(tmp_path, overrides):
    with raises_error(ConfigError, "conflict"):
        simulate(tmp_path, **overrides)


def test_neither_the_engine_nor_a_site_imports_torch(tmp_path):
    program = "import fl, sys; fl.simulate(sys.argv[1], overrides={'secagg': {}}); sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", program, project(tmp_path)], check=True)


@pytest.mark.extended
@pytest.mark.parametrize("is_found", [True, False])
def test_the_rehearsal_finds_state_that_a_site_cannot_find(tmp_path, capsys, is_found):
    found = script(before="steps = []", inside='steps.append(1); model["slopes"] *= len(steps)')
    hidden = script(
        inside='os.environ["STEP"] = os.environ.get("STEP", "") + "1"; model["slopes"] *= int(os.environ["STEP"])'
    )
    run = project(tmp_path, found if is_found else hidden)
    assert cli.run(["run", "check", str(run), "--data", str(tmp_path / "sites/north"), "--json"]) == 0
    answers = json.loads(capsys.readouterr().out)["rehearsal"]
    assert answers["global_model"]
    assert answers["new_process"] is is_found
    assert any("keep" in warning for warning in answers["warnings"]) is not is_found


@pytest.mark.extended
def test_the_rehearsal_refuses_a_momentum_that_keep_does_not_list(tmp_path, capsys):
    run = project(tmp_path, SCRIPT.replace("keep=[state], ", ""))
    assert cli.run(["run", "check", str(run), "--data", str(tmp_path / "sites/north")]) == 2
    assert "list it in keep" in " ".join(capsys.readouterr().err.split())


@pytest.mark.extended
@pytest.mark.parametrize("asks", [False, True])
def test_the_rehearsal_has_the_network_only_if_the_run_asks_for_it(tmp_path, capsys, asks):
    with socket.create_server(("127.0.0.1", 0)) as tracker:
        run = project(tmp_path, script(before=f"import socket; socket.create_connection({tracker.getsockname()})"))
        run.write_text(RUN + "code.network = true\n" * asks)
        status = cli.run(["run", "check", str(run), "--data", str(tmp_path / "sites/north")])
    assert (status == 0, "network = true" in " ".join(capsys.readouterr().err.split())) == (asks, not asks)


@pytest.mark.parametrize(("count", "kind"), [(1, "np.array"), (2, "tuple")])
def test_the_patients_of_one_or_two_examples_are_no_metric(tmp_path, count, kind):
    source = SCRIPT.replace(
        """    return {"loss": np.mean(errors(test) ** 2), "examples": len(test)}""",
        f"""    rows = table[:{count}] if args.data.name == "west" else test
    return {{"loss": errors(rows) ** 2, "patients": {kind}(range(4711, 4711 + len(rows)))}}""",
    )
    overrides = {"evaluation.intervals": True, "run.rounds": 1}
    intervals = fl.simulate(project(tmp_path, source), tmp_path / "journal", overrides=overrides).evidence.intervals
    assert (list(intervals.models[0]), intervals.units.count) == (["loss"], 10 + count)
    assert intervals.models[0]["loss"].lower is not None


def test_a_script_has_a_local_baseline_and_intervals_by_patient(tmp_path):
    source = SCRIPT.replace(
        """    return {"loss": np.mean(errors(test) ** 2), "examples": len(test)}""",
        """    return {"loss": errors(table) ** 2, "patients": [f"P{row // 2}" for row in range(len(table))]}""",
    )
    result = fl.simulate(project(tmp_path, source), tmp_path / "journal", overrides={"baseline": {}})
    assert str(result.evidence.intervals.units) == "48 patients with 95 rows"
    for site in SIZES:
        rows = script_projects.table_of(site)
        models = federated_average(3), federated_average(3, sites=[site])
        federated, local = ((rows[:, :3] @ slopes - rows[:, 3]) ** 2 for slopes in models)
        deviations = np.bincount(np.arange(len(rows)) // 2, federated - local - np.mean(federated - local))
        error = np.sqrt(deviations @ deviations * len(deviations) / (len(deviations) - 1)) / len(rows)
        comparison = result.evidence.baseline.sites[site]["loss"]
        assert (comparison.federated, comparison.local) == pytest.approx((federated.mean(), local.mean()), rel=1e-4)
        assert comparison.difference.standard_error == pytest.approx(error, rel=1e-3)
        assert log_of(tmp_path / "journal", site).count("preprocessing") == 2  # the baseline has its own directory


def test_a_journal_resumes_with_its_own_copy_of_the_project_but_not_with_other_data(tmp_path):
    file = project(tmp_path)
    assert cli.run(["sim", "run", str(file), "--out", str(tmp_path / "journal")]) == 0
    (tmp_path / "notes.txt").write_text("This file is no input.")
    fl.simulate(tmp_path / "journal", tmp_path / "journal")
    fl.simulate(file, tmp_path / "journal")
    np.testing.assert_allclose(final_model(tmp_path / "journal"), federated_average(3), atol=1e-6)
    (tmp_path / "sites" / "north" / "more.csv").write_text("1")
    with pytest.raises(fl.errors.JournalError, match="the data changed"):
        fl.simulate(file, tmp_path / "journal")
