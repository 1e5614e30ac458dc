"""Simulation results report problems that the metrics alone would hide."""

import json
from pathlib import Path

import pytest

from fl import cli
from fl.journal.event_log import load_state
from fl.report.summary import MAX_MESSAGES, NewWarnings, group_by_message
from tests.support.html_page import Page
from tests.support.studies import AGES, ILL, study, troubled_study

pytest.importorskip("torch")

NO_POSITIVE = "the evaluation set has no positive case"
SCALING = 'set data.scale = "all"'


@pytest.fixture
def fl(capsys, tmp_path, monkeypatch):
    """Run a command in a temporary directory, and return its status, stdout with single spaces, and stderr."""
    monkeypatch.chdir(tmp_path)

    def fl(*arguments):
        status = cli.run(list(arguments))
        printed = capsys.readouterr()
        return status, "\n".join(" ".join(line.split()) for line in printed.out.splitlines()), printed.err

    return fl


def test_the_result_names_untrained_sites_data_warnings_and_the_cause_of_an_undefined_metric(fl, tmp_path):
    status, out, err = fl("sim", "run", troubled_study(tmp_path), "--out", "a")
    assert status == 1
    assert {"auroc undefined", "never trained west", "data warnings 1, from north, south"} <= set(out.splitlines())
    assert f"fl: error: run run completed all rounds, but auroc is undefined: {NO_POSITIVE}" in err
    assert "warning: west never trained: column ill holds an unknown class" in err
    assert err.count("warning: north, south: ") == 1
    assert "not finite" not in out + err

    assert fl("run", "report", "a")[0] == fl("sim", "report", "a")[0] == 0
    for name in ("report.html", "simulation.html"):
        text = Page((tmp_path / "a" / name).read_text()).text
        assert "1 site never contributed to the model: west" in text
        assert "warning from north, south" in text
        assert NO_POSITIVE in text
        assert "diverged" not in text
        assert "not finite" not in text

    _, _, err = fl("sim", "compare", "a", "--metric", "auroc")
    assert f"a: auroc is undefined: {NO_POSITIVE}" in err
    assert "different places" not in err


def test_json_has_the_same_findings(fl, tmp_path):
    status, out, _ = fl("sim", "run", troubled_study(tmp_path), "--json")
    found = json.loads(out)
    assert (status, found["figures"]["auroc"], found["not_finite"]) == (1, None, [])
    assert (found["undefined"], found["never_trained"]) == ({"auroc": NO_POSITIVE}, ["west"])
    assert [warning["sites"] for warning in found["data_warnings"]] == [["north", "south"]]
    assert (found["split_method"], found["from_training"]) == ("hash", [])


def test_a_metric_without_evaluation_is_labelled_as_a_training_metric(fl, tmp_path):
    _, out, err = fl("sim", "run", study(tmp_path, "[evaluation]\nsites_every = 0\n"), "--out", "a")
    assert [line.rpartition(" ")[0] for line in out.splitlines()] == [
        "rounds",
        "training accuracy",
        "training loss",
        "journal",
    ]
    assert err.count(" rounds/s, training accuracy ") == err.count(" rounds/s, ") > 0
    assert fl("sim", "compare", "a")[1].startswith("variant seeds training accuracy ")
    assert json.loads(fl("sim", "run", "run.toml", "--json")[1])["from_training"] == ["accuracy", "loss"]


@pytest.mark.parametrize("keep", [False, True])
def test_the_best_round_is_named_with_its_model_or_the_setting_that_keeps_it(fl, tmp_path, keep):
    """All sites send the opposite of their updates, so every round is worse than the one before."""
    file = study(
        tmp_path, '[[hostile]]\nkind = "sign_flip"\nshare = 1.0\n' + "[journal]\nkeep_best = false\n" * (not keep)
    )
    _, out, _ = fl("sim", "run", file, "--out", "a")
    losses = [entry.evaluated["sites"].metrics["loss"] for entry in load_state(Path("a")).rounds.values()]
    assert losses[0] == min(losses)
    assert f"best round 1: loss {losses[0]:.4g} at the sites" in out
    model = "a/rounds/0001/model.safetensors"
    assert f"best model {model if keep else 'not kept; set journal.keep_best = true to keep it'}" in out
    assert Path(model).exists() == keep


def test_per_site_scaling_is_warned_about_and_labels_the_comparison(fl, tmp_path):
    file = study(tmp_path)
    assert SCALING in fl("sim", "run", file, "--out", "a", "--set", "data.scale=site")[2].splitlines()[0]
    assert SCALING not in fl("sim", "run", file, "--out", "b")[2]
    variants = json.loads(fl("sim", "compare", "a", "b", "--json")[1])["variants"]
    assert [variant["variant"] for variant in variants] == ["scale site", "scale all"]
    assert SCALING not in fl("sim", "run", file, "--set", "run.initial_model=b/rounds/0004/model.safetensors")[2]


def test_a_single_site_or_fixed_scaling_needs_no_warning(fl, tmp_path):
    alone = study(tmp_path / "alone", "[round]\nmin_online = 1\n", north=(AGES, ILL))
    for arguments in ([alone], [study(tmp_path), "--set", "task.scale={age = [50, 17]}"]):
        status, _, err = fl("sim", "run", *arguments)
        assert (status, "warning" in err) == (0, False)
        assert "cannot be exported" not in err


def test_runs_with_different_split_methods_are_different_variants_and_are_warned_about(fl, tmp_path):
    fl("sim", "run", study(tmp_path), "--out", "a")
    fl("sim", "run", "run.toml", "--out", "b", "--set", "evaluation.split=position")
    _, out, err = fl("sim", "compare", "a", "b")
    assert [line.split()[:2] for line in out.splitlines()[1:]] == [["split", "hash"], ["split", "position"]]
    assert "different train/evaluation split methods (hash: a; position: b)" in err


def test_data_inspect_and_sim_train_print_the_full_data_warning(fl, tmp_path):
    file = troubled_study(tmp_path)
    for command in (("data", "inspect"), ("sim", "train")):
        status, out, err = fl(*command, file, "--data", "sites/north")
        assert status == 0
        assert [
            line for line in (out + "\n" + err).splitlines() if line.startswith("warning: ") and "holds -1 " in line
        ]
        (warning,) = json.loads(fl(*command, file, "--data", "sites/north", "--json")[1])["warnings"]
        assert "holds -1 " in warning


def test_a_thousand_sites_with_one_warning_give_one_line_and_different_warnings_are_capped():
    new, same = NewWarnings(), group_by_message({f"s{number:03}": ["check age"] for number in range(1000)})
    assert new.lines(same) == ["s000, s001, s002, s003, s004, s005 and 994 more: check age"]
    assert new.lines(same) == []
    different = group_by_message({f"s{number}": [f"check x{number}"] for number in range(1000)})
    assert len(NewWarnings().lines(different)) == MAX_MESSAGES + 1
