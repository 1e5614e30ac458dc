"""Every way to submit a run file gives it the same defaults, and refuses a secure run with too few sites."""

import sys
import tomllib

import pytest

import fl
from fl import cli
from fl.errors import ConfigError
from fl.journal.event_log import load_state
from fl.runfile import RunConfig
from server import web
from server.commands import data_client
from server.commands.pipeline import pipeline_files
from server.commands.run.sweep import plan
from server.settings.pipeline import PipelineConfig
from tests.server.web.test_pages import sign_in
from tests.support import control_planes
from tests.support.errors import raises_error
from tests.support.forms import open_form

ADAM = 'secagg = false\n[task]\nname = "digits"\n[training]\noptimizer = "adam"\n'
TABLE = '[task]\nname = "tabular"\ntarget = "y"\nclasses = [0, 1]\ncolumns = ["age"]\n[secagg]\n'
TASK = """
import fl, torch
from versioned_network import network

def read(site):
    return torch.rand(20, 2), torch.arange(20) % 2

task = fl.Task.from_datasets(network, read)
"""


@pytest.fixture
def control_plane(tmp_path):
    made = control_planes.create(tmp_path)
    web.install(made.app)
    control_planes.fill(made.store, tmp_path)
    yield made
    made.store.close()


@pytest.fixture
def federation(control_plane, tmp_path):
    token = tmp_path / "token"
    token.touch(0o600)
    token.write_text(control_planes.LOCAL_TOKEN)
    with control_planes.served(control_plane) as url, fl.connect(url, token_file=token) as connected:
        yield connected


def notes_of(text, tmp_path, capsys, *options):
    (tmp_path / "run.toml").write_text(text)
    assert cli.run(["run", "check", str(tmp_path / "run.toml"), *options]) == 0
    return capsys.readouterr().err.splitlines()


def test_the_check_shows_the_selected_keys_and_each_added_query(tmp_path, capsys):
    selected, count, scale = notes_of(TABLE, tmp_path, capsys)
    keys = 'secagg.count_rows = true, journal.keep_best = true, data.scale = "all", data.training_only = true'
    assert selected == f"note: this file has the defaults {keys}, data.optional = true"
    assert count.startswith("note: secagg.count_rows adds a query")
    assert scale.startswith("note: data.scale adds a query")


def test_the_api_the_dashboard_and_python_store_the_same_keys(control_plane, federation):
    tables = tomllib.loads(ADAM)
    names = [federation.start_run(file=ADAM), federation.start_run(config=tables), federation.submit(tables).name]
    browser = sign_in(control_plane, "rosa")
    answer = open_form(browser, "/runs/new", "/runs/new").filled(file=ADAM).send(browser)
    names.append(answer.headers["location"].partition("?")[0].rpartition("/")[2])
    first, *others = configs = [federation.run(name).config for name in names]
    assert len({config["run"].pop("seed") for config in configs}) == 4
    assert others == [first] * 3
    assert first["training"]["learning_rate"] == 0.001
    assert "version" not in first


@pytest.mark.cold
def test_a_training_gets_a_new_seed_unless_one_is_written(control_plane, federation, tmp_path):
    def seed_of(name):
        journal = control_plane.actions.home.runs / name
        assert load_state(journal).created.seed == federation.run(name).config["run"]["seed"]
        return federation.run(name).config["run"]["seed"]

    unwritten = RunConfig.from_dict(tomllib.loads(ADAM))
    assert unwritten.run.seed == 1  # as in a simulation
    names = [federation.start_run(config=unwritten.to_dict()), federation.submit(unwritten).name]
    assert len({1, *map(seed_of, names)}) == 3
    written = RunConfig.from_dict(tomllib.loads(f"run.seed = 1\n{ADAM}"))
    names = [
        federation.start_run(config=written.to_dict()),
        federation.submit(unwritten, overrides={"run.seed": 1}).name,
    ]
    assert [*map(seed_of, names)] == [1, 1]
    first, again = (federation.start_run(config=unwritten.to_dict(), idempotency_key="once") for _ in range(2))
    assert first == again

    (tmp_path / "sweep.toml").write_text(f'{ADAM}[sweep]\n"training.epochs" = [1, 2]\n')
    variants = plan.variants(tmp_path / "sweep.toml", {}, None)
    assert [seed_of(federation.start_run(config=variant.config.to_dict())) for variant in variants] == [1, 1]


def test_a_pipeline_sends_the_expanded_run_file(tmp_path):
    (tmp_path / "run.toml").write_text(ADAM)
    (tmp_path / "weekly.toml").write_text('run = "run.toml"\n')
    definition = pipeline_files.read(tmp_path).definitions["weekly"]
    assert "version" not in definition["run"]
    assert definition["run"]["training"] == {"optimiser": "adam", "learning_rate": 0.001}
    through_api = PipelineConfig.from_dict({"run": tomllib.loads(ADAM)})
    assert through_api.run_config() == PipelineConfig.from_dict(definition).run_config()


@pytest.mark.extended
@pytest.mark.parametrize("version", [None, 2])
def test_a_task_object_is_sent_with_its_modules_whatever_the_version(
    control_plane, federation, tmp_path, monkeypatch, version
):
    enrol_third_site(control_plane)
    project = tmp_path / "project"
    project.mkdir()
    (project / "versioned_network.py").write_text("import torch\nnetwork = lambda: torch.nn.Linear(2, 2)\n")
    (project / "versioned_task.py").write_text(TASK)
    monkeypatch.syspath_prepend(project)
    try:
        run = federation.submit(__import__("versioned_task").task, version=version)
    finally:
        del sys.modules["versioned_task"], sys.modules["versioned_network"]
    assert any((tmp_path / "home").rglob("versioned_network.py"))
    assert federation.run(run.name).config["run"]["keep_loaded"]


def enrol_third_site(control_plane):
    with control_plane.store.write() as session:
        session.add(control_planes.a_site("west"))


def test_a_configuration_from_the_constructor_is_submitted_with_the_defaults(control_plane, federation):
    enrol_third_site(control_plane)
    config = fl.RunConfig(task={"name": "digits"}, training=fl.TrainingConfig(optimiser="adam"))
    stored = federation.run(federation.submit(config).name).config
    assert (stored["training"]["learning_rate"], stored["secagg"]["count_rows"]) == (0.001, True)


@pytest.mark.parametrize("written", [{}, {"secagg": {}}])
def test_two_sites_are_refused_for_a_masked_run(control_plane, federation, written):
    tables = {"task": {"name": "digits"}, **written}
    with raises_error(ConfigError, "too_few_sites", key="secagg") as refusal:
        federation.submit(tables)
    assert "secagg = false" in refusal.value.hint
    enrol_third_site(control_plane)
    listed = tables | {"round": {"sites": ["north", "south"]}}
    for route in ("runs", "forecasts"):
        assert (
            control_plane.client().post(f"/api/v1/{route}", json={"config": listed}).json()["code"] == "too_few_sites"
        )
    assert fl.RunConfig.from_dict(listed | {"secagg": {}}).secagg  # a stored run still loads
    assert federation.submit(listed | {"secagg": False}).status == "queued"
    assert federation.submit(tables).status == "queued"


@pytest.mark.parametrize(
    ("rounds", "key"),
    [
        ({"sites": ["north"]}, "round.min_online"),
        ({"sites": ["north", "north"]}, "round.min_online"),
        ({"sites": ["north", "south"], "quorum": 3}, "round.quorum"),
    ],
)
def test_a_run_that_could_never_start_is_refused_before_an_owner_sees_it(federation, rounds, key):
    tables = {"task": {"name": "digits"}, "secagg": False, "round": rounds}
    with raises_error(ConfigError, "too_few_sites", key=key):
        federation.submit(tables)
    assert fl.RunConfig.from_dict(tables).round.sites  # a stored run still loads
    assert federation.submit(tables | {"round": rounds | {"min_online": 1, "quorum": 1}}).status == "queued"


def test_every_way_to_submit_masks_a_file_as_an_empty_table_does(control_plane, federation, tmp_path):
    enrol_third_site(control_plane)
    text = '[task]\nname = "digits"\n[run]\nseed = 1\n'
    tables = tomllib.loads(text)
    names = [federation.start_run(file=text), federation.start_run(config=tables), federation.submit(tables).name]
    browser = sign_in(control_plane, "rosa")
    answer = open_form(browser, "/runs/new", "/runs/new").filled(file=text).send(browser)
    names.append(answer.headers["location"].partition("?")[0].rpartition("/")[2])
    written = federation.run(federation.start_run(file=f"{text}[secagg]")).config
    assert written["secagg"]["count_rows"]
    assert [federation.run(name).config for name in names] == [written] * 4

    expected = RunConfig.from_dict(written).secagg
    assert PipelineConfig.from_dict({"run": tables}).run_config().secagg == expected
    (tmp_path / "sweep.toml").write_text(text)
    assert [variant.config.secagg for variant in plan.variants(tmp_path / "sweep.toml", {}, [1, 2])] == [expected] * 2


DIGITS = '[task]\nname = "digits"\n'
UNMASKABLE = {
    "median": DIGITS + '[strategy]\nname = "median"',
    "FedAvg": DIGITS + '[strategy]\nname = "flwr.serverapp.strategy:FedAvg"',
    "max_batches": DIGITS + '[strategy]\nname = "scaffold"',
    "count_late": DIGITS + "[round]\ncount_late = true",
    "open_for_s": DIGITS + "[round]\nopen_for_s = 60",
    "encoding": DIGITS + '[round]\nencoding = "float16"',
    "only 2": DIGITS + '[round]\nsites = ["site-1", "site-2"]',
    "keep_updates": DIGITS + "[journal]\nkeep_updates = true",
    "by_site": '[task]\nname = "glm"\nformula = "y ~ x"\nsite_effects = true\nby_site = "x"',
}


@pytest.mark.parametrize(("cause", "text"), UNMASKABLE.items(), ids=UNMASKABLE)
def test_a_run_that_cannot_be_masked_is_refused_with_the_line_to_add(control_plane, tmp_path, capsys, cause, text):
    enrol_third_site(control_plane)
    client = control_plane.client()
    refusal = client.post("/api/v1/runs", json={"file": text})
    assert (refusal.status_code, cause in refusal.text, "secagg = false" in refusal.text) == (422, True, True)
    (file := tmp_path / "run.toml").write_text(text)
    assert cli.run(["run", "check", str(file)]) == 2
    assert refusal.json()["detail"] in capsys.readouterr().err
    assert cli.run(["run", "check", str(file), "--set", "secagg=false"]) == 0
    assert client.post("/api/v1/runs", json={"file": f"secagg = false\n{text}"}).status_code == 201


def test_a_data_check_needs_no_third_site_and_statistics_do(federation, tmp_path):
    (file := tmp_path / "run.toml").write_text(UNMASKABLE["median"])
    check = federation.start_run(config=data_client.query_config(file, "readiness").to_dict())
    assert federation.run(check).config["secagg"]  # so that the sites send no counts
    with raises_error(ConfigError, "too_few_sites", key="secagg"):
        federation.start_run(config=data_client.query_config(file, "statistics").to_dict())
    unmasked = federation.start_run(config=data_client.query_config(file, "statistics", secagg=False).to_dict())
    assert federation.run(unmasked).config["secagg"] is False


def test_distributed_noise_needs_no_table_and_local_noise_is_masked_too(control_plane, federation):
    enrol_third_site(control_plane)
    for mode in ("distributed", "local"):
        tables = {"task": {"name": "digits"}, "privacy": {"epsilon": 4, "mode": mode}}
        assert federation.run(federation.start_run(config=tables)).is_secure
        assert bool(RunConfig.from_dict(tables).secagg) == (mode == "distributed")  # as in a simulation


def test_custom_code_with_noise_but_without_masks_is_refused_without_an_initial_model(federation, tmp_path):
    (tmp_path / "noised.py").write_text("from fl import Digits\n\n\nclass Noised(Digits):\n    pass\n")
    text = 'secagg = false\ntask.name = "noised:Noised"\nprivacy = { epsilon = 4.0, mode = "local" }\n'
    (file := tmp_path / "run.toml").write_text(text)
    with pytest.raises(ConfigError, match="initial model would leave it unprotected") as refusal:
        federation.submit(file)
    assert "run.initial_model" in refusal.value.hint
    assert cli.run(["run", "check", str(file)]) == 2
    assert federation.submit(file, overrides={"task.name": "digits"}).status == "queued"
