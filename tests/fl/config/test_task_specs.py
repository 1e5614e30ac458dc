"""The declarations agree with the tasks, and no other code matches a task's name."""

import ast
import dataclasses
import re
from pathlib import Path
from pkgutil import resolve_name

import pytest

from fl.analyses import Analysis
from fl.config import task_specs
from fl.config.task_specs import ANALYSES, TASKS
from fl.runfile.privacy_defaults import STEPS

ROOT = Path(__file__).parents[3]
OWNERS = (Path(task_specs.__file__), ROOT / "fl/analyses", ROOT / "fl/tasks/builtin")

USES = {("selftest.py", "glm"), ("demo_run.py", "digits")}
"""The self-test and the demo each run one task."""

COMMON_WORDS = {"text", "images", "study"}
"""These have other meanings too, so they count only in a comparison with a task or a name."""

NAME = "|".join(TASKS)
ABOUT_TASK = re.compile(r"task|\bname\b")


def names_in_python(source):
    found = set()
    for node in ast.walk(ast.parse(source)) if re.search(f"[\"']({NAME})[\"']", source) else ():
        if isinstance(node, ast.Constant) and node.value in TASKS.keys() - COMMON_WORDS:
            found.add(node.value)
        elif isinstance(node, ast.Compare | ast.Match):
            names = {part.value for part in ast.walk(node) if isinstance(part, ast.Constant)} & COMMON_WORDS
            if names and ABOUT_TASK.search(ast.unparse(getattr(node, "subject", node))):
                found |= names
    return found


def names_in_template(source):
    found = set()
    for code in re.findall(r"{[{%].*?[%}]}", source, re.DOTALL):
        found |= set(re.findall(f"[\"']({NAME})[\"']", code)) - (set() if ABOUT_TASK.search(code) else COMMON_WORDS)
    for values in re.findall(r"enum: \[(.*?)\]", source):
        found |= set(re.findall(r"\w+", values)) & (TASKS.keys() - COMMON_WORDS)
    return found


def test_no_other_package_matches_the_name_of_a_task():
    """If this fails, declare a property in fl/config/task_specs.py, and ask for that."""
    readers = {".py": names_in_python} | dict.fromkeys((".html", ".yaml", ".tpl"), names_in_template)
    found = {
        (path.name, name)
        for package in ("fl", "server", "edge", "simulations", "helm")
        for path in (ROOT / package).rglob("*")
        if path.suffix in readers and not any(map(path.is_relative_to, OWNERS))
        for name in readers[path.suffix](path.read_text(encoding="utf-8"))
    }
    assert found == USES


@pytest.mark.parametrize(
    ("reader", "source", "expected"),
    [
        (names_in_python, 'kind in ("cox", "other")', {"cox"}),
        (names_in_python, 'LIMITS = {"gbdt": 1}', {"gbdt"}),
        (names_in_python, 'table["name"] != "text"', {"text"}),
        (names_in_python, 'match run.task:\n case "images": pass', {"images"}),
        (names_in_python, 'spec.kind == "text" or "such as glm"', set()),
        (names_in_template, '{% if found.analysis == "glm" %}<td class="text">', {"glm"}),
        (names_in_template, "items: {enum: [cox, custom]}", {"cox"}),
    ],
)
def test_each_form_of_a_match_is_found(reader, source, expected):
    assert reader(source) == expected


@pytest.mark.parametrize("name", TASKS)
def test_a_declaration_agrees_with_its_class(name):
    spec, cls = TASKS[name], resolve_name(TASKS[name].path)
    options = {field.name for field in dataclasses.fields(cls)}
    assert options >= {*spec.model_options, *(option for _, option, _ in spec.other_sizes)}
    assert STEPS.keys() >= {spec.model_size, *(size for size, _, _ in spec.other_sizes)}
    assert spec.standardises == ("scale" in options)
    assert issubclass(cls, Analysis) == (name in ANALYSES)
    if name in ANALYSES:
        assert cls.kind == name
        assert spec.has_model == (cls.predict is not Analysis.predict)
        assert bool(spec.why_not_private) == (cls.private_estimates is Analysis.private_estimates)
