"""Every entry of a site's state directory is in a backup, or left out on purpose."""

import ast
import importlib
import re
import tarfile
from pathlib import Path

import pytest

import edge
from edge import home as layout
from edge.backup import contents, writer
from edge.home import Home
from fl import cli
from tests.support import stored_states
from tests.support.site_backups import files_of

pytestmark = pytest.mark.guarantee

ROOT = Path(edge.__file__).parent
HOME = re.compile(r"(^|[._])home\.path$")


def undecided(names):
    paths = {Path(Path(name).parts[0]) for name in names}
    return sorted(str(path) for path in paths if not (contents.is_included(path) or contents.is_excluded(path)))


def entries_in_source():
    """Yield the ``NAME`` of each ``home.path / NAME`` that is a text or a module's constant."""
    for file in sorted(set(ROOT.rglob("*.py")) - set(ROOT.glob("fleet/**/*.py"))):
        for node in ast.walk(ast.parse(file.read_text())):
            if not (isinstance(node, ast.BinOp) and HOME.search(ast.unparse(node.left))):
                continue
            if isinstance(node.right, ast.Constant):
                yield node.right.value
            elif re.fullmatch(r"(\w+\.)?[A-Z_]+", text := ast.unparse(node.right)):
                name = ".".join(file.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(".__init__")
                found = vars(importlib.import_module(name))
                module, _, constant = text.rpartition(".")
                if not module or module in found:
                    yield getattr(found[module], constant) if module else found[constant]


def test_each_entry_that_the_source_names_is_included_or_excluded():
    attributes = [entry.relative for entry in vars(Home).values() if isinstance(entry, layout._Entry)]
    documented = [name.replace("*", "x") for name in re.findall(r"(?m)^    (\S+)  ", layout.__doc__)]
    used = list(entries_in_source())
    assert {"paused", "data-versions", "work"} <= set(map(str, used))
    assert undecided([*attributes, *documented, *used]) == [], "add them to a table in edge/backup/contents.py"
    assert undecided(["something-new/file"]) == ["something-new"]


@pytest.mark.parametrize("release", sorted(path.name.split(".")[0] for path in stored_states.FOLDER.glob("*.tar.xz")))
def test_the_sites_of_each_release_are_restored_whole(release, tmp_path):
    for number, path in enumerate(sorted(stored_states.unpack(release, tmp_path).glob("sites/*/site.toml"))):
        old, new, file = Home(path.parent), Home(tmp_path / f"new-{number}"), tmp_path / f"{number}.backup"
        assert set(writer.left_out(old)) <= {"data", "runs", "token", "join.token"}
        assert cli.run(["site", "backup", str(file), "--home", str(old.path)]) == 0
        assert cli.run(["site", "restore", str(file), "--home", str(new.path)]) == 0
        before, after = files_of(old.path), files_of(new.path)
        with tarfile.open(file) as tar:
            names = set(tar.getnames()) - {contents.METADATA, contents.END}
        links = {name for name in before if (old.path / name).is_symlink()}
        assert names == {name for name in before if contents.is_included(Path(name))} - links
        for name in names - {"egress/head.json"}:
            assert after[name].startswith(before[name]) or name.startswith("approvals/studies/"), name
    assert (tmp_path / "0.backup").exists()
