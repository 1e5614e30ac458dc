"""The ε of registered models with ancestors: on cards, in manifests, and after the upgrade of stored ones."""

import importlib
import json
import shutil

import pytest
from sqlalchemy import select, text

from fl.aggregation import ancestry
from fl.workflows import export
from server import web
from server.client import Client
from server.commands.model import model_export
from server.scheduler import recover
from server.store.tables import Model
from tests.fl.aggregation.test_ancestry import epsilon_by_hand, last, rho_in, train
from tests.support import backfills, control_planes


@pytest.fixture
def centre(tmp_path):
    centre = control_planes.create(tmp_path / "centre")
    web.install(centre.app)
    centre.actions.home.runs.mkdir(exist_ok=True)
    yield centre
    centre.store.close()


def register(centre, root, name, parent=None, **options):
    """Return the journal of a run whose last model the centre has registered."""
    runs = centre.actions.home.runs
    journal = shutil.move(train(root, name, parent, **options), runs / name)
    recover.adopt(centre.store, runs)
    return journal


def generations(centre, root):
    """Register three private generations, and a private child of a model without noise."""
    journals = [register(centre, root, "first")]
    for name in ("second", "third"):
        journals.append(register(centre, root, name, last(journals[-1])))
    register(centre, root, "after-plain", last(register(centre, root, "plain", is_private=False)))
    return [epsilon_by_hand(rho_in(*journals[: count + 1])) for count in range(3)]


def check_models(centre, root, expected):
    http = centre.client()
    with Client("https://fl.example.org", control_planes.LOCAL_TOKEN, transport=http._transport) as client:
        with centre.store.read() as session:
            numbers = session.scalars(select(Model.number).where(Model.round == 2).order_by(Model.run)).all()
        del numbers[3]
        for number, epsilon in zip(numbers, [*expected, None], strict=True):
            trained = model_export.download(client, str(number), None, root / "download.safetensors")
            stated = (client.model_card(str(number)).privacy.epsilon, export._lineage(trained)["epsilon"])
            assert stated == pytest.approx((epsilon, epsilon), abs=1e-4)
            page = http.get(f"/models/{number}", headers={"accept": "text/html"}).text
            assert (f"ε {epsilon:.2f}" if epsilon else "no ε, because an ancestor") in page
    return numbers


def test_cards_and_manifests_state_the_epsilon_of_all_ancestors(centre, tmp_path):
    check_models(centre, tmp_path, generations(centre, tmp_path))


def test_the_upgrade_corrects_stored_models_whose_journals_are_gone(centre, tmp_path, monkeypatch):
    home = centre.actions.home
    with monkeypatch.context() as patch:
        patch.setattr("fl.workflows.training.Engine._initial_guarantee", None)
        expected = generations(centre, tmp_path)
    home.models.mkdir(exist_ok=True)
    with centre.store.write() as session:
        for model in session.scalars(select(Model).order_by(Model.run)):
            facts = json.loads(model.provenance)
            facts.pop("guarantee", None)
            model.provenance = json.dumps(facts)
            name = ("first", "second", "third", "plain", "after-plain")[model.run - 1]
            shutil.copy(last(home.runs / name), home.models / f"{model.number}.safetensors")
        session.execute(text(importlib.import_module("server.store.migrations.versions.0016_model_privacy")._DUE))
    shutil.rmtree(home.runs / "first")
    backfills.start_control_plane(centre.store, home)
    numbers = check_models(centre, tmp_path, expected)
    assert ancestry.of_model(home.models / f"{numbers[2]}.safetensors").epsilon == pytest.approx(expected[2], abs=1e-4)
