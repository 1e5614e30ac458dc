import contextlib
import os
import shutil

import pytest
from sqlalchemy import select

from fl.errors import BusyError, ConfigError
from fl.system.files import Lock
from server.home import Home
from server.local import federation, shards
from server.registry import join_tokens
from server.registry.registrar import Registrar, init_home
from server.scheduler import recover
from server.settings.server import ServerConfig
from server.store import Store
from server.store.tables import Run
from tests.support import control_planes


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"sites": 0}, "sites is 0, must be at least 1"),
        ({"sites": 1000}, "sites is 1000, must be at most 256"),
        ({"port": 0}, "port is 0, must be at least 1"),
        ({"port": 70000}, "port is 70000, must be at most 65535"),
    ],
)
def test_a_wrong_option_is_refused_with_its_value(tmp_path, changes, complaint):
    with pytest.raises(ConfigError, match=complaint):
        federation.FederationConfig(home=tmp_path, **changes)


def test_a_state_directory_in_use_is_refused_before_anything_is_changed(tmp_path):
    (tmp_path / "federation.json").write_text("{}")
    config = federation.FederationConfig(home=tmp_path, sites=1)
    with Lock(tmp_path / "lock"), pytest.raises(BusyError, match=f"held by process {os.getpid()}") as caught:
        federation.LocalFederation(config, say=print).__enter__()
    assert "--home" in caught.value.hint
    assert {path.name for path in tmp_path.iterdir()} == {"federation.json"}


def test_a_standalone_centre_is_not_replaced(tmp_path):
    config = ServerConfig(addresses=("127.0.0.1:8443",))
    init_home(Home(tmp_path / "server"), config, roster_authority=None)
    before = {path: path.read_bytes() for path in (tmp_path / "server").rglob("*") if path.is_file()}
    with pytest.raises(BusyError, match="is the state directory of a centre") as caught:
        federation.LocalFederation(federation.FederationConfig(home=tmp_path), say=print).__enter__()
    assert "--home" in caught.value.hint
    assert {path: path.read_bytes() for path in before} == before


@pytest.mark.parametrize("has_partition", [False, True])
def test_a_partition_does_not_replace_files_that_a_user_put_into_a_site(tmp_path, has_partition):
    (own := tmp_path / "sites/site-1/data/own.csv").parent.mkdir(parents=True)
    own.write_text("x\n1\n")
    if has_partition:
        own.parent.with_name("site.toml").write_text(f'data_dir = "{own.parent}"')
        own.parent.with_name("partition.json").write_text('["digits.npz"]')
    config = federation.FederationConfig(home=tmp_path, sites=1, data=shards.ShardsConfig(task="digits"))
    with pytest.raises(BusyError, match="has files that fl up did not write"):
        federation.LocalFederation(config, say=print).__enter__()
    assert own.exists()


def test_a_centre_initialised_after_fl_up_keeps_the_runs_but_not_the_sites(tmp_path):
    home, config = Home(tmp_path), ServerConfig(addresses=("127.0.0.1:8443",))
    init_home(home, config, roster_authority=None)
    with contextlib.closing(Registrar(home)) as registrar:
        join_tokens.invite(registrar.enrolment, "site-1")
        with registrar.registry.store.write() as session:
            session.add(control_planes.a_run("first"))
    shutil.rmtree(home.ca)
    home.config_file.unlink()  # as fl up does when it ends
    init_home(home, config, roster_authority=None)
    with contextlib.closing(Registrar(home)) as registrar:
        assert registrar.registry.all() == []
        with registrar.registry.store.read() as session:
            assert session.scalars(select(Run.name)).all() == ["first"]
        join_tokens.invite(registrar.enrolment, "site-1")


def test_unfinished_runs_of_an_earlier_start_are_stopped(tmp_path):
    with contextlib.closing(Store(tmp_path / "store.db")) as store:
        with store.write() as session:
            for state in ("queued", "running", "completed"):
                session.add(control_planes.a_run(state, state=state))
        recover.stop_unfinished(store, "fl up ended", now_s=1.0)
        with store.read() as session:
            found = {run.name: (run.state, run.reason) for run in session.scalars(select(Run))}
    assert found["queued"] == found["running"] == ("stopped", "fl up ended")
    assert found["completed"][0] == "completed"
