"""The top-level key ``secagg``, which is a table, true, false or not written."""

import json

import pytest

from fl.errors import ConfigError
from fl.protocol.protection import declared
from fl.runfile import RunConfig, SecAggSection, raw_tables

TASK = '[task]\nname = "digits"\n'


def loaded(tmp_path, text, *options):
    (tmp_path / "run.toml").write_text(text)
    return RunConfig.from_file(tmp_path / "run.toml", overrides=raw_tables.settings(options))


def test_false_survives_storing_and_declares_no_masks(tmp_path):
    stored = loaded(tmp_path, "secagg = false\n" + TASK).to_dict()
    assert stored["secagg"] is False
    assert RunConfig.from_dict(stored).secagg is False
    assert RunConfig.from_dict(stored).as_new_run().secagg is False
    assert not json.loads(declared(stored)).get("masked")
    assert loaded(tmp_path, TASK + "[secagg]\nclip = 2", "secagg=false").to_dict() == stored
    assert "secagg" not in loaded(tmp_path, TASK).to_dict()


def test_true_is_the_empty_table(tmp_path):
    table = loaded(tmp_path, TASK + "[secagg]")
    assert loaded(tmp_path, "secagg = true\n" + TASK) == table
    assert loaded(tmp_path, "secagg = false\n" + TASK, "secagg=true") == table
    assert loaded(tmp_path, "secagg = true\n" + TASK, "secagg.clip=2").secagg.clip == 2
    assert RunConfig(task={"name": "digits"}, secagg=True).secagg == SecAggSection()


@pytest.mark.parametrize("table", ["", "[run]\n", "[population]\n"])
def test_the_key_below_a_table_is_refused(tmp_path, table):
    with pytest.raises(ConfigError, match=r"secagg = false is inside \[") as caught:
        loaded(tmp_path, f"{TASK}{table}secagg = false")
    assert caught.value.hint == "move it to the top of the file, before the first table"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("secagg = 0", "secagg is 0, must be a table, true or false"),
        ('secagg = "off"', "secagg is 'off', must be a table, true or false"),
        ("secagg.clips = 1", "unknown key secagg.clips"),
        ("secagg.clip = -1", "secagg.clip is -1.0, must be above 0"),
        ('secagg.profile = "tiny"', "tiny"),
    ],
)
def test_other_values_are_refused(tmp_path, line, message):
    with pytest.raises(ConfigError, match=message):
        loaded(tmp_path, f"{line}\n{TASK}")
