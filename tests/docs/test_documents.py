"""Links resolve, and every page and example is listed in an index."""

import re

import pytest

from tests.support import pages


@pytest.mark.parametrize("page", pages.pages())
def test_every_link_resolves(page):
    dead = []
    for target, anchor in pages.links(page):
        path = (pages.ROOT / page).parent / target if target else pages.ROOT / page
        if not path.exists() or (anchor and anchor not in pages.anchors(path.relative_to(pages.ROOT))):
            dead.append(f"{target}#{anchor}")
    assert dead == []


def test_every_page_is_in_the_index():
    index = {(pages.ROOT / "docs" / target).resolve() for target, _ in pages.links("docs/README.md")}
    own = [page for page in pages.pages() if page.startswith("docs/") and page != "docs/README.md"]
    assert [page for page in own if (pages.ROOT / page).resolve() not in index] == []


def test_every_example_has_a_page_and_a_row_in_the_readme():
    rows = pages.read("README.md")
    for run_file in sorted((pages.ROOT / "examples").glob("*/run.toml")):
        assert run_file.with_name("README.md").is_file()
        assert f"examples/{run_file.parent.name}/" in rows


@pytest.mark.parametrize("page", pages.pages())
def test_no_page_contains_a_local_path(page):
    assert re.findall(r"/(?:tmp|work|root)/\S*", pages.read(page)) == []


def test_every_performance_figure_names_an_existing_benchmark():
    page, missing = pages.read("docs/reference/performance.md"), []
    for section in page.split("\n## ")[1:]:
        command = pages.ROOT / "benchmarks" / re.search(r"benchmarks.([a-z_]+)", section)[1]
        files = list(command.glob("*.py")) if command.is_dir() else [command.with_suffix(".py")]
        there = set(re.findall(r"\w+", "".join(file.read_text() for file in files)))
        missing += [name for name in re.findall(r"\(`(\w+)`", section) if name not in there]
    assert missing == []
