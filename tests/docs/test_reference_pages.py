"""The reference pages match the code."""

import ast
import dataclasses
import pkgutil
import re

import pytest

from docs import make_reference
from fl import errors
from fl.config import field_docs
from fl.flower.grid.grid_sites import FAILURES
from fl.runfile import RunConfig
from fl.strategies.registry import STRATEGIES
from fl.tasks import registry
from tests.support import pages


def test_the_generated_parts_are_fresh():
    assert not make_reference.stale(), "run python docs/make_reference.py"


def test_a_change_of_the_code_makes_a_page_stale(monkeypatch):
    monkeypatch.setitem(make_reference.FIELDS, "site", "something else")
    assert [path.name for path in make_reference.stale()] == ["journal.md"]


def test_an_event_field_without_a_meaning_is_refused(monkeypatch):
    monkeypatch.delitem(make_reference.FIELDS, "site")
    with pytest.raises(ValueError, match=r"describe these in FIELDS of .*: site"):
        make_reference.stale()


def test_every_key_of_a_run_file_has_a_docstring():
    for field in dataclasses.fields(RunConfig):
        assert field.name in field_docs(RunConfig)


@pytest.mark.parametrize("name", sorted(registry.BUILT_IN))
def test_a_task_has_each_option_in_its_section_or_in_the_shared_one(name):
    task = pkgutil.resolve_name(registry.BUILT_IN[name])
    section = pages.read(f"docs/reference/run-file.md#{name}")
    rows = re.findall(r"^\| `.*", section, re.MULTILINE)
    if "(#options-for-reading-tables)" in section:
        shared_section = pages.read("docs/reference/run-file.md#options-for-reading-tables")
        shared_rows = re.findall(r"^\| `.*", shared_section, re.MULTILINE)
        assert set(rows).isdisjoint(shared_rows)
        rows += shared_rows
    documented = {row.split("`")[1] for row in rows}
    assert documented == {row[0].strip("`") for row in make_reference._key_rows(task)}


def test_every_exit_status_is_in_the_table():
    page = pages.read("docs/reference/exit-status.md")
    in_table = {int(status) for status in re.findall(r"^\| (\d+) \|", page, re.MULTILINE)}
    classes = [cls for cls in vars(errors).values() if isinstance(cls, type) and issubclass(cls, errors.FLError)]
    assert {cls.exit_status for cls in classes} | {0, 130} <= in_table


def test_every_code_of_a_failed_reply_is_documented():
    sources = [
        path.read_text()
        for folder in ("aggregation", "flower", "journal", "worker", "workflows")
        for path in (pages.ROOT / "fl" / folder).glob("*.py")
    ]
    codes = set(FAILURES.values())
    for source in sources:
        codes.update(re.findall(r'UnusableError\("(\w+)"', source))
        for call in ast.walk(ast.parse(source)):
            # The code of any other exception is not part of a reply.
            if isinstance(call, ast.Call) and not ast.unparse(call.func).endswith("Error"):
                for keyword in call.keywords:
                    codes.update(re.findall(r"^code='(\w+)'", ast.unparse(keyword)))
    assert "not_finite" in codes
    page = pages.read("docs/reference/journal.md")
    assert [code for code in sorted(codes) if f"`{code}`" not in page] == []


def test_the_strategies_page_has_every_strategy_with_its_defaults():
    page = pages.read("docs/reference/strategies.md")
    for name, cls in STRATEGIES.items():
        section = page.partition(f"### `{name}`")[2].partition("\n### ")[0]
        documented = dict(re.findall(r"^\| `(\w+)` \| (\S*) ?\|", section, re.MULTILINE))
        fields = {field.name: field.default for field in dataclasses.fields(cls)}
        assert documented.keys() == fields.keys(), name
        for key, default in fields.items():
            assert documented[key] == ("" if default is None else str(default).lower()), f"{name}.{key}"
