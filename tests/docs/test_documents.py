"""Links resolve, and every page and example is listed in an index."""

import ast
import re

import pytest

from tests.support import pages

INDEXES = ("docs/README.md", "docs/design/README.md")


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
    notes = {(pages.ROOT / "docs/design" / target).resolve() for target, _ in pages.links("docs/design/README.md")}
    own = [page for page in pages.pages() if page.startswith("docs/") and page not in INDEXES]
    assert [page for page in own if (pages.ROOT / page).resolve() not in index | notes] == []
    assert [path for path in index if path.parent.name == "design"] == []


def test_every_example_has_a_page_and_a_row_in_the_index():
    rows = pages.read("examples/README.md")
    for run_file in sorted((pages.ROOT / "examples").glob("*/run.toml")):
        assert run_file.with_name("README.md").is_file()
        assert f"({run_file.parent.name}/README.md)" in rows


def test_every_earlier_address_redirects_to_a_page_that_exists():
    tree = ast.parse(pages.read("docs/site_hooks.py"))  # importing it needs MkDocs
    (moved,) = [it.value for it in tree.body if isinstance(it, ast.Assign) and ast.unparse(it.targets[0]) == "MOVED"]
    for earlier, target in ast.literal_eval(moved).items():
        page, _, section = target.partition("#")
        assert f"docs/{earlier}.md" not in pages.pages()
        assert section in ["", *pages.anchors(f"docs/{page}.md")], target


def test_every_page_that_the_code_names_exists():
    folders = ("fl", "server", "edge", "simulations", "helm", "examples")
    suffixes = (".py", ".html", ".toml", ".yaml", ".tpl", ".txt")
    files = [path for name in folders for path in (pages.ROOT / name).rglob("*") if path.suffix in suffixes]
    named = {found for path in files for found in re.findall(r"docs/([\w/-]+\.md)#?([\w-]*)", path.read_text())}
    assert len(named) > 10
    assert [page for page, _ in named if f"docs/{page}" not in pages.pages()] == []
    assert [(page, part) for page, part in named if part and part not in pages.anchors(f"docs/{page}")] == []


@pytest.mark.parametrize("page", pages.pages())
def test_no_page_contains_a_local_path(page):
    assert re.findall(r"/(?:tmp|work|root)/\S*", pages.read(page)) == []


@pytest.mark.parametrize("page", ["docs/reference/performance.md", "benchmarks/README.md"])
def test_every_performance_figure_names_an_existing_benchmark(page):
    missing = []
    for section in pages.read(page).split("\n## ")[1:]:
        command = pages.ROOT / "benchmarks" / re.search(r"benchmarks.([a-z_]+)", section)[1]
        files = list(command.glob("*.py")) if command.is_dir() else [command.with_suffix(".py")]
        there = set(re.findall(r"\w+", "".join(file.read_text() for file in files)))
        missing += [name for name in re.findall(r"\(`(\w+)`", section) if name not in there]
    assert missing == []
