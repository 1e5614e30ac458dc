"""Text files are UTF-8 or declare their encoding. The reference is the text that each file was encoded from."""

import gzip
import json
import logging

import numpy as np
import pytest

from edge.owner import datasets
from fl import cli, disclosure
from fl.data import data_warnings, tables
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.data.images import label_table
from fl.data.versions import digests, hashing, reading
from fl.errors import ConfigError, FaultError
from fl.tasks import Site, create

CITIES = {"cp1250": "Łódź", "cp1251": "Москва", "cp1252": "Köln", "mac_roman": "Zürich", "shift_jis": "東京ソ表"}
POLISH = "id,x,ill\n" + "".join(f"Łódź{row // 2},{row % 17},{row % 2}\n" for row in range(100))
TASK = {"columns": ["x"], "target": "ill", "classes": [0, 1], "group": "id"}


def save(path, cities, encoding):
    """Write a table in the format of its suffix; each character U+DCxx becomes the byte xx."""
    rows = [{"city": city, "n": number} for number, city in enumerate(cities)]
    if path.suffix == ".jsonl":
        text = "".join(f"{json.dumps(row, ensure_ascii=False)}\n" for row in rows)
    else:
        text = "city,n\n" + "".join(f"{row['city']},{row['n']}\n" for row in rows)
        text = text.replace(",1\n", ",1,\n") if "ragged" in path.name else text
    content = text.encode(encoding, "surrogateescape")
    path.write_bytes(gzip.compress(content) if path.suffix == ".gz" else content)
    return path


def cities_of(path, site=None, **options):
    table = tables.Reader(columns=["city", "n"], numbers=["n"], **options).open(path, site)
    assert table.numbers("n").tolist() == list(range(table.num_rows))
    return [city or None for city in table.texts("city").to_pylist()]


each_format = pytest.mark.parametrize("name", ["t.csv", "ragged.csv", "t.csv.gz", "t.jsonl"])


@each_format
@pytest.mark.parametrize("encoding", CITIES)
def test_another_encoding_is_refused_until_it_is_declared(tmp_path, name, encoding):
    cities = ["Rome", "Oslo", CITIES[encoding], "Bern"]
    path = save(tmp_path / name, cities, encoding)
    with pytest.raises(FaultError, match=rf"{name} is not UTF-8 in line {3 if 'json' in name else 4}") as refused:
        cities_of(path)
    assert '"CSV UTF-8"' in refused.value.hint
    public = disclosure.redact_error(refused.value)
    assert "task.encoding" in public
    assert name not in public
    assert "line" not in public
    assert cities_of(path, encoding=encoding) == cities
    assert cities_of(path, SiteTask(encoding=encoding), encoding="cp850") == cities


@each_format
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_a_byte_order_mark_overrides_the_setting(tmp_path, name, encoding):
    cities = list(CITIES.values())
    assert cities_of(save(tmp_path / name, cities, encoding), encoding="cp1252") == cities


@pytest.mark.parametrize("declared", [None, "utf-16", "cp1252"])
def test_utf_16_without_a_mark_needs_its_byte_order(tmp_path, declared):
    path = save(tmp_path / "t.csv", ["Rome", "Oslo"], "utf-16-be")
    with pytest.raises(FaultError, match="without a byte order mark"):
        cities_of(path, encoding=declared)
    assert cities_of(path, encoding="utf-16-be") == ["Rome", "Oslo"]


def test_the_whole_file_is_checked_and_characters_may_span_chunks(tmp_path):
    cities = ["東京ソ表"] * 50_000
    path = save(tmp_path / "t.csv", cities, "utf-8")
    assert cities_of(path) == cities
    path.write_bytes(path.read_bytes() + "東".encode()[:2])
    with pytest.raises(FaultError, match="line 50002"):
        cities_of(path)


def test_a_declaration_that_fits_badly_is_refused_or_reported(tmp_path):
    with pytest.raises(FaultError, match="is not cp1252 in line 2"):
        cities_of(save(tmp_path / "t.csv", ["Ťa"], "cp1250"), encoding="cp1252")


@pytest.mark.parametrize(("city", "declared"), [("Köln", "cp1252"), ("Łódź", "cp1250"), ("Новосибирск", "cp1251")])
def test_utf_8_is_refused_if_another_encoding_is_declared(tmp_path, city, declared):
    with pytest.raises(FaultError, match="is UTF-8, but another encoding is declared"):
        cities_of(save(tmp_path / "t.csv", [city], "utf-8"), encoding=declared)


@pytest.mark.parametrize(("word", "declared"), [("Ні", "cp1251"), ("PÄŤ", "cp1250")])
def test_a_text_that_is_also_valid_utf_8_by_chance_is_read_as_declared(tmp_path, word, declared):
    with data_warnings.collect() as found:
        assert cities_of(save(tmp_path / "t.csv", [word], declared), encoding=declared) == [word]
    assert "seems to be UTF-8" in found[0].public


@pytest.mark.parametrize("name", ["ansi?", "rot13", "zlib", "idna", "unicode_escape", ""])
def test_an_unknown_encoding_is_refused_with_the_settings(name):
    with pytest.raises(ConfigError, match="not a known encoding"):
        SiteTask(encoding=name)
    with pytest.raises(ConfigError, match="not a known encoding"):
        create("tabular", {**TASK, "encoding": name})


@each_format
@pytest.mark.parametrize("invalid_rows", ["refuse", "blank"])
def test_where_records_are_hidden_only_the_undecodable_cell_is_missing(tmp_path, caplog, name, invalid_rows):
    path = save(tmp_path / name, ["Łódź", "K\udcf6ln", "a\ufffd", "\udce6"], "utf-8")
    with data_warnings.hiding_records(is_hidden=True), data_warnings.collect() as sent, caplog.at_level(logging.INFO):
        assert cities_of(path, access=DataAccess(invalid_rows=invalid_rows)) == ["Łódź", None, "a\ufffd", None]
    assert not sent
    assert f"{path} is not UTF-8" in caplog.text


def test_an_undecodable_number_is_missing_where_records_are_hidden(tmp_path):
    (tmp_path / "t.csv").write_bytes(b"x;y\n1\xa0234,5;1\n2,5;2\n")
    table = tables.open_table(tmp_path / "t.csv", ["x", "y"], numbers=["x", "y"], is_lenient=True)
    np.testing.assert_equal([table.numbers("x"), table.numbers("y")], [[np.nan, 2.5], [1, 2]])


def test_a_declared_file_has_the_digests_and_the_test_set_of_its_utf_8_copy(tmp_path):
    task, results = create("tabular", TASK), []
    for encoding in (None, "cp1250"):
        path = tmp_path / f"{encoding}.csv"
        path.write_text(POLISH, encoding or "utf-8")
        dataset = datasets.from_table("a", {"path": str(path)} | ({"encoding": encoding} if encoding else {}))
        sheets = reading.read(path, ["id"], None, dataset.task.encoding)
        version = digests.version_of([hashing.digest_table(sheet, bytes(32), "id") for sheet in sheets])
        results.append((version, task.source_rows(Site("a", path, task=dataset.task), "evaluation").tolist()))
    assert results[0] == results[1]
    assert 0 < len(results[0][1]) < 100


def test_a_label_table_declares_its_encoding_too(tmp_path):
    path = tmp_path / "labels.csv"
    path.write_text("file,label\na.png,Łódź\nb.png,Kraków\n", "cp1250")
    with pytest.raises(FaultError, match=r"labels\.csv is not UTF-8"):
        label_table.read_classes(path, label_table.Columns())
    assert label_table.read_classes(path, label_table.Columns(encoding="cp1250")) == ("Kraków", "Łódź")


@pytest.mark.parametrize("data", [[], ["--data", "t.csv"]])
def test_inspect_takes_the_encoding(tmp_path, monkeypatch, capsys, data):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "t.csv").write_text(POLISH, "cp1250")
    (tmp_path / "run.toml").write_text(
        '[run]\nrounds = 1\n[task]\nname = "tabular"\npath = "t.csv"\ncolumns = ["x"]\ntarget = "ill"\nclasses = [0, 1]'
    )
    assert cli.run(["data", "inspect", "run.toml", *data]) == 2
    assert "t.csv is not UTF-8" in capsys.readouterr().err
    assert cli.run(["data", "inspect", "run.toml", *data, "--encoding", "cp1250"]) == 0
    assert "read as: comma, cp1250" in capsys.readouterr().out
