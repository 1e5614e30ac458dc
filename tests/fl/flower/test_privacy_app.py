"""Flower apps with differential privacy: ``privacy_mod`` at the sites, ``SecureGrid`` at the server."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from torch.nn import functional

from fl.errors import RunError
from fl.flower.node import site_of
from fl.flower.privacy import PrivacySection, clipped_sum, privacy_mod
from fl.flower.secagg import SecureGrid, secagg_mod
from fl.flower.wire.messages import ensure_identity
from fl.privacy.ledger import FILE, Ledger
from fl.secagg.receipt import verify_receipt
from fl.secagg.roster import parse_roster
from fl.tasks import Site, TrainingConfig
from fl.tasks.builtin.digits import Digits
from fl.tasks.trainer.loop import evaluate
from tests.fl.flower.secagg.test_secagg_app import Sites

pytestmark = pytest.mark.guarantee

TASK = Digits(network="linear")


def by_records(message, context):
    model = TASK.model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    data = TASK.train_data(Site("a", None, site_of(context).partition_id, 4))
    return Message(clipped_sum(model, functional.cross_entropy, *data.tensors), reply_to=message)


def ordinary_train(message, context):
    if site_of(context).id == "site-1":
        raise ValueError("row 17")
    moved = ArrayRecord({name: it + 100 for name, it in message.content["arrays"].to_torch_state_dict().items()})
    return Message(
        RecordDict({"arrays": moved, "metrics": MetricRecord({"num-examples": 9, "loss": 1.0})}), reply_to=message
    )


def start(directory, train, privacy, rounds=1, *, more=0, mod=privacy_mod):
    ensure_identity()
    app = ClientApp(mods=[mod])
    app.train()(train)
    sites = Sites(app, directory / "sites")
    grid = SecureGrid(sites, sites.credentials, privacy=privacy, rounds=rounds, learning_rate=5.0)
    zero = ArrayRecord({name: it * 0 for name, it in TASK.model().state_dict().items()})
    return FedAvg(fraction_evaluate=0.0).start(grid, zero, num_rounds=rounds + more), grid


def charged_answers(directory):
    return [run.answers for path in directory.rglob(FILE) for run in Ledger(path).read().runs.values()]


def test_an_app_learns_with_record_level_privacy_and_keeps_its_last_model_when_the_budget_is_spent(tmp_path):
    result, grid = start(tmp_path, by_records, PrivacySection(epsilon=8, spare_rounds=0), rounds=4, more=1)
    arrays = {name: array.numpy() for name, array in result.arrays.items()}
    assert evaluate(TASK, arrays, TASK.centre_data(), TrainingConfig()).metrics["accuracy"] > 0.6
    assert result.train_metrics_clientapp[4]["epsilon"] == pytest.approx(8, abs=0.01)
    assert charged_answers(tmp_path) == [4] * 4
    roster = grid.workflow.credentials.roster
    assert "clipped_sum" in " ".join(
        verify_receipt(grid.workflow.results[0].receipt, parse_roster(roster), roster).in_words()
    )


def test_site_level_privacy_protects_any_train_function_even_if_it_fails(tmp_path):
    """Six standard errors: a false alarm in 1e8 runs."""
    result, grid = start(
        tmp_path, ordinary_train, PrivacySection(epsilon=50, protects="site", clip=2.0, spare_rounds=0)
    )
    moved = np.concatenate([it.ravel() for it in result.arrays.to_numpy_ndarrays()])
    noise = grid.workflow.terms.cost.noise_multiplier * 2**0.5 * 2 / 4
    assert moved.std() == pytest.approx(noise, rel=0.17)
    assert moved.mean() * 650**0.5 == pytest.approx(2 * 3 / 4, abs=6 * noise)
    assert set(result.train_metrics_clientapp[1]) == {"epsilon"}
    assert charged_answers(tmp_path) == [1] * 4


@pytest.mark.parametrize(
    ("train", "privacy", "mod", "words"),
    [
        (ordinary_train, PrivacySection(epsilon=4), privacy_mod, "the app's reply is not clipped per record"),
        (by_records, PrivacySection(epsilon=4, protects="patient"), privacy_mod, "patients="),
        (by_records, None, privacy_mod, "an answer without noise"),
        (by_records, PrivacySection(epsilon=4), secagg_mod, "secagg_mod does not add"),
    ],
)
def test_nothing_is_sent_that_the_noise_is_not_calibrated_for(tmp_path, caplog, train, privacy, mod, words):
    with pytest.raises(RunError):
        start(tmp_path, train, privacy, mod=mod)
    logged = " ".join(
        it.getMessage()
        for it in caplog.records
        if it.name.endswith(("secagg.workflow", "secagg.secure_grid", "secagg.replies"))
    )
    assert words in logged
    assert "row 17" not in logged
    assert not charged_answers(tmp_path)
