"""Every kind of run × every command on runs, with the journals of real runs: it works, or refuses in fitting words."""

import contextlib
import csv
import dataclasses
import json
import re
import shutil
import types

import pytest
from flwr.serverapp.strategy import FedAvg
from sqlalchemy import update

from fl import cli
from fl.config.run_kinds import APP, KINDS, kind_of
from fl.errors import ConfigError
from fl.flower.strategy_factory import create_aggregator
from fl.journal import events
from fl.journal.event_log import Journal, load_config
from fl.report.kinds import RESULT_FORMATS
from fl.runfile import RunConfig
from fl.workflows.kinds import ENGINES, engine_for
from server import backup, web
from server.client import Client
from server.commands import connect, query_result
from server.scheduler import recover
from server.store.tables import Run
from server.web.run import _PAGES
from tests.support import control_planes, journals, recorded_apps
from tests.support.errors import raises_error
from tests.support.rounds import hospitals
from tests.support.rounds.working import WorkingSites, serve

COLUMNS = 'target = "urgent"\nclasses = ["no", "yes"]\ncolumns = ["age"]\n'
TABULAR = (
    f'[run]\nrounds = 2\n[task]\nname = "tabular"\ngroup = "patient"\n{COLUMNS}hidden = []\nscale.age = [50, 30]\n'
)
MODELS = 'models = ["RUNS/training/rounds/0002/model.safetensors"]'


@dataclasses.dataclass(frozen=True)
class Example:
    """A run file, a word that shows that its outcome is displayed, and one that its exports must have."""

    run_file: str
    shown: str
    exported: str


EXAMPLES = {
    "training": Example(TABULAR, "loss", "loss"),
    "app": Example("", "eval_loss", "eval_loss"),
    "analysis": Example(f'[task]\nname = "glm"\ngroup = ""\n{COLUMNS}', "odds ratio", "(Intercept)"),
    "evaluation": Example(f'{TABULAR}[measure]\nquestion = "evaluation"\n{MODELS}', "worst site", "accuracy"),
    "vote": Example(f'{TABULAR}[measure]\nquestion = "vote"\n{MODELS}', "of 3 vote yes", "yes_votes"),
    "statistics": Example(f'{TABULAR}[measure]\nquestion = "statistics"', "deviation", "mean_age"),
    "readiness": Example(f'{TABULAR}[measure]\nquestion = "readiness"', "60 rows", "sites"),
}
KIND_OF = {name: kind for kind in KINDS for name in kind.questions or [kind.name]}

every_kind = pytest.mark.parametrize("name", KIND_OF)


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    """Has three runs of each example: NAME and NAME-copy have completed, and NAME-failed failed at its start."""
    folder = tmp_path_factory.mktemp("kinds")
    control_plane = control_planes.create(folder, access={"writes_per_minute": 1e6})
    web.install(control_plane.app)
    home, (_, data) = control_plane.actions.home, hospitals.write_tables(folder / "sites", 60, 70, 80)
    for name, kind in KIND_OF.items():
        directory, file = home.runs / name, folder / f"{name}.toml"
        if kind is APP:
            recorded_apps.run(directory, lambda grid, _: FedAvg().start(grid, recorded_apps.model(), 2, timeout=5))
        else:
            file.write_text(EXAMPLES[name].run_file.replace("RUNS", str(home.runs)))
            execute(directory, RunConfig.from_file(file), data)
        shutil.copytree(directory, home.runs / f"{name}-copy")
        failed = shutil.copytree(directory, home.runs / f"{name}-failed")
        journals.cut(failed, journals.after(failed, lambda record: isinstance(record.event, events.RunStarted)))
        with Journal(failed) as journal:
            journal.append(events.RunEnded(status="failed", reason="no site is online"))
    recover.adopt(control_plane.store, home.runs)
    http = control_plane.client()
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=http._transport) as client:
        yield types.SimpleNamespace(folder=folder, home=home, store=control_plane.store, http=http, client=client)
    control_plane.store.close()


def execute(directory, config, data):
    with Journal.create(directory, config.to_dict()) as journal:
        engine_for(config.kind)(journal, config, WorkingSites(config, data), create_aggregator(config.strategy)).run()


@pytest.fixture
def fl(centre, capsys, monkeypatch):
    """Runs a command and returns its output. With ``--home`` no control plane is running; otherwise the centre's is."""

    def run(*words, status=0):
        with monkeypatch.context() as patch:
            if "--home" not in words:
                patch.setattr(connect, "optional_client", lambda *_, **__: contextlib.nullcontext(centre.client))
            capsys.readouterr()
            found = cli.run([str(word) for word in words])
        output = "".join(capsys.readouterr())
        assert found == status, output
        return output

    return run


def check_words(text, name):
    """Only a kind that has rounds or sums may be described with them. Its settings and paths are exempt."""
    text = re.sub(r"<(style|script|details)\b.*?</\1>|<[^>]*>", " ", text, flags=re.S)
    for step, pattern in (("round", r"(?<!/)\brounds?\b(?![./]\w)"), ("sum", r"\d sums?\b")):
        if KIND_OF[name].step != step:
            assert not re.findall(f".*{pattern}.*", text, re.I)
    return " ".join(text.split())


def test_each_layer_has_an_entry_for_each_kind():
    assert set(EXAMPLES) == set(KIND_OF)
    assert set(ENGINES) == {kind for kind in KINDS if not kind.has_rounds}
    assert set(_PAGES) == set(KINDS)
    assert set(RESULT_FORMATS) == {kind for kind in KINDS if not kind.has_rounds}
    assert set(query_result.PRINTERS) == {question for kind in KINDS for question in kind.questions}


@every_kind
def test_the_search_by_site_finds_each_kind_of_run_that_the_site_answered(centre, name):
    (model,) = centre.client.models(run="app" if name == "app" else "training")
    site = next(iter(centre.client.model_card(str(model.number)).data.sites))
    uses = {run.name: run.use for run in centre.client.derived(site=site).runs}
    assert uses[name] == ("trained" if name in ("training", "app", "analysis") else "answered")


@every_kind
def test_the_journal_the_store_and_the_views_agree_on_the_kind(centre, name):
    run = centre.client.run(name)
    with centre.store.read() as session:
        stored = session.get_one(Run, run.row.number).run_kind
    assert kind_of(load_config(centre.home.runs / name)) is stored is run.run_kind is run.row.run_kind is KIND_OF[name]
    assert run.row.rounds_wanted == (2 if stored.has_rounds else 0)


@pytest.mark.parametrize("name", [name for name, kind in KIND_OF.items() if kind is not APP and name != "readiness"])
def test_no_engine_starts_a_secure_run_without_credentials(centre, tmp_path, name):
    config = RunConfig.from_dict(load_config(centre.home.runs / name) | {"secagg": {}})
    with raises_error(ConfigError, values=["[secagg]"]):
        execute(tmp_path / "run", config, {})


def test_a_masked_data_check_needs_no_keys_or_third_site_and_gets_no_counts(centre, tmp_path):
    config = RunConfig.from_dict(load_config(centre.home.runs / "readiness") | {"secagg": {}})
    _, directories = hospitals.write_tables(tmp_path / "sites", 61, 73)
    sites = WorkingSites(config, directories)
    assert serve(tmp_path / "run", config, sites).measured.survivors == ("site-1", "site-2")
    assert [reply.report.get("rows") for reply in sites.seen] == [None, None]
    unmasked = dataclasses.replace(config, secagg=False)
    serve(tmp_path / "unmasked", unmasked, sites := WorkingSites(unmasked, directories))
    assert [reply.report.get("rows") for reply in sites.seen] == [61, 73]


@every_kind
def test_show_has_the_outcome_with_and_without_a_control_plane(centre, fl, name):
    for options in ([], ["--home", centre.home.runs.parent]):
        assert EXAMPLES[name].shown in check_words(fl("run", "show", name, *options), name)
        assert "failed" in check_words(fl("run", "show", f"{name}-failed", *options), name).replace("-failed", "")
        assert ("result" in json.loads(fl("run", "show", name, "--json", *options))) == KIND_OF[name].has_result


@every_kind
def test_the_dashboard_has_the_outcome(centre, name):
    def page(path):
        return centre.http.get(path, headers={"accept": "text/html"}).raise_for_status().text

    assert EXAMPLES[name].shown in check_words(page(f"/runs/{name}"), name)
    assert "no site is online" in check_words(page(f"/runs/{name}-failed"), name)
    assert f'"/runs/{name}"' in page(f"/runs?category={KIND_OF[name].category}")
    assert f'"/runs/{name}-failed"' in page(f"/compare?run={name}&run={name}-failed")


@every_kind
def test_list_finds_a_run_in_its_category(centre, fl, name):
    category = KIND_OF[name].category
    rows = {row["name"]: row for row in json.loads(fl("run", "list", "--category", category, "--json"))}
    assert rows.keys() & KIND_OF.keys() == {other for other, kind in KIND_OF.items() if kind.category == category}
    check_words(f"{rows[name]['words']} {rows[f'{name}-failed']['words']}", name)
    assert f"{name}-failed" in fl("run", "list", "--home", centre.home.runs.parent, "--limit", 100)


@every_kind
def test_compare_has_the_outcome(fl, name):
    assert EXAMPLES[name].exported in check_words(fl("run", "compare", name, f"{name}-failed"), name)
    assert EXAMPLES[name].exported in fl("run", "compare", name, "training-failed")


@every_kind
def test_report_has_the_outcome(centre, fl, tmp_path, name):
    fl("run", "report", centre.home.runs / name, "--format", "all", "--out", tmp_path)
    assert EXAMPLES[name].shown in check_words((tmp_path / "report.html").read_text(), name)
    assert any(EXAMPLES[name].exported in path.read_text() for path in tmp_path.glob("*.csv"))
    assert bool(json.loads((tmp_path / "report.json").read_text())["result"]) == KIND_OF[name].has_result
    assert (tmp_path / "report.png").read_bytes().startswith(b"\x89PNG")
    fl("run", "report", centre.home.runs / f"{name}-failed", "--out", tmp_path)
    assert "no site is online" in check_words((tmp_path / "report.html").read_text(), name).lower()


@every_kind
def test_export_has_the_outcome(fl, tmp_path, name):
    fl("run", "export", name, "--format", "csv", "--out", tmp_path / "runs.csv")
    rows = csv.reader((tmp_path / "runs.csv").read_text().splitlines())
    assert any(row[0] == name and EXAMPLES[name].exported in row for row in rows)


@every_kind
def test_forecast_answers_or_names_the_kind(centre, fl, name):
    kind = KIND_OF[name]
    source = centre.folder if kind is APP else centre.folder / f"{name}.toml"
    output = check_words(fl("run", "forecast", source, status=0 if kind.can_forecast else 2), name)
    assert ("0 sites can take part" if kind.can_forecast else kind.noun) in output


def test_every_kind_is_restored_from_a_backup_and_resumes(centre, fl, tmp_path):
    unfinished, home = update(Run).where(Run.name.endswith("-failed")), tmp_path / "home"
    with centre.store.write() as session:
        session.execute(unfinished.values(state="queued"))
    try:
        backup.write(centre.home, tmp_path / "backup", journals="all")
    finally:
        with centre.store.write() as session:
            session.execute(unfinished.values(state="failed"))
    output = fl("server", "restore", tmp_path / "backup", "--home", home)
    output += fl("server", "confirm", "--yes", "--home", home)
    for name, kind in KIND_OF.items():
        lines = check_words("\n".join(re.findall(f"{name}-failed.*", output)), name)
        assert ("paused" in lines and "resumes" in lines) == (kind is not APP)  # no backup has an app's recording
        assert EXAMPLES[name].shown in check_words(fl("run", "show", name, "--home", home), name)


@every_kind
def test_delete_removes_the_journal_and_keeps_the_models(centre, fl, name):
    models = centre.client.run(f"{name}-copy").models
    check_words(fl("run", "delete", f"{name}-copy", "--yes"), name)
    assert not (centre.home.runs / f"{name}-copy").exists()
    assert [centre.client.model(str(number)).run for number in models] == [f"{name}-copy"] * len(models)
    assert "deleted" in fl("run", "show", f"{name}-copy", status=2)
