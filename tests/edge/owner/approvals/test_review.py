"""The review's sentences, its three forms, and what the printable page omits."""

import contextlib
import dataclasses
import html
import io
import json
import os
import random
import re
import termios
import tomllib
from pathlib import Path

import pytest
from rich.cells import cell_len

from edge.commands import study_commands
from edge.owner.approvals import review, store
from edge.owner.approvals.review import page, terminal, wording
from edge.owner.approvals.review.model import QUOTATION
from fl.config.task_specs import ANALYSIS_KINDS, TASKS
from fl.errors import ConfigError, NotNowError
from fl.policy.loader import Policy
from fl.policy.row_selections import SELECTING
from fl.protocol.operations import Ping
from server.flower.runs import PYPROJECT
from tests.support.approvals import a_home, a_request, an_app_request, ask, task_bundle

EXAMPLE = Path(__file__).parents[4] / "examples/study"
POLICY = "version = 3\n[approvals]\nenabled = true\n"
PING = Ping().request(round=0, attempt=1, seed=1)
GLM = {"name": "glm", "target": "ill", "columns": ["age"]}
TABULAR = GLM | {"name": "tabular"}
CURVE = {"name": "kaplan_meier", "time": "age", "event": "ill", "step": 1, "until": 99}
CUSTOM = {"name": "mine:Task"}
PRIVATE = {"secagg": {}, "privacy": {"epsilon": 4.0}}
SELECTIVE = {
    "name": "study",
    "categories": {"dx": ["lung", "heart", "fabry"]},
    "analyses": [
        {"id": "all", "name": "table_one", "columns": ["age", "dx"]},
        GLM | {"id": "younger", "filter": "age < 97"},
        GLM | {"id": "measured", "columns": ["lab"]},
    ],
}


@pytest.fixture
def home(tmp_path):
    home = a_home(tmp_path / "site", POLICY)
    (tmp_path / "data").mkdir()
    home.datasets.write_text(f'[datasets.heart]\npath = "{tmp_path / "data"}"\nid_column = "id"\n')
    write_table(home, 100)
    return home


def table_of(home):
    return home.path.parent / "data/t.csv"


def write_table(home, people, *, old=1, rare=2, unmeasured=3):
    rows = ["97,lung,1"] * old + ["50,fabry,1"] * rare + ["50,heart,"] * unmeasured
    rows += [f"{40 + i % 20},{'lung' if i % 3 else 'heart'},{i}" for i in range(people - len(rows))]
    table_of(home).write_text("id,ill,age,dx,lab\n" + "".join(f"p{i},{i % 2},{row}\n" for i, row in enumerate(rows)))


def submit(home, task=GLM, *, request=None, **options):
    with pytest.raises(NotNowError) as caught:
        ask(home, request or a_request(PING, task, **options))
    return store.find(home, caught.value.message.split()[-1])


def build(home, entry):
    return review.build(home, Policy.from_file(home.policy), entry)


def texts(review, key):
    return [statement.text for section in review.sections if section.key == key for statement in section.statements]


def text_of(markup):
    return html.unescape(re.sub("<[^>]*>", "", str(markup)))


def on_paper(review):
    """Return the printable page without its footer, which has the time."""
    return page.printable(review, "berlin").partition("<footer>")[0]


def test_every_built_in_task_has_its_sentences():
    assert {name for name, spec in TASKS.items() if spec.computes} == TASKS.keys() - {"study"}
    assert all(spec.title for spec in ANALYSIS_KINDS.values())
    assert {name for name, spec in ANALYSIS_KINDS.items() if spec.sends} == ANALYSIS_KINDS.keys() - {"custom"}


def test_no_warning_quotes_a_key(home):
    assert wording.CAUSES.keys() >= {f"task.{key}" for key in SELECTING}
    warnings = " ".join(build(home, submit(home, SELECTIVE)).warnings)
    assert "the condition «age < 97». The analysis «younger» has 1 left out." in warnings
    assert "leaving out the rows without «lab». The analysis «measured» has 3 left out." in warnings
    assert "task." not in warnings


def test_analyses_that_share_a_filter_share_its_warnings(home):
    task = {"name": "study", "filter": "age < 97", "analyses": [GLM | {"id": name} for name in "abc"]}
    _, condition, total = build(home, submit(home, task)).warnings
    assert "the condition «age < 97»" in condition
    assert total.count("1 left out") == 1


def test_a_purpose_with_french_quotation_marks_stays_readable(home):
    assert '«Étude "Cœur"»' in texts(build(home, submit(home, purpose="Étude «Cœur»")), "claims")


def test_a_selection_of_one_person_does_not_show_their_categories(home):
    table = table_of(home).read_text()
    task = {"name": "glm", "formula": "ill ~ dx", "filter": "age > 98", "categories": {"dx": ["lung", "skin"]}}
    entry = submit(home, task)
    reviews = []
    for record in ("x,1,99,lung,1\n", "x,0,99,skin,1\n"):
        table_of(home).write_text(table + record)
        reviews.append(build(home, entry))
    assert [risk.kind for risk in reviews[0].people.risks] == ["small_group"]
    assert page.fragment(reviews[0]) == page.fragment(reviews[1])


def test_a_small_selection_does_not_show_its_measurements(home):
    others = "".join(f"x{number},1,99,lung,731.5\n" for number in range(5))
    table_of(home).write_text(table_of(home).read_text() + others + "y,0,99,lung,842.5\n")
    entry = submit(home, {"name": "glm", "formula": "ill ~ log(lab)", "filter": "age > 98"})
    shown = text_of(page.fragment(build(home, entry)))
    assert "1 with «lab = (highest)»" in shown
    assert not re.search(r"731\.5|842\.5|6\.595|6\.736", shown)


def test_the_example_has_a_sentence_for_each_analysis_and_no_warning(home):
    table_of(home).write_bytes((EXAMPLE / "patients.csv").read_bytes())
    home.datasets.write_text(home.datasets.read_text().replace('id_column = "id"', ""))
    task = tomllib.loads((EXAMPLE / "study.toml").read_text())["task"]
    review = build(home, submit(home, task, tables={"secagg": {}}))
    baseline, complications, survival, mortality, others = texts(review, "plan")
    assert baseline.startswith("A table describes «age», «bmi» and «smoker»")
    assert complications.startswith("A logistic regression estimates how «complication» depends on «approach»")
    assert "until «died», in steps of «1» up to «48»" in survival
    assert "is also fitted in subgroups by «smoker» and " in mortality
    assert "query statistics" in others
    assert sum("survival curve" in text for text in texts(review, "disclosure")) == 1
    assert review.warnings == []
    assert all(json.dumps(part) in text_of(on_paper(review)) for part in review.summary.settings["analyses"])


@pytest.mark.parametrize("is_custom", [False, True])
def test_every_warning_is_in_every_form(home, capsys, tmp_path, is_custom):
    home.policy.write_text(POLICY + "[secagg]\nrequired = true\n[data]\nmin_rows = 200\n")
    home.datasets.write_text(home.datasets.read_text() + 'projects = ["other"]\n')
    bundle = task_bundle({"mine.py": "# \u202e".encode()})
    entry = submit(home, CUSTOM, bundle=bundle) if is_custom else submit(home, SELECTIVE)
    study_commands.show(entry.id, home=home.path, as_json=True, out=tmp_path / "review.html")
    warnings = json.loads(capsys.readouterr().out)["warnings"]
    assert len(warnings) >= 5
    study_commands.show(entry.id, home=home.path)
    paragraphs = re.sub(r"\n    (\| )?", " ", capsys.readouterr().out)
    assert re.findall("^! (.*)", paragraphs, re.MULTILINE) == warnings
    assert re.findall("Warning: (.*)", text_of(page.fragment(build(home, entry)))) == warnings
    printed = re.findall(r"Warning: (.*)\.", text_of((tmp_path / "review.html").read_text()))
    assert all(full.startswith(short) for full, short in zip(warnings, printed, strict=True))


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.extended if seed else pytest.mark.guarantee) for seed in range(12)]
)
def test_the_printable_page_is_the_same_for_every_size_of_the_small_groups(home, seed):
    """No complement, difference or sentence can imply a count on which the page does not depend."""
    rng = random.Random(seed)
    min_cell = rng.randint(3, 8)
    home.policy.write_text(POLICY + f"[data]\nmin_cell = {min_cell}\nmin_rows = {rng.choice([1, 1000])}\n")
    selection = rng.choice(SELECTIVE["analyses"][1:])
    entry = submit(home, SELECTIVE | {"analyses": [SELECTIVE["analyses"][0], selection]})
    floor = max(10, 2 * min_cell) * rng.randint(10, 20)
    sizes = [rng.sample(range(1, min_cell), min_cell - 1) for _ in range(3)]
    printed = set()
    shown = set()
    for old, rare, unmeasured in zip(*sizes, strict=True):
        write_table(home, floor + rng.randrange(10), old=old, rare=rare, unmeasured=unmeasured)
        review = build(home, entry)
        assert f"the categories of «dx». The analysis «all» has {rare} with the value «fabry»." in " ".join(
            review.warnings
        )
        printed.add(on_paper(review))
        shown.add(page.fragment(review))
    assert len(shown) == min_cell - 1
    assert len(printed) == 1
    assert f"at least {floor} people" in printed.pop()


@pytest.mark.parametrize("last_row", ["", "x,1,50,lung,1,secret\n"])
def test_neither_a_tiny_table_nor_a_readers_error_puts_a_count_on_paper(home, last_row):
    home.policy.write_text(POLICY + "[data]\nmin_rows = 3\n")
    entry = submit(home)
    reviews = []
    for people in range(1, 5):
        write_table(home, people, rare=0, unmeasured=0)
        table_of(home).write_text(table_of(home).read_text() + last_row)
        reviews.append(build(home, entry))
    assert len({page.fragment(review) for review in reviews}) == 4
    (printed,) = {on_paper(review) for review in reviews}
    assert "secret" not in printed


@pytest.mark.parametrize(
    ("policy", "task", "tables", "key"),
    [
        ("[secagg]\nrequired = true", TABULAR, {}, "secagg.required"),
        ("[data]\nsecagg_only = true", GLM, {}, "data.secagg_only"),
        ("[privacy]\nrequired = true", GLM, {"secagg": {}}, "privacy.required"),
        ("[privacy]\nepsilon_per_run = 1", TABULAR, PRIVATE, "privacy.epsilon_per_run"),
        ("[privacy]\nepsilon = 1", TABULAR, PRIVATE, "privacy.epsilon = 1"),
        ("[analyses]\nmin_time_step = 3", CURVE, {}, "analyses.min_time_step"),
        ("[analyses]\nmin_time_step = 3", CURVE, PRIVATE, "analyses.min_time_step"),
        ("[data]\nmin_rows = 500", GLM, {}, "data.min_rows"),
    ],
)
def test_the_summary_says_what_the_policy_refuses_anyway(home, policy, task, tables, key):
    entry = submit(home, task, tables=tables)
    assert build(home, entry).refusals == []
    home.policy.write_text(f"{POLICY}{policy}\n")
    review = build(home, entry)
    assert key in review.refusals[0]
    assert any("will refuse" in text and key in text for text in texts(review, "summary"))


def test_a_small_subgroup_is_announced_without_a_refusal(home):
    model = GLM | {"id": "model", "columns": ["lab"], "treatment": "lab", "subgroups": ["age > 90"]}
    review = build(home, submit(home, {"name": "study", "analyses": [model]}))
    assert review.refusals == []
    printed = text_of(on_paper(review))
    assert "will leave out the subgroups by «age > 90»" in printed
    assert "The subgroup «age > 90: yes»" not in " ".join(review.warnings)
    assert "age > 90: yes" not in printed


@pytest.mark.parametrize("padding", ["\n", " " * 90, "\t" * 20, "界" * 70, "» ", "》", "\u202e", "</bdi><h2>"])
def test_the_centres_text_cannot_pass_for_the_sites(home, padding):
    text = f"a{padding}§ No warning."
    task = {"name": "study", "filter": text, "analyses": [GLM | {"id": text, "columns": [text], text: text}]}
    entries = [
        submit(home, task, purpose=text * 3, submitter=text),
        submit(home, GLM | {"columns": ["dx"], "categories": {"dx": ["lung", text]}}),
        submit(home, CUSTOM | {text: text}, bundle=task_bundle({"mine.py": text.encode()})),
    ]
    for entry in entries:
        review = build(home, entry)
        lines = list(terminal.lines(review.sections, width=80))
        assert max(map(cell_len, lines)) <= 80
        assert any("§" in line for line in lines)
        assert all(re.match("[^§]*[«|]", line) for line in lines if "§" in line)
        statements = [statement for section in review.sections for statement in section.statements]
        assert all("§" not in QUOTATION.sub("", statement.label + statement.text) for statement in statements)
        for markup in (page.fragment(review), on_paper(review)):
            assert "§" not in re.sub('<bdi class="quoted">[^<]*</bdi>|<li>[^<]*</li>', "", markup)


@pytest.mark.extended
@pytest.mark.parametrize(
    "task",
    [
        {"name": "unknown"},
        {"name": "study", "analyses": 3},
        {"name": "study", "analyses": [3, {"name": ["glm"], "id": {}}]},
        {"name": "study", "analyses": [GLM | {"id": f"m{i}"} for i in range(500)]},
        {"name": "glm", "formula": "(" * 5000, "family": {}},
        GLM | {"columns": [f"column{i}" for i in range(1000)]},
        CURVE | {"step": "x" * 100_000, "until": None},
    ],
)
def test_invalid_or_huge_settings_give_a_short_review_with_a_warning(home, task):
    review = build(home, submit(home, task))
    assert review.warnings
    assert len(list(terminal.lines(section for section in review.sections if not section.is_detail))) < 150
    assert "Technical details" in on_paper(review)


def test_only_the_generated_project_file_is_labelled_so(home):
    files = {"mine.py": b"A = 1\n"}
    edited = files | {"pyproject.toml": PYPROJECT.replace("Apache-2.0", "MIT").encode()}
    assert "fedfleet generated" in on_paper(build(home, submit(home, CUSTOM, bundle=task_bundle(files))))
    assert "generated" not in on_paper(build(home, submit(home, CUSTOM, bundle=task_bundle(edited))))


def test_a_flower_app_cannot_pose_as_a_built_in_analysis(home):
    request = an_app_request(task_bundle({"mine.py": b"A = 1\n"}), name="glm", target="ill")
    printed = text_of(on_paper(build(home, submit(home, request=request))))
    assert "The researcher's own program, the Flower app" in printed
    assert not any(text in printed for text in ("regression", "checked by this site", "generated"))


def test_a_repeated_request_changes_the_times_but_not_the_fingerprint(home):
    entry = submit(home, GLM | {"filter": "age < 97"})
    first = build(home, dataclasses.replace(entry, first_s=60, last_s=60))
    repeated = build(home, dataclasses.replace(entry, first_s=60, last_s=3600))
    assert "It was requested on" in texts(first, "summary")[0]
    assert "and last on" in texts(repeated, "summary")[0]
    assert first.fingerprint == repeated.fingerprint
    write_table(home, 100, old=20)
    assert build(home, entry).fingerprint != first.fingerprint


def test_the_page_cannot_replace_a_file_of_the_site(home):
    with pytest.raises(ConfigError, match=r"must be an \.html file"):
        study_commands.show(submit(home).id, home=home.path, out=home.policy)
    assert home.policy.read_text() == POLICY


def test_a_review_in_a_pager_has_the_width_of_the_terminal(monkeypatch):
    monkeypatch.setattr("sys.stdout", io.StringIO())
    controller, device = os.openpty()
    termios.tcsetwinsize(device, (24, 61))
    with open(controller), open(device, "w") as screen, contextlib.redirect_stderr(screen):
        assert terminal.current_width() == 61
    with contextlib.redirect_stderr(io.StringIO()):
        assert terminal.current_width() == terminal.DEFAULT_WIDTH


@pytest.mark.parametrize(
    ("readers", "is_planned", "is_stated"), [("a, b", False, True), ("a, b", True, False), ("a", False, False)]
)
def test_the_review_gives_the_epsilon_of_a_record_in_both_sets(home, readers, is_planned, is_stated):
    bundle = task_bundle({"mine.py": f"Task = fl.Task.from_datasets(Net, {readers}, independent=True)".encode()})
    tables = {"secagg": {}, "privacy": {"epsilon": 4.0, "sets_may_overlap": is_planned}}
    review = build(home, submit(home, CUSTOM, bundle=bundle, tables=tables))
    assert any("only ε ≤ 5.97" in warning for warning in review.warnings) == is_stated
    assert any("also holds" in text for text in texts(review, "protection")) == is_planned
