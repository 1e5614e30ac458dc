"""No module imports itself through others, counting imports inside functions and those for type checking."""

import graphlib

import grimp

PACKAGES = ("fl", "server", "edge", "simulations")


def test_there_is_no_import_cycle():
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(list(graphlib.TopologicalSorter(imports).static_order())) == len(imports)  # CycleError names the modules
