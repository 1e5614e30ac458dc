"""The node config's keys and encodings stay the same, because digests of stored replies include them."""

import dataclasses
from pathlib import Path

import pytest

from edge.site_file import RESERVED
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.errors import ConfigError
from fl.flower.node_config import NodeConfig, replaced

FULL = NodeConfig(
    site="oslo",
    data_dir=Path("/data"),
    ranks=0,
    task=SiteTask(rename={"age": "Alder"}),
    access=DataAccess(dataset="icu"),
    secagg_dir=Path("/keys"),
    run_name="trial",
    interpreter="/env/bin/python",
    has_public_seeds=True,
    run_secret=b"\x0a\x1b",
    work_dir=Path("/work"),
)
ENTRIES = {
    "site": "oslo",
    "data-dir": "/data",
    "fedfleet-ranks": 0,
    "task-rename": FULL.task.encode(),
    "data-access": FULL.access.encode(),
    "secagg-dir": "/keys",
    "run-name": "trial",
    "fedfleet-interpreter": "/env/bin/python",
    "fedfleet-public-seeds": True,
    "fedfleet-run-secret": "0a1b",
    "fedfleet-work-dir": "/work",
}


def test_each_field_has_its_released_entry():
    assert FULL.entries() == ENTRIES
    assert NodeConfig.read(ENTRIES | {"ward": "east"}) == FULL
    assert len(ENTRIES) == len(dataclasses.fields(NodeConfig))
    assert set(RESERVED) == ENTRIES.keys() - {"run-name"}


def test_an_empty_secret_differs_from_none():
    assert NodeConfig().entries() == {}
    assert NodeConfig.read(NodeConfig(run_secret=b"").entries()).run_secret == b""


@pytest.mark.parametrize("key", ["fedfleet-ranks", "task-rename", "data-access", "fedfleet-run-secret"])
def test_an_invalid_entry_is_refused_without_its_value(key):
    with pytest.raises(ConfigError) as caught:
        NodeConfig.read({key: "patient 4711"})
    assert caught.value.message == f"node_config.{key} is invalid"


def test_an_invalid_entry_can_be_replaced():
    assert replaced({"data-access": "left by an app", "ward": "east"}, access=DataAccess()) == {"ward": "east"}
