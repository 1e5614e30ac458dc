"""A pytest plugin that orders the tests of ``tests/e2e/cluster``, and gives each group of files to one worker.

It cannot be that directory's ``conftest.py``. xdist's controller collects nothing, so it loads a directory's hooks only
for some command lines. Without the scheduler, two workers would install the same centre.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from xdist.scheduler import LoadScopeScheduling  # type: ignore[import-untyped]

GROUPS = {
    "charts": (
        "test_centre",
        "test_sign_in",
        "test_traefik",
        "test_workloads",
        "test_serving",
        "test_restore",
        "test_sites",
        "test_project",
        "test_script",
        "test_managed",
        "test_owners",
        "test_state",
        "test_shared_machines",
    ),
    "fleet": ("test_fleet",),
    "pods": ("test_pods", "test_gpus", "test_apis", "test_upgrades"),
}
"""The files of each worker, in order. The first group shares one federation, of which test_sites removes a site."""
GROUP_OF = {file: group for group, files in GROUPS.items() for file in files}


class ByGroup(LoadScopeScheduling):  # type: ignore[misc]
    """Replaces xdist's ``loadgroup``, whose marker has no effect with pytest 9.2 and xdist 3.8."""

    def _split_scope(self, nodeid: str) -> str:
        file = nodeid.partition("::")[0]
        return GROUP_OF.get(Path(file).stem, file)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> ByGroup | None:
    return ByGroup(config, log) if config.option.dist == "loadgroup" else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    directory = config.rootpath / "tests/e2e/cluster"
    own = {index: item for index, item in enumerate(items) if item.path.parent == directory}
    for item in own.values():
        if item.path.stem not in GROUP_OF:
            problem = f"add {item.path.stem} to GROUPS in {__name__}"
            config.hook.pytest_collectreport(report=pytest.CollectReport(item.nodeid, "failed", problem, []))
            return
    ordered = sorted(own.values(), key=lambda item: list(GROUP_OF).index(item.path.stem))
    for index, item in zip(own, ordered, strict=True):
        items[index] = item
