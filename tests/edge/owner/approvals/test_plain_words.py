"""A review is in words that an owner who does not program can read."""

import pytest

from edge.owner.approvals.review import execution
from edge.owner.approvals.study_code import visible
from fl.projects import script
from tests.support.cohort_site import GLM, TRAINING, CohortSite
from tests.support.console_seeds import SCRIPT, script_request


@pytest.fixture
def site(tmp_path, capsys):
    return CohortSite(tmp_path, capsys)


def test_a_script_has_its_files_name_and_its_placeholders_are_explained(site):
    shown = site.fl("study", "show", site.wait(**script_request(SCRIPT)))
    assert "the script «train.py»" in shown
    assert "{data} stands for the folder" in shown
    assert "{epochs} stands for the number of passes" in shown
    assert "__main__" not in site.fl("study", "list")
    assert set(execution._PLACEHOLDERS) == set(script.PLACEHOLDERS)


def test_a_review_names_a_scripts_pooled_values_and_its_study_does_not_depend_on_them(site):
    assert "Pooled values" not in site.fl("study", "show", site.wait(**script_request(SCRIPT)))
    request = script_request(f"from fedfleet_script import pooled\n{SCRIPT}")
    study = site.wait(**request)
    assert "Pooled values" in site.fl("study", "show", study)
    assert site.wait(**request | {"task": request["task"] | {"pooled": {"scale": {}}}}) == study


def test_a_plan_says_first_that_a_run_may_only_describe_the_data(site):
    plan = next(it for it in site.review(site.ask(TRAINING).id)["sections"] if it["key"] == "plan")
    assert "may only describe the data" in plan["statements"][0]["text"]


@pytest.mark.parametrize(
    "emoji", ["\U0001f469\u200d\u2695\ufe0f", "\U0001f469\U0001f3fd\u200d\U0001f52c", "\u2764\ufe0f"]
)
def test_an_emoji_stays_whole(emoji):
    assert visible(f"a {emoji} b") == f"a {emoji} b"


@pytest.mark.parametrize(
    "text", ["a\u200db", "\U0001f469\u200da", "a\ufe0f", "\u2764\ufe0f\ufe0f", "\u2764\u202e\u2764"]
)
def test_an_invisible_character_beside_an_emoji_is_still_escaped(text):
    assert "\\u" in visible(text)


@pytest.mark.parametrize(
    ("task", "options", "reason"),
    [
        (TRAINING, {"project": "other"}, "The dataset is not offered to its project."),
        (TRAINING | {"columns": ["age", "pid2"]}, {}, "It uses columns that the dataset does not offer: «pid2»."),
        (GLM, {}, "It runs kinds of analysis that the policy does not list: «glm»."),
        (GLM | {"filter": "age > 60"}, {}, "It selects or recodes records in ways that the dataset does not declare."),
    ],
)
def test_a_reason_names_no_key_of_a_file(site, task, options, reason):
    assert reason in site.review(site.wait(task, **options))["reasons"]
