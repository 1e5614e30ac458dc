"""Each ± of an evaluation says what it covers."""

from server.commands.query_result import print_evaluation


def printed(capsys, metrics, **more):
    model = {"rows": 200, "metrics": metrics, "sites": {}, **more}
    print_evaluation({"rows": 200, "models": [model], "sites": ["a"], "secure": True, "without": {}}, ["model 1"])
    return " ".join("".join(capsys.readouterr()).split())


def test_the_interval_of_the_accuracy_states_its_assumption(capsys):
    output = printed(capsys, {"accuracy": 0.9, "loss": 0.3})
    assert "± of accuracy is a 95 % interval for sampling error. It assumes independent rows" in output
    assert "noise" not in output


def test_the_two_meanings_under_privacy_are_distinguished(capsys):
    output = printed(capsys, {"accuracy": 0.9, "loss": 0.3}, noise={"accuracy": 0.01, "loss": 0.02})
    assert "for sampling error and privacy noise" in output
    assert "± of loss is a 95 % interval for the privacy noise only" in output


def test_a_result_without_an_interval_has_no_note(capsys):
    assert "±" not in printed(capsys, {"loss": 0.3})
