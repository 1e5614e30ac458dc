"""No module imports itself through others, counting imports inside functions and those for type checking."""

import graphlib
from pathlib import Path

import grimp

PACKAGES = ("fl", "server", "edge", "simulations")


def test_there_is_no_import_cycle():
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) == len(imports)  # CycleError names the modules


def test_the_library_has_at_most_ten_top_level_modules():
    assert len(list((Path(__file__).parents[1] / "fl").glob("*.py"))) <= 10


def test_no_package_with_several_subjects_has_more_than_25_modules():
    root = Path(__file__).parents[1]
    folders = [path.parent for package in PACKAGES for path in (root / package).rglob("__init__.py")]
    large = [folder for folder in folders if len(set(folder.glob("*.py")) - set(folder.glob("__*"))) > 25]
    assert large == [root / "fl" / "secagg"]
