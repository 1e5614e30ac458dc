"""``fl run`` and the dashboard show a run's summary, which the scheduler makes from its journal."""

import json
import re

import pytest
import typer

from fl import cli
from fl.errors import RunError
from fl.journal.event_log import load_config
from server import web
from server.client import Client
from server.client.client import Event
from server.commands.run import offline, run_client
from server.scheduler.ingest import Ingest
from tests.support import control_planes
from tests.support.html_page import Page
from tests.support.studies import study, troubled_study

pytest.importorskip("torch")

UNDEFINED = "auroc is undefined: the evaluation set has no positive case"


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    """A centre with the journals of three simulated runs, ingested as those of deployed runs are."""
    folder = tmp_path_factory.mktemp("centre")
    control_plane = control_planes.create(folder)
    web.install(control_plane.app)
    runs = {
        "troubled": [troubled_study(folder / "troubled"), "--set", "data.scale=site"],
        "plain": [plain := study(folder / "plain"), "--set", "evaluation.sites_every=2", "--set", "data.scale=site"],
        "other": [plain, "--set", "evaluation.sites_every=2"],
    }
    runs["other"] += ["--set", "evaluation.split=position"]
    for name, arguments in runs.items():
        journal = folder / "runs" / name
        cli.run(["sim", "run", *arguments, "--out", str(journal), "--json"])
        with control_plane.store.write() as session:
            session.add(run := control_planes.a_run(name, state="completed", config=json.dumps(load_config(journal))))
        ingest = Ingest(run.number, journal, 0, is_secure=False)
        while records := ingest.more():
            with control_plane.store.write() as session:
                ingest.write(session, records)
            ingest.done(records)
    with Client(
        "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=control_plane.client()._transport
    ) as client:
        client.control_plane, client.folder = control_plane, folder
        yield client
    control_plane.store.close()


def test_following_a_run_ends_with_its_findings(client, monkeypatch, capsys):
    monkeypatch.setattr(client, "events", lambda **_: (Event("alive", {}) for _ in range(3)))
    with pytest.raises(RunError, match=UNDEFINED):
        run_client.follow(client, "troubled", None, follow=True, as_json=False)
    err = capsys.readouterr().err
    assert err.count("auroc undefined") == 4
    assert err.count("warning: north, south: ") == 1
    assert "never trained: west\n" in err
    assert "best round: 4: loss " in err


@pytest.mark.parametrize("is_running", [True, False])
def test_show_prints_the_summary_with_and_without_a_control_plane(client, capsys, is_running):
    def show(as_json):
        if is_running:
            run_client.show(client, "troubled", as_json=as_json)
        else:
            offline.show(client.folder, "troubled", as_json=as_json)

    with pytest.raises(RunError, match=UNDEFINED):
        show(as_json=False)
    printed = capsys.readouterr()
    assert ["never", "trained", "west"] in [line.split() for line in printed.out.splitlines()]
    assert 'data.scale = "all"' in printed.err
    assert "warning: north, south: " in printed.err
    with pytest.raises(typer.Exit):
        show(as_json=True)
    found = json.loads(capsys.readouterr().out)
    assert (found["never_trained"], list(found["undefined"])) == (["west"], ["auroc"])
    assert (found["best"]["round"], found["best"]["kept"]) == (4, True)


def test_a_round_without_an_evaluation_is_marked_as_measured_in_training(client, capsys):
    offline.show(client.folder, "plain", as_json=False)
    rounds = [line for line in capsys.readouterr().out.splitlines() if "2/2" in line]
    assert [line.count("(training)") for line in rounds] == [2, 0, 2, 0]


def test_compare_lists_only_real_differences_and_warns_about_the_split(client, capsys):
    run_client.compare(client, ["plain", "other"], as_json=False)
    out, err = capsys.readouterr()
    assert re.findall(r"\b(?:data|evaluation)\.\w+", out) == ["data.scale", "evaluation.split"]
    assert "different train/evaluation split methods (position: other; hash: plain)" in err


def test_a_run_that_ended_before_summaries_were_stored_counts_as_split_by_position(client):
    with client.control_plane.store.write() as session:
        session.add(control_planes.a_run("old", state="completed", rounds_done=3))
    assert client.run("old").summary is None
    assert client.compare(["old", "other"]).warnings == ()
    assert "position: old" in client.compare(["old", "plain"]).warnings[0]


def test_the_dashboard_shows_the_summary(client):
    browser = client.control_plane.client()
    text = Page(browser.get("/runs/troubled").text).text
    for words in (
        "Best round",
        "never contributed to the model: west",
        "warning from north, south",
        "auroc is undefined",
    ):
        assert words in text
    assert "not finite" not in text
    text = Page(browser.get("/compare?run=troubled&run=other").text).text
    assert "different train/evaluation split methods" in text
    assert "undefined" in text
