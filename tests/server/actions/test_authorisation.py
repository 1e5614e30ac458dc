"""Grants, import paths, custom tasks and resumes; ``api/test_isolation.py`` has the matrix of settings and roles."""

import dataclasses
import sys

import pytest

from fl.errors import ConfigError
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_config
from server.actions import Actions
from server.store.audit import Actor
from tests.support import members
from tests.support.errors import raises_error

pytestmark = pytest.mark.guarantee

LOCAL = Actor(who="local", via="cli")
EVE, ADMIN = Actor(who="eve", via="api"), Actor(who="ada", via="api")
TABULAR = {"name": "tabular", "columns": ["x"], "target": "y", "classes": ["a", "b"]}
STRATEGY = """\
import dataclasses, pathlib
from fl.strategies.averaging import FedAvg

@dataclasses.dataclass(frozen=True)
class Guided(FedAvg):
    teacher: pathlib.Path | None = None
    note: str = ""
"""


@pytest.fixture
def actions(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    made = Actions(members.make_centre(tmp_path / "home"))
    made.users.add_user(LOCAL, "eve", "operator", ["sepsis"])
    made.users.add_user(LOCAL, "ada", "admin")
    yield made
    made.registrar.close()


def grant(actions, projects):
    actions.home.write_config(dataclasses.replace(actions.home.config(), projects=projects))


def submit(actions, actor=EVE, **tables):
    return actions.runs.submit(actor, {"task": {"name": "digits"}, **tables}, project="sepsis")


def trained(actions, task, *, project="sepsis", beside=None):
    """The checkpoint of a run that the local operator submitted."""
    name = actions.runs.submit(LOCAL, {"task": task}, project=project, beside=beside)
    path = model_path(actions.home.runs / name, 1)
    path.parent.mkdir(parents=True)
    path.write_bytes(b"arrays")
    return {"question": "evaluation", "models": [str(path)]}


def test_a_grant_applies_without_a_restart_to_its_project_or_to_all(actions):
    task = {**TABULAR, "path": "/only/at/sites/table.csv"}
    for projects in ({}, {"xray": {"paths": ["/only"]}}, {"sepsis": {"paths": ["/only/at/site"]}}):
        grant(actions, projects)
        with raises_error(ConfigError, "not_permitted", key="task.path", values=["sepsis"]) as refused:
            submit(actions, task=task)
        assert "projects.sepsis.paths in server.toml" in refused.value.hint
    for project in ("sepsis", "*"):
        grant(actions, {project: {"paths": ["/only/at/sites"]}})
        assert submit(actions, task=task)


def test_a_grant_of_a_parent_directory_does_not_expose_the_state_directory(actions, tmp_path):
    foreign = trained(actions, {"name": "digits"}, project="xray")["models"][0]
    grant(actions, {"sepsis": {"paths": [str(tmp_path), "runs", "data/sepsis"]}})
    for path in (foreign, "store.db", "data/xray/a.csv", ".", tmp_path):
        with raises_error(ConfigError, "not_permitted", key="task.centre"):
            submit(actions, task={**TABULAR, "centre": str(path)})
    with raises_error(ConfigError, "no_such_file", key="run.initial_model"):
        submit(actions, run={"initial_model": foreign})
    assert submit(actions, task={**TABULAR, "centre": str(tmp_path / "a.csv"), "path": "data/sepsis/a.csv"})
    grant(actions, {"sepsis": {"paths": [foreign]}})
    assert submit(actions, run={"initial_model": foreign})


def test_the_run_stores_the_path_that_was_checked(actions, tmp_path):
    grant(actions, {"sepsis": {"paths": [str(tmp_path / "data")]}})
    name = submit(actions, task={**TABULAR, "centre": "runs/guess/../../../data/a.csv"})
    assert load_config(actions.home.runs / name)["task"]["centre"] == str(tmp_path / "data/a.csv")


def test_an_invalid_grant_is_explained_to_the_admin_only(actions, caplog):
    with actions.home.config_file.open("a") as file:
        file.write('[projects.xray]\npath = ["/srv"]\n')
    with pytest.raises(ConfigError, match=r"^the centre's server\.toml is invalid$"):
        submit(actions, task={**TABULAR, "centre": "/srv/a.csv"})
    assert "unknown key projects.xray.path" in caplog.text


def test_an_evaluation_may_repeat_the_paths_of_its_models_run_and_no_others(actions):
    task = {**TABULAR, "centre": "/srv/held_out.csv"}
    measure = trained(actions, task)
    assert submit(actions, task=task, measure=measure)
    with raises_error(ConfigError, "not_permitted", key="task.centre", values=["sepsis"]):
        submit(actions, task={**task, "centre": "/srv/other.csv"}, measure=measure)
    with raises_error(ConfigError, "not_permitted", key="task.centre", values=["sepsis"]):
        submit(actions, task=task, run={"initial_model": measure["models"][0]})


def test_a_custom_task_is_evaluated_with_its_own_options_and_code_only(actions, tmp_path):
    (tmp_path / "mine.py").write_text("class Task: ...\n")
    task = {"name": "mine:Task", "table": "ours.csv"}
    own, foreign = (trained(actions, task, project=project, beside=tmp_path) for project in ("sepsis", "xray"))
    name = submit(actions, task=task, measure=own)
    assert (actions.home.runs / name / "app/mine.py").is_file()
    for changed in ({**task, "table": "theirs.csv"}, {**task, "name": f"{tmp_path}/mine:Task"}):
        with raises_error(ConfigError, "task_differs"):
            submit(actions, task=changed, measure=own)
    with raises_error(ConfigError, "no_such_file", key="measure.models"):
        submit(actions, task=task, measure=foreign)


def test_a_strategy_module_is_imported_only_after_it_was_granted(actions, tmp_path):
    (tmp_path / "installed_strategy.py").write_text(STRATEGY)
    sys.path.append(str(tmp_path))
    name = "installed_strategy:Guided"
    for refused in (name, "runs.some-run.app.theirs:Strategy", "fl.strategies.__main__:X", "fl.strategies_x:X"):
        with raises_error(ConfigError, "not_permitted", key="strategy.name", values=["sepsis"]):
            submit(actions, strategy={"name": refused})
    assert "installed_strategy" not in sys.modules
    try:
        assert submit(actions, ADMIN, strategy={"name": name, "teacher": "/srv/xray/teacher"})
        grant(actions, {"sepsis": {"strategies": [name], "paths": ["/srv/sepsis"]}})
        assert submit(actions, strategy={"name": name, "teacher": "/srv/sepsis/teacher", "note": "plain"})
        for key, value in (("teacher", "store.db"), ("note", "/srv/xray/teacher")):
            with pytest.raises(ConfigError, match=rf"strategy\.{key}: project sepsis may not use"):
                submit(actions, strategy={"name": name, key: value})
    finally:
        sys.modules.pop("installed_strategy", None)


def test_flowers_strategies_need_no_grant(actions):
    strategy = {"name": "flwr.serverapp.strategy:FedAvg", "weighted_by_key": "num-examples"}
    assert submit(actions, strategy=strategy, secagg=False)


def test_a_path_in_the_untyped_simulation_table_needs_a_grant(actions):
    assert submit(actions, simulation={"sites": {"number": 3, "split": "iid"}})
    with raises_error(ConfigError, "not_permitted", key="simulation.sites.source", values=["sepsis"]):
        submit(actions, simulation={"sites": {"source": "/srv/xray"}})


def test_a_resume_is_checked_against_the_current_grants_unless_an_admin_is_involved(actions):
    task = {**TABULAR, "centre": "/srv/a.csv"}
    grant(actions, {"sepsis": {"paths": ["/srv"]}})
    names = [submit(actions, actor, task=task) for actor in (EVE, EVE, ADMIN, LOCAL)]
    for name in names:
        actions.runs.pause(EVE, name)
    actions.runs.resume(EVE, names[0])
    grant(actions, {})
    with raises_error(ConfigError, "not_permitted", key="task.centre", values=["sepsis"]):
        actions.runs.resume(EVE, names[1])
    for actor, name in zip((ADMIN, EVE, EVE), names[1:], strict=True):
        actions.runs.resume(actor, name)


def test_a_warm_start_resumes_after_its_initial_checkpoint_was_deleted(actions):
    (model,) = trained(actions, {"name": "digits"})["models"]
    name = submit(actions, run={"initial_model": model})
    actions.runs.pause(EVE, name)
    actions.home.path.joinpath(model).unlink()
    actions.runs.resume(EVE, name)
    with raises_error(ConfigError, "no_such_file", key="run.initial_model"):
        submit(actions, run={"initial_model": model})


def test_not_even_an_admin_may_name_the_secret_seed_of_an_app(actions):
    seed = actions.home.runs / "app" / "replay" / "seed"
    seed.parent.mkdir(parents=True)
    seed.write_bytes(b"secret")
    with raises_error(ConfigError, "no_such_file", key="task.centre"):
        submit(actions, ADMIN, task={**TABULAR, "centre": str(seed)})
    with raises_error(ConfigError, "no_such_file", key="run.initial_model"):
        submit(actions, ADMIN, run={"initial_model": str(seed)})
