"""The run list, the comparison, and tags and notes through the dashboard, the API and the commands."""

import csv
import html
import itertools
import json
import re

import numpy as np
import pytest
from sqlalchemy import select

from fl.errors import InputError
from fl.report.render.page import asset
from fl.runfile import RunConfig
from server import web
from server.client import Client
from server.commands.run import exports, run_list
from server.store import metric_summaries
from server.store.tables import Audit, Metric
from tests.server.web.test_pages import sign_in
from tests.support import control_planes
from tests.support.forms import differences, open_form
from tests.support.html_page import Page

DIGITS = '[task]\nname = "digits"\n'
NUM_RUNS = 53
TABLES = {
    2: {"training": {"learning_rate": 0.5}, "secagg": {"clip": 3.0}, "run": {"name": "renamed"}},
    3: {"run": {"initial_model": "/srv/old/runs/first/model.safetensors"}},
    4: {"run": {"initial_model": "/srv/new/runs/first/model.safetensors"}},
    5: {"evaluation": {"best_by": "loss"}},
    6: {"round": {"wait_s": 60.0}},
    8: {"secagg": {"count_rows": False}},
    9: {"secagg": {}},
}


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory, store_backend):
    """Run ``n`` ends with an accuracy of ``100 - n`` percent after a peak of ``n + 40``; run 7 diverges."""
    made = control_planes.create(tmp_path_factory.mktemp("centre"), access={"writes_per_minute": 1e6})
    web.install(made.app)
    with made.store.write() as session:
        for number in range(1, NUM_RUNS + 1):
            config = RunConfig.from_dict({"task": {"name": "digits"}, **TABLES.get(number, {})}).to_dict()
            session.add(control_planes.a_run(f"digits-{number}", state="completed", config=json.dumps(config)))
            session.flush()
            for at, value in enumerate((number + 40, float("inf") if number == 7 else 100 - number), 1):
                session.add(Metric(run=number, place="sites", name="accuracy", round=at, value=value / 100))
            if number != 2:
                session.add(Metric(run=number, place="training", name="[/x]<i>", round=1, value=number))
            metric_summaries.rebuild(session, number)
        session.add(
            control_planes.a_run("stats", state="completed", config=json.dumps({"measure": {"question": "statistics"}}))
        )
    yield made
    made.store.close()


@pytest.fixture(scope="module")
def client(control_plane):
    with Client(
        "https://fl.example.org", control_planes.LOCAL_TOKEN, transport=control_plane.client()._transport
    ) as made:
        yield made


def names_in(text):
    return re.findall(r'aria-label="Compare ([^"]+)"', text)


def link(text, label):
    return html.unescape(re.search(rf'<a href="([^"]+)"[^>]*>{label}', text)[1])


# ---- the list ----


def test_a_column_sorts_all_pages_and_a_second_click_reverses_it(control_plane):
    browser = control_plane.client()
    first = browser.get(link(browser.get("/runs?project=default").text, "Accuracy")).text
    second = browser.get(link(first, "Next page")).text
    ranked = [f"digits-{number}" for number in range(1, NUM_RUNS + 1) if number != 7]
    assert names_in(first) + names_in(second) == [*ranked, "digits-7"]
    assert "Accuracy last, at sites" in Page(first).text
    assert 'aria-sort="descending"' in first
    assert "not finite" in second
    assert names_in(browser.get(link(second, "Accuracy")).text) == ranked[::-1][:50]


def test_tabs_separate_training_from_queries_but_a_search_finds_both(control_plane):
    text = control_plane.client().get("/runs?project=default").text
    assert f"Training {NUM_RUNS} Analyses 0 Evaluations 0 Queries 1 All {NUM_RUNS + 1}" in Page(text).text
    assert "stats" not in names_in(text)
    assert names_in(control_plane.client().get(link(text, "Queries")).text) == ["stats"]
    assert names_in(control_plane.client().get("/runs?text=stat").text) == ["stats"]


def test_chosen_columns_replace_the_default_ones(control_plane):
    text = control_plane.client().get("/runs", params={"metric": "training/[/x]<i>", "value": "best"}).text
    assert "status [/x]<i> best, in training project" in Page(text).text


def test_the_command_sorts_by_the_best_value_and_is_unchanged_without_options(client, capsys):
    options = {"state": "", "project": "default", "limit": 2, "as_json": False}
    run_list.list_runs(client, **options, sort="accuracy", best=True, metrics=["[/x]<i>", "f1"])
    out, err = capsys.readouterr()
    assert re.search(r"best sites/accuracy +best training/\[/x]<i>", out)
    assert re.findall(r"(digits-\d+) .* (\d+\.0) %", out) == [("digits-1", "99.0"), ("digits-2", "98.0")]
    assert "no listed run has the metric f1" in err
    run_list.list_runs(client, **options)
    assert capsys.readouterr().out.splitlines()[0].split() == ["run", "project", "state", "rounds", "by"]


# ---- tags and notes ----


def audited(control_plane, name):
    with control_plane.store.read() as session:
        rows = session.scalars(select(Audit).where(Audit.subject == name).order_by(Audit.number))
        return [(row.action, json.loads(row.after)) for row in rows]


def test_tags_and_note_of_a_submission_are_audited_and_stay_out_of_its_files(control_plane, client):
    name = client.start_run(file=DIGITS, project="other", tags=["Zebra", "keep"], note="a zebra\r\nwas here ")
    row = client.run(name).row
    assert (row.tags, row.note) == (("keep", "zebra"), "a zebra\nwas here")
    assert audited(control_plane, name)[0][1]["tags"] == ["keep", "zebra"]
    files = [path.read_bytes() for path in (control_plane.actions.home.runs / name).rglob("*") if path.is_file()]
    assert files
    assert not any(b"zebra" in content.lower() for content in files)


def test_each_change_is_audited_once(control_plane, client, capsys):
    for _ in range(2):
        run_list.tag(client, "11", ["b", "a"], [], as_json=False)
        run_list.note(client, "11", "[red]x :smile:", as_json=False)
    assert client.tag_run("11", "cd", remove=["a", "absent"]).tags == ("b", "cd")
    assert client.set_run_note("11", "").note == ""
    assert capsys.readouterr().out == "a b\n[red]x :smile:\n" * 2
    assert audited(control_plane, "digits-11") == [
        ("run.tag", {"tags": ["a", "b"]}),
        ("run.note", {"note": "[red]x :smile:"}),
        ("run.tag", {"tags": ["b", "cd"]}),
        ("run.note", {"note": ""}),
    ]


@pytest.mark.parametrize(
    ("tags", "note", "message"),
    [
        (["two words"], "", "not a valid tag"),
        (["x" * 64], "", "not a valid tag"),
        ([f"t{number}" for number in range(21)], "valid", "21 tags, but the limit is 20"),
        (["valid"], "x" * 2001, "2001 characters"),
        (["valid"], "a\x1b[2J", "U\\+001B at position 2"),
    ],
)
def test_an_invalid_tag_or_note_changes_nothing(control_plane, client, tags, note, message):
    before = sorted(control_plane.actions.home.runs.glob("*"))
    with pytest.raises(InputError, match=message):
        client.start_run(file=DIGITS, tags=tags, note=note)
    answer = control_plane.client().patch("/api/v1/runs/12", json={"add_tags": tags, "note": note})
    assert (answer.status_code, bool(re.search(message, answer.text))) == (422, True)
    assert (client.run("12").row.tags, client.run("12").row.note) == ((), "")
    assert sorted(control_plane.actions.home.runs.glob("*")) == before


def test_the_form_applies_only_its_own_changes_and_keeps_invalid_input(control_plane, client):
    browser = sign_in(control_plane, "tina")
    client.tag_run("13", ["old"])
    client.set_run_note("13", "one\ntwo")
    form = open_form(browser, "/runs/13/tags", "/runs/digits-13/tags").filled(note="one\r\ntwo")
    client.tag_run("13", ["keep"])
    client.set_run_note("13", "<b>by another user</b>")
    stale = form.filled(note="my draft").send(browser).text
    assert (differences(stale), "my draft" in stale) == ({"Note": ("one\ntwo", "<b>by another user</b>")}, True)
    refused = open_form(browser, "/runs/13/tags", "/runs/digits-13/tags").filled(tags="<b>", note="my draft").send(browser)
    assert (refused.status_code, "my draft" in refused.text) == (422, True)
    assert form.filled(tags="New, lr=0.1").send(browser).status_code == 303
    assert "keep lr=0.1 new <b>by another user</b>" in Page(browser.get("/runs?tag=new").text).text
    form = open_form(browser, "/runs/new", "/runs/new").filled(file=DIGITS, tags="form", note="n")
    assert form.send(browser).status_code == 303
    assert [row.note for row in client.runs(tag="form")] == ["n"]


def test_a_csv_export_has_tags_and_note_as_text(client, tmp_path):
    client.tag_run("14", ["a", "b"])
    client.set_run_note("14", "=1+1\nsecond line")
    exports.write([exports.fetch_run(client, name) for name in ("14", "15")], "csv", tmp_path / "a", "", as_json=False)
    with (tmp_path / "a").open(newline="") as lines:
        found = {(row["run"], row["tags"], row["note"]) for row in csv.DictReader(lines)}
    assert found == {("digits-14", "a b", "'=1+1\nsecond line"), ("digits-15", "", "")}


# ---- the comparison ----


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (["1", "2"], ("secagg", "secagg.clip", "training.learning_rate")),
        (["1", "3"], ("run.initial_model",)),
        (["3", "4"], ()),
        (["1", "5"], ()),
        (["1", "6"], ("round.wait_s",)),
        (["1", "9"], ("secagg",)),
        (["1", "8"], ("secagg", "secagg.count_rows")),
        (["8", "9"], ("secagg.count_rows",)),
    ],
)
def test_differences_omit_names_defaults_and_state_directories(client, names, expected):
    found = client.compare(names)
    assert found.differences == expected
    assert found.all_settings["training.epochs"] == ("1", "1")


def test_a_run_keeps_its_colour_in_a_chart_that_another_run_is_missing_from(control_plane):
    text = control_plane.client().get("/compare?run=2&run=53&run=7").text
    legends = [re.findall(r'k-run(\d)"></i>#(\d+)', part) for part in re.findall(r'class="legend">.*?</ul>', text)]
    assert legends == [[("0", "2"), ("1", "53"), ("2", "7")], [("1", "53"), ("2", "7")]]
    assert "last, evaluation at the sites 98.0 % 47.0 % not finite" in Page(text).text
    assert "best, evaluation at the sites 98.0 % 93.0 % 47.0 %" in Page(text).text
    assert "<mark>98.0 %</mark>" in text


def test_a_long_curve_is_downsampled_without_losing_its_end_or_a_short_run(control_plane):
    with control_plane.store.write() as session:
        for run, rounds in ((20, 600), (21, 3)):
            session.add_all(Metric(run=run, place="centre", name="f1", round=at + 1, value=at) for at in range(rounds))
            metric_summaries.rebuild(session, run)
    page = Page(control_plane.client().get("/compare?run=20&run=21").text)
    hover = max((json.loads(script) for script in page.scripts), key=lambda data: len(data["x"]))
    long, short = ([text for text in row[2] if text] for row in hover["rows"])
    assert (long, short) == ([*map(str, range(0, 600, 4)), "599"], ["0", "1", "2"])
    assert "long runs are downsampled" in page.text


def test_the_picker_keeps_a_selection_that_is_too_large_or_older_than_its_list(control_plane):
    answer = control_plane.client().get("/compare", params={"run": list(range(1, 12))})
    checked = [each["value"] for each in Page(answer.text).of("input") if "checked" in each]
    assert (answer.status_code, checked) == (422, [f"digits-{number}" for number in range(1, 12)])
    assert "at most 10 can be compared" in answer.text


# ---- the palette ----

VISION = {
    "normal": np.eye(3),
    "protanopia": [[0.152286, 1.052583, -0.204868], [0.114503, 0.786281, 0.099216], [-0.003882, -0.048116, 1.051998]],
    "deuteranopia": [[0.367322, 0.860646, -0.227968], [0.280085, 0.672501, 0.047413], [-0.011820, 0.042940, 0.968881]],
    "tritanopia": [[1.255528, -0.076749, -0.178779], [-0.078411, 0.930809, 0.147602], [0.004733, 0.691367, 0.303900]],
}
"""Matrices on linear RGB, from Machado, Oliveira and Fernandes (2009), at severity 1."""


def linear_rgb(colour):
    rgb = np.array(list(bytes.fromhex(colour))) / 255
    return np.where(rgb <= 0.04045, rgb / 12.92, ((rgb + 0.055) / 1.055) ** 2.4)


def oklab(rgb):
    """Ottosson's Oklab, scaled so that black and white are 100 apart."""
    to_lms = [
        [0.41222147, 0.53633254, 0.05144599],
        [0.2119035, 0.68069955, 0.10739696],
        [0.08830246, 0.28171884, 0.6299787],
    ]
    to_lab = [
        [0.21045426, 0.79361779, -0.00407205],
        [1.9779985, -2.42859221, 0.45059371],
        [0.02590404, 0.78277177, -0.80867577],
    ]
    return 100 * (to_lab @ np.cbrt(to_lms @ np.clip(rgb, 0, 1)))


@pytest.mark.parametrize("theme", [0, 1], ids=["light", "dark"])
def test_the_colours_of_ten_runs_contrast_with_the_page_and_differ_for_colour_blind_readers(theme):
    css = asset("static/runs.css", "server.web")
    colours = [linear_rgb(re.findall(rf"--run{number}: #(\w+)", css)[theme]) for number in range(10)]
    patterns = [re.search(rf"--k: var\(--run{number}\);(.*?)}}", css)[1] for number in range(10)]
    card = linear_rgb(re.findall(r"--card: #(\w+)", asset("page.css"))[theme])
    for colour in colours:
        darker, lighter = sorted(each @ [0.2126, 0.7152, 0.0722] + 0.05 for each in (colour, card))
        assert lighter / darker >= 3  # WCAG's minimum for graphics
    for (vision, matrix), (a, b) in itertools.product(VISION.items(), itertools.combinations(range(10), 2)):
        distance = np.linalg.norm(oklab(matrix @ colours[a]) - oklab(matrix @ colours[b]))
        assert distance >= (14 if vision == "normal" or patterns[a] == patterns[b] else 8), (vision, a, b)
