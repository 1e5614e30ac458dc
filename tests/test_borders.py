"""User input survives a round trip through every format that it is written to: no string can escape its quotes, start
a new line or become a number. MLflow names and export directories are tested in ``simulations/report``.
"""

import csv
import io
import json
import subprocess

import pytest
import tomli_w
import yaml
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from paramiko import SSHConfig
from prometheus_client.parser import text_string_to_metric_families

from edge.fleet.config import Fleet
from edge.fleet.desired_state import wanted
from edge.fleet.facts.system import TextOf
from edge.fleet.inventory import hosts, inventory_text, ssh_config
from fl.config.toml import parse_toml
from fl.config.yaml import dump_yaml
from fl.errors import ConfigError
from fl.report import trackers
from fl.report.export import table_csv
from fl.system.logs.log_stream import CombinedLog
from server.store import metric_summaries
from server.store.tables import Metric
from tests.support import charts, control_planes
from tests.support.fleet import made

seeded = settings(derandomize=True)

ODD = [
    "1e5",
    "0o14",
    "007",
    "1_0",
    "no",
    "~",
    "2026-01-31",
    "1:20",
    "'''",
    '"""',
    "a\nERROR b",
    "=1+1",
    "#",
    "{{ x }}",
    "\\u0027",
]
TEXT = st.text() | st.sampled_from(ODD) | st.text(alphabet="'\"\\\n\r\t $`{}%#:,=-0178eox\u2028\x85\x1b")
FILE = st.text(st.characters(exclude_characters="/\0", exclude_categories=["Cs"]), min_size=1, max_size=40)


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A fleet's bundle, a chart that echoes its values, and a directory for files."""
    found = tmp_path_factory.mktemp("borders")
    made.bundle.build(made.bundle_source(found / "source"), found / "bundle")
    (found / "chart" / "templates").mkdir(parents=True)
    (found / "chart" / "Chart.yaml").write_text("apiVersion: v2\nname: echo\nversion: 0.1.0\n")
    (found / "chart" / "templates" / "echo.yaml").write_text("said: {{ toJson .Values.texts | quote }}\n")
    return found


@settings(seeded, max_examples=8, phases=[Phase.explicit, Phase.generate])
@given(st.lists(TEXT, min_size=30, max_size=90))
@example(ODD)
def test_helm_reads_a_sites_values_as_they_were_typed(folder, texts):
    (folder / "values.yaml").write_text(dump_yaml({"texts": texts}), encoding="utf-8")
    words = [str(charts.tools.program()), "template", "x", folder / "chart", "-f", folder / "values.yaml"]
    said = subprocess.run(words, capture_output=True, check=True).stdout.decode()
    assert json.loads(yaml.safe_load(said)["said"]) == texts


@seeded
@given(user=TEXT, jump=TEXT, key=FILE)
@example(user="anna\n  ProxyCommand sh", jump="hub", key="key")
@example(user="anna", jump="ops@hub:2200", key="a #1 'key'")
@example(user="anna", jump="=hub", key="key")
def test_ssh_reads_what_a_fleet_file_says_or_the_file_is_refused(folder, user, jump, key):
    try:
        fleet = Fleet.from_dict(
            made.fleet_values({"a": {"ssh": {"user": user, "jump": jump, "key_file": key}}, "b": {}}), beside=folder
        )
    except ConfigError:
        return
    (folder / "ssh_config").write_text(ssh_config(fleet), encoding="utf-8")
    found = SSHConfig.from_path(folder / "ssh_config").lookup("a")
    assert (found.get("user", ""), found.get("proxyjump", "")) == (user, jump)
    assert found["identityfile"] == [str(folder / key)]
    assert "user" not in SSHConfig.from_path(folder / "ssh_config").lookup("b")


@seeded
@given(TEXT)
def test_python_reads_a_fleet_from_the_inventory_that_was_made_of_it(folder, text):
    fleet = Fleet.from_dict(made.fleet_values({"a": {"labels": {"note": text}}}), beside=folder)
    scope = {}
    exec(inventory_text(fleet, wanted(fleet), folder / "ssh_config"), scope)
    assert scope["hosts"] == hosts(fleet, wanted(fleet), folder / "ssh_config")
    assert scope["hosts"][0][1]["fedfleet"]["site"]["labels"] == {"note": text}


@seeded
@given(FILE)
def test_a_hosts_shell_finds_a_file_whatever_it_is_called(folder, name):
    (folder / "files").mkdir(exist_ok=True)
    path = folder / "files" / name
    if name in (".", "..") or len(name.encode()) > 255:
        return
    path.write_text("found")
    said = subprocess.run(["sh", "-c", TextOf().command(str(path))], capture_output=True, text=True, check=True)
    path.unlink()
    assert said.stdout == "found"


@seeded
@given(st.dictionaries(st.text(), TEXT))
def test_toml_reads_the_settings_that_were_written(tables):
    assert parse_toml(tomli_w.dumps({"table": tables}), "server.toml") == {"table": tables}


@seeded
@given(st.lists(TEXT, min_size=1, max_size=5))
def test_a_spreadsheet_reads_every_cell_as_text(cells):
    (row,) = list(csv.reader(io.StringIO(table_csv(cells, []), newline="")))
    assert [cell.removeprefix("'") for cell in row] == [cell.removeprefix("'") for cell in cells]
    assert not [cell for cell in row if cell.startswith(("=", "+", "-", "@", "\t", "\r", "\n"))]


@settings(seeded, max_examples=10)
@given(name=TEXT.filter(lambda text: "\0" not in text and 0 < len(text) <= 64))
@example(name='F1 "macro" \\ {a="b"}\nfedfleet_up 0')
def test_prometheus_reads_the_name_that_a_task_gave_its_metric(control_plane, name):
    with control_plane.store.write() as session:
        session.query(Metric).delete()
        session.add(Metric(run=1, place="sites", name=name, round=1, value=0.5))
        metric_summaries.rebuild(session, 1)
    families = text_string_to_metric_families(control_plane.client().get("/metrics").text)
    found = [sample for family in families for sample in family.samples if sample.name == "fedfleet_run_metric"]
    assert [(sample.labels["metric"], sample.value) for sample in found] == [(name, 0.5)]


@settings(seeded, max_examples=10)
@given(st.sets(TEXT, min_size=1))
@example({*ODD, "F1 (macro)"})
def test_tensorboard_reads_the_names_of_metrics(tmp_path_factory, names):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    folder, scalars = (
        tmp_path_factory.mktemp("board"),
        [trackers.Scalar(1, 1.0, f"{name}/sites", 0.5) for name in names],
    )
    run = trackers.ExportedRun(
        name="run", id="1", began_s=1.0, status="completed", settings={}, tags={}, scalars=scalars
    )
    trackers.to_tensorboard(run, folder)
    assert set(EventAccumulator(str(folder)).Reload().Tags()["scalars"]) == {one.tag for one in scalars}


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    """A control plane with a run."""
    found = control_planes.create(tmp_path_factory.mktemp("centre"))
    control_planes.fill(found.store, tmp_path_factory.mktemp("models"))
    yield found
    found.store.close()


@seeded
@given(TEXT)
@example("one\nERROR two")
@example("\x1b[2Jgone")
def test_any_message_is_one_line_of_the_log(text):
    lines = []
    CombinedLog(lines.append, as_json=True).say(text, level="warning")
    CombinedLog(lines.append, as_json=False).say(text, level="warning")
    facts, shown = lines
    assert json.loads(facts)["level"] == "warning"
    assert "\n" not in facts
    assert shown.isprintable()
