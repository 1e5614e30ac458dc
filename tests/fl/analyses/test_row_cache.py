import tempfile
from pathlib import Path

import pytest

from fl.analyses import row_cache, row_files
from fl.analyses.row_cache import RowCache
from fl.analyses.table_one import TableOne
from fl.data.tables import holdout_rows
from fl.protocol.operations import CheckData
from fl.system.machine.cgroup import MIB, MemoryLimit
from fl.tasks.base import Site
from tests.fl.worker.test_analyses import ALL_ROWS, POWERS, Hospital, write

TABLE = TableOne(columns=("age", "crp"))


def site_in(folder, name="a", **table):
    return Site(name, write(folder / name, **table), split=ALL_ROWS)


def test_a_built_in_analysis_gets_the_same_read_only_rows_until_the_fit_or_the_data_changes(tmp_path):
    cache, site = RowCache(), site_in(tmp_path)
    rows = cache.read("one", TABLE, site)
    assert cache.read("one", TABLE, site) is rows
    assert not rows["age"].flags.writeable
    assert len(cache.read("one", TABLE, site_in(tmp_path, rows=40))) == 40
    assert cache.read("one", TABLE, site) is not cache.read("two", TABLE, site)


def test_a_custom_analysis_may_modify_its_rows(tmp_path):
    cache, site = RowCache(), site_in(tmp_path)
    for _ in range(3):
        ages_N = cache.read("one", POWERS, site)["age"]
        assert ages_N.all()
        ages_N[:] = 0


def test_rows_beyond_the_bound_are_read_again_with_one_warning(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(row_cache, "MIN_BOUND_BYTES", 0)
    monkeypatch.setattr(row_cache.memory, "physical_bytes", lambda: 40_000)  # room for one site
    cache, second = RowCache(), site_in(tmp_path, "b")
    for rows in (60, 62, 64):  # the rows of a changed table give up their room
        first = site_in(tmp_path, rows=rows)
        assert cache.read("one", TABLE, first) is cache.read("one", TABLE, first)
        assert cache.read("one", TABLE, second) is not cache.read("one", TABLE, second)
    assert caplog.text.count("read again for each sum") == 1


@pytest.mark.parametrize(
    ("container_mib", "owner_mib", "expected_mib"),
    [(None, None, 4000), (8000, None, 2000), (64_000, None, 4000), (8000, 2000, 500), (512, None, 256)],
)
def test_the_bound_is_a_quarter_of_the_lowest_limit(container_mib, owner_mib, expected_mib, monkeypatch):
    process = row_cache.task_process.TaskProcess(memory_mib=owner_mib)
    monkeypatch.setattr(row_cache.memory, "physical_bytes", lambda: 16_000 * MIB)
    monkeypatch.setattr(
        row_cache.cgroup, "memory_limit", lambda: container_mib and MemoryLimit(Path(), container_mib * MIB)
    )
    monkeypatch.setattr(row_cache.task_process, "current", lambda: process)
    assert row_cache.bound_bytes() == expected_mib * MIB


def test_each_data_check_of_an_analysis_opens_the_table_once(tmp_path, monkeypatch):
    opened, open_site = [], holdout_rows.open_site
    monkeypatch.setattr(holdout_rows, "open_site", lambda *arguments: opened.append(1) or open_site(*arguments))
    hospital = Hospital(tmp_path)
    assert not hospital.ask(CheckData()).report["refused"]
    assert len(opened) == 1
    write(hospital.data, age=["old"])
    assert hospital.ask(CheckData()).report["refused"]


def test_a_simulation_keeps_rows_beyond_the_bound_in_a_file(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(row_cache, "bound_bytes", lambda: 10_000)  # room for one site
    monkeypatch.setattr(row_cache, "MIN_BOUND_BYTES", 0)
    cache = RowCache()
    first, second, third = (site_in(tmp_path, name, rows=80) for name in "abc")
    with row_files.allowed():
        cache.read("one", TABLE, first)
        rows = cache.read("one", TABLE, second)
        assert cache.read("one", TABLE, second) is rows
        assert rows.digest() == TABLE.read(second).digest()
        assert not rows["age"].flags.owndata
        assert not caplog.text
        assert cache.read("one", TABLE, third) is not cache.read("one", TABLE, third)


def test_rows_are_read_again_if_their_file_cannot_be_written(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with row_files.allowed():
        assert row_files.mapped(TABLE.read(site_in(tmp_path))) is None
