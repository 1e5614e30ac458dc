import pytest

from edge import supernode
from edge.home import Home
from edge.site_file import SiteFile
from fl.data.column_mapping import SiteTask
from fl.errors import ConfigError
from fl.flower.node import site_of


@pytest.fixture
def home(tmp_path):
    made = Home(tmp_path / "home")
    for directory in (made.keys, made.secagg):
        directory.mkdir(parents=True)
    return made


def site(**changes):
    return SiteFile(**({"id": "site-1", "gateways": ("127.0.0.1:9",)} | changes))


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"num_partitions": 0}, "num_partitions is 0, must be at least 1"),
        ({"partition_id": 3, "num_partitions": 3}, "partition_id is 3, must be below 3"),
        ({"partition_id": -1}, "partition_id is -1, must be at least 0"),
        ({"threads": 0}, "threads is 0, must be at least 1"),
        ({"node_config": {"site": "other"}}, "node_config.site is set by the site itself"),
        ({"node_config": {"a b": 1}}, "node_config has the key 'a b'"),
        ({"node_config": {"sizes": [1]}}, "node_config.sizes is [1], must be a number, a string, true or false"),
        ({"node_config": {"rate": float("inf")}}, "node_config.rate is inf"),
        ({"node_config": {"path": 'a"b'}}, "node_config.path contains a quotation mark"),
    ],
)
def test_a_wrong_option_is_refused_with_its_value(changes, complaint):
    with pytest.raises(ConfigError) as caught:
        site(**changes)
    assert complaint in caught.value.message


def test_node_config_describes_the_site_in_flowers_syntax(home, tmp_path):
    from flwr.common.config import parse_config_args

    (tmp_path / "my data").mkdir()
    config = site(id="clinic_7", partition_id=2, num_partitions=5, data_dir=tmp_path / "my data")
    node_config_values = {
        "site": "clinic_7",
        "partition-id": 2,
        "num-partitions": 5,
        "data-dir": str(tmp_path / "my data"),
    }
    assert parse_config_args([supernode.node_config(home, config)]) == node_config_values
    more = {"dataset-path": "/srv/a b", "rate": 1e-05, "is-large": True, "partition-id": 4}
    config = site(id="clinic_7", partition_id=2, num_partitions=5, data_dir=tmp_path / "my data", node_config=more)
    assert parse_config_args([supernode.node_config(home, config)]) == node_config_values | more
    config = site(id="clinic_7", partition_id=2, num_partitions=5, data_dir=tmp_path / "my data")
    (home.secagg / "authority.pub").touch()
    secured = node_config_values | {"secagg-dir": str(home.secagg)}
    assert parse_config_args([supernode.node_config(home, config)]) == secured
    assert "data-dir" not in supernode.node_config(home, site())


@pytest.mark.parametrize(
    "own",
    [
        SiteTask(rename={"crp": 'c "reaktiv"', "glucose": {"column": "glu", "factor": 18.02}}),
        SiteTask(value_map={"sex": {"male": ["M", 1]}}, missing_values=(-999,), header=("sex", "ill")),
    ],
)
def test_node_config_carries_the_sites_column_mapping(home, tmp_path, own):
    from flwr.app import Context, RecordDict
    from flwr.common.config import parse_config_args

    config = site(data_dir=tmp_path, task=own, node_config={"rename": "an app's own"})
    node_config_values = parse_config_args([supernode.node_config(home, config)])
    assert node_config_values["rename"] == "an app's own"
    context = Context(run_id=1, node_id=1, node_config=node_config_values, state=RecordDict(), run_config={})
    assert site_of(context).task == own
