"""Each ± of an evaluation says what it covers."""

from server.commands.query_result import print_evaluation


def printed(capsys, metrics, **more):
    model = {"rows": 200, "metrics": metrics, "sites": {}, **more}
    print_evaluation({"rows": 200, "models": [model], "sites": ["a"], "secure": True, "without": {}}, ["model 1"])
    return " ".join("".join(capsys.readouterr()).split())


def test_a_margin_is_that_of_the_privacy_noise_alone(capsys):
    output = printed(capsys, {"accuracy": 0.9, "loss": 0.3}, noise={"accuracy": 0.01, "loss": 0.02})
    assert "0.9000 ± 0.020" in output
    assert "± of accuracy, loss is a 95 % interval for the privacy noise only" in output


def test_no_margin_assumes_independent_rows(capsys):
    assert "±" not in printed(capsys, {"accuracy": 0.9, "loss": 0.3})
