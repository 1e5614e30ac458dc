"""One file serves a simulation and a deployment, and the commands that read a run accept a simulation's journal."""

import csv
import json
import shutil
import sys
import tomllib
from pathlib import Path

import numpy as np
import pytest
import typer
from PIL import Image

import server.local
from fl import cli
from fl.errors import BusyError, ProcessError, UnreachableError
from fl.journal.event_log import load_state
from fl.runfile import RunConfig, raw_tables
from fl.system.processes.supervision import Group, Restart
from fl.tasks.base import Site
from server.commands import run
from server.local import shards
from server.processes import supervisor
from simulations import Scenario
from simulations.engine.worker_spec import create_task
from tests.support.studies import RUN, study

DIGITS = '[task]\nname = "digits"\n[run]\nseed = 7\n'
NOTE = "ignoring the simulation settings in [population], [engine]"


@pytest.fixture
def fl(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def fl(line, status=0):
        found, printed = cli.run(line.split()), capsys.readouterr()
        assert found == status, printed.err
        return printed.out or " ".join(printed.err.split())

    return fl


@pytest.fixture
def up(fl, monkeypatch):
    """Run ``fl up`` until it would start processes, and return the federation's settings and the output."""
    found = []

    def stop(federation, _):
        found.append(federation.config)
        raise BusyError("not started")

    def up(line):
        printed = fl(f"up --task run.toml {line}", BusyError.exit_status)
        assert found, printed
        return found.pop(), printed

    monkeypatch.setattr(server.local.LocalFederation, "_start", stop)
    return up


def test_simulation_tables_are_noted_and_leave_the_configuration_unchanged(fl, tmp_path, caplog):
    plain = RunConfig.from_dict(tomllib.loads(RUN.partition("[population]")[0]))
    assert RunConfig.from_file(study(tmp_path)).to_dict() == plain.to_dict()
    caplog.clear()
    assert json.loads(fl("run check run.toml --set run.rounds=9 --json"))["rounds"] == 9
    assert caplog.messages == [f"note: {NOTE}"]
    assert "unknown key split" in fl("run check run.toml --set split=hash", 2)
    commands = ["run start", "run check", "run forecast", "data check", "data describe", "data scale", "up --task"]
    for command in [*commands, "run privacy --num-sites 3 --examples 99"]:
        assert "unknown key run.ruonds" in fl(f"{command} run.toml --set run.ruonds=2", 2)


@pytest.mark.parametrize("file", [DIGITS, DIGITS + "[secagg]\n[privacy]\nepsilon = 4.0\n"])
@pytest.mark.parametrize(
    "option", ["secagg={}", "training.learning_rate=0.3", "strategy.server_learning_rate=0.5", "personalisation=none"]
)
def test_an_override_means_the_same_as_in_a_simulation(file, option):
    needs_more = "[privacy]" in file and option.startswith("training.")
    options = [option, "strategy.name=fedavg", "privacy.clip=0.5"] if needs_more else [option]
    tables, changes = tomllib.loads(file), raw_tables.settings(options)
    assert (
        RunConfig.from_dict(raw_tables.overridden(RunConfig, tables, changes))
        == Scenario.from_dict(tables).changed(changes).config
    )
    assert tables == tomllib.loads(file)


@pytest.mark.parametrize(
    "keys", ['[split]\nkind = "label"\nlabels_per_site = 4', 'examples = 40\nseed = 2\ninclude = ["site-2", "site-4"]']
)
def test_up_gives_each_site_its_simulated_examples(up, keys):
    Path("run.toml").write_text(f"{DIGITS}[population]\nsites = 4\n{keys}")
    config, scenario = up("")[0], Scenario.from_file(Path("run.toml"))
    population = scenario.create_population(task := create_task(scenario.config, None))
    assert list(config.names) == list(population.names)
    for name in config.names:
        Path(name).mkdir()
    shards.write(config.data, [Path(name) for name in config.names])
    for name in config.names:
        deployed, simulated = (task.train_data(site) for site in (Site(name, Path(name)), population.site(name)))
        np.testing.assert_array_equal([x.numpy() for x, _ in deployed], [x.numpy() for x, _ in simulated])


def test_the_options_of_up_take_precedence(up, fl):
    Path("run.toml").write_text(f"{DIGITS}[population]\nsites = 1000\nexamples = 9\npooled = true")
    assert "choose their number with --num-sites" in fl("up --task run.toml", 2)
    config, printed = up("--num-sites 3 --split quantity")
    assert config.sites == len({len(site.examples) for site in config.data.sites}) == 3
    assert "do not use population.examples, population.pooled" in printed


def test_up_takes_one_directory_per_site(up, fl, tmp_path):
    study(tmp_path)
    expected = {name: tmp_path / "sites" / name for name in ("north", "south")}
    assert {site.id: site.data_dir for site in up("")[0].data.sites} == expected
    Path("run.toml").write_text(RUN.partition("[population]")[0])
    assert {site.id: site.data_dir for site in up("--data sites")[0].data.sites} == expected
    assert "is in the state directory" in fl("up --task run.toml --data sites --home .", 2)


def test_up_and_a_simulation_take_one_table_per_site(up, fl):
    Path("tables").mkdir()
    for first, site in enumerate(("north", "St Mary", "west")):
        Path("tables", f"{site}.csv").write_text("x,y\n" + "".join(f"{first + row},{row % 2}\n" for row in range(40)))
    task = '[run]\nrounds = 1\n[task]\nname = "tabular"\ntarget = "y"\nclasses = [0, 1]\ncolumns = ["x"]\n'
    Path("run.toml").write_text(task)
    config, printed = up("--data tables")
    assert {site.id: site.data_dir.stem for site in config.data.sites} == {
        "north": "north",
        "st-mary": "St Mary",
        "west": "west",
    }
    assert "each table in tables is a site" in printed
    journal = Path(json.loads(fl("sim run run.toml --data tables --out runs/a --json"))["journal"])
    assert load_state(journal).round(1).closed.survivors == tuple(config.names)

    Path("run.toml").write_text(f'{task}path = "tables"')
    assert "replace task.path with population.data" in fl("sim run run.toml", 3)


def test_a_secure_simulation_names_a_folder_that_is_no_site_id(fl, tmp_path):
    study(tmp_path)
    shutil.copytree("sites/north", "sites/St Mary")
    Path("run.toml").write_text(f"{RUN}\n[secagg]\n")
    printed = fl("sim run run.toml --out runs/a", 2)
    assert "'St Mary' is not a valid site ID" in printed
    assert "to st-mary" in printed
    assert not Path("runs/a").exists()


def test_folders_of_image_classes_are_not_sites(up):
    for folder in (Path("sites", site, label) for site in ("graz", "Ulm Nord") for label in ("cat", "dog")):
        folder.mkdir(parents=True)
        Image.new("L", (8, 8)).save(folder / "a.png")
    Path("run.toml").write_text('[task]\nname = "images"\nclasses = ["cat", "dog"]')
    assert sorted(up("--data sites")[0].names) == ["graz", "ulm-nord"]
    config = up("--data sites/graz")[0]
    assert (config.sites, config.data.sites, config.data.source) == (3, (), Path("sites/graz"))


def test_the_start_up_outlasts_unanswered_calls_but_not_crashes(tmp_path, monkeypatch):
    monkeypatch.setattr(supervisor, "READY_WITHIN_S", -1)
    answers, lines = [True, False, False], []

    def ask():
        if not (answers and answers.pop()):
            raise UnreachableError("no answer")
        return True

    with Group() as group:
        supervisor.wait(group, ask, "the start", lines.append, 0)
        assert (answers, lines.count("no answer; still waiting")) == ([], 1)
        assert lines[0].startswith("the start is slow")
        argv = [sys.executable, "-S", "-c", "1 / 0"]
        group.start("broken", argv, env={}, log=tmp_path / "log", restart=Restart(most_deaths=1))
        with pytest.raises(ProcessError, match="broken"):
            supervisor.wait(group, ask, "the start", lines.append)


def test_every_run_command_reads_a_simulation_or_says_why_not(fl, tmp_path):
    study(tmp_path)
    shutil.move("sites", "moved")
    Path("run.toml").write_text(RUN.replace('data = "sites"', ""))
    fl("sim run run.toml --data moved --out a/run")
    fl("sim run run.toml --data moved --out b/run --set run.rounds=2")
    before = {path: path.read_bytes() for path in Path("a").rglob("*") if path.is_file()}
    readers = {"show": "", "log": "", "compare": "b/run --json", "export": "--format csv"}
    writers = {"resume", "pause", "stop", "tag", "note", "files", "download"}
    others = {"start", "sweep", "check", "forecast", "backtest", "list", "retention", "delete", "wheels"}
    assert set(typer.main.get_command(run.app).commands) == {*readers, *writers, *others}
    printed = {name: fl(f"run {name} a/run {options}") for name, options in readers.items()}
    assert "completed" in printed["show"]
    assert printed["log"].count("RoundCommitted") == 4
    compared = json.loads(printed["compare"])
    assert [row["name"] for row in compared["runs"]] == ["a-run", "b-run"]
    assert compared["differences"] == ["run.rounds"]
    rows = csv.DictReader(Path("runs.csv").read_text(encoding="utf-8-sig").splitlines())
    losses = [float(row["value"]) for row in rows if (row["place"], row["metric"]) == ("training", "loss")]
    assert losses == pytest.approx([it.committed.metrics["loss"] for it in load_state(Path("a/run")).rounds.values()])
    for name in writers:
        assert "a/run is a simulation" in fl(f"run {name} a/run", 2)
    assert "c/run is not a journal" in fl("run compare a/run c/run", 2)
    assert before == {path: path.read_bytes() for path in Path("a").rglob("*") if path.is_file()}


def test_simulated_analyses_are_compared_and_exported(fl, tmp_path):
    study(tmp_path)
    Path("run.toml").write_text('[task]\nname = "glm"\nfamily = "gaussian"\ntarget = "ill"\ncolumns = ["age"]')
    fl("sim run run.toml --data sites --out a")
    shutil.copytree("a", "b")
    assert "age" in fl("run compare a b").split()
    fl("run export a b --format csv")
    assert "b,age," in Path("runs.csv").read_text()
