"""What a simulated app's journal and errors say about its sites is true."""

import pytest

from fl import cli
from fl.errors import ConfigError, RunError
from fl.journal.event_log import load_state
from fl.report.facts.gather import gather
from server.flower import fab
from simulations.app import simulate_app

CLIENT = """
@app.query()
@app.train()
@app.evaluate()
def answer(message, context):
    if "fail" in message.content:
        raise OSError
    scores = {f"class-{n}": 0.0 for n in range(100)}
    scores["accuracy" if message.metadata.message_type == "evaluate" else "loss"] = 0.5
    return Message(RecordDict({"metrics": MetricRecord(scores)}), reply_to=message)
"""


def test_a_strategy_that_waits_for_more_nodes_names_the_option(make_app):
    with pytest.raises(ConfigError, match="waits for 20 nodes, but the simulation has 3") as raised:
        simulate_app(make_app("FedAvg(min_available_nodes=20).start(grid, ArrayRecord(), 1)", CLIENT), sites=3)
    assert "--num-sites 20" in raised.value.hint


@pytest.mark.parametrize("ending", ["", "assert [r.has_content() for r in grid.pull_messages(ids)] == [True] * 9"])
def test_replies_that_the_app_reads_late_or_never_count_once_in_their_round(make_app, tmp_path, ending):
    main = f"""
        ids = []
        for _ in range(3):
            grid.send_and_receive(ask("query"))
            ids += grid.push_messages(ask())
        {ending}
    """
    simulate_app(make_app(main, CLIENT), sites=3, journal=tmp_path / "run")
    rounds = gather(tmp_path / "run").rounds
    assert [entry.survivors for entry in rounds] == [3] * 4
    answers = [answer for entry in rounds for answer in entry.answers]
    assert [(answer.outcome, answer.received_bytes > 0) for answer in answers] == [("answered", True)] * 18
    assert not any(entry.closed.missing for entry in load_state(tmp_path / "run").rounds.values())


def test_the_error_of_the_sites_precedes_its_consequence(make_app):
    app = make_app('grid.send_and_receive(ask(content=RecordDict({"fail": ConfigRecord()}))); {}["loss"]', CLIENT)
    with pytest.raises(RunError, match=r"^every site failed; site-1: OSError.*then the ServerApp raised KeyError"):
        simulate_app(app, sites=2)


def test_many_metrics_do_not_displace_the_loss_and_the_accuracy(make_app, tmp_path, capsys):
    app = make_app('grid.send_and_receive(ask()); grid.send_and_receive(ask("evaluate"))', CLIENT)
    assert cli.run(["sim", "run", str(app), "--num-sites", "1", "--out", str(tmp_path / "run")]) == 0
    entry = load_state(tmp_path / "run").rounds[1]
    assert entry.committed.metrics["loss"] == entry.evaluated["sites"].metrics["accuracy"] == 0.5
    assert "some metrics are not recorded" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("project", "cause"), [('name = "my_app!"', "name"), ('name = "a"\nlicense = {file = "LICENSE"}', "license")]
)
def test_an_app_that_cannot_be_built_is_simulated_with_a_warning(make_app, tmp_path, capsys, project, cause):
    file = make_app("pass", CLIENT) / "pyproject.toml"
    text = file.read_text().replace('name = "written"', f'{project}\ndependencies = ["flwr>=1.41.0"]')
    file.write_text(
        text.replace("publisher", 'fab-format-version = 1\nflwr-version-target = "1.41.0"\npublisher')
        if cause == "license"
        else text
    )
    with pytest.raises(ConfigError, match=f"^cannot build the Flower app in .*: .*{cause}"):
        fab.from_directory(file.parent)
    assert cli.run(["sim", "run", str(file.parent), "--num-sites", "1", "--out", str(tmp_path / "run")]) == 0
    assert "can be simulated, but not deployed" in capsys.readouterr().err
