"""An unknown cost is not zero, and a partial one says what it covers, in every interface."""

import dataclasses

import pytest

from fl.report.costing import Usage
from fl.report.facts.gather import gather
from fl.report.prices import GIB, Prices
from fl.report.render.view import tiles
from server import web
from server.commands.run.run_tables import usage_rows
from server.store.tables import RoundReply
from server.views.usage import Amount
from tests.support import control_planes
from tests.support.rounds.secure_simulator import run_securely, secure_simulator, secure_sites

GPU_PRICE = Prices(gpu_hour=360.0)
UNREPORTED = Usage(energy_j=None, gpu_s=None, cpu_s=None, up_bytes=GIB, down_bytes=GIB)
TRAINING = "for completed training only; omits {}evaluation and idle time"


@pytest.mark.parametrize(
    ("prices", "amounts", "expected"),
    [
        (Prices(), {}, (None, "")),
        (GPU_PRICE, {}, (None, "no figures for GPU time")),
        (GPU_PRICE, {"gpu_s": 0.0}, (0, TRAINING.format(""))),
        (Prices(gpu_hour=360.0, gib=1.0), {}, (2, "for traffic only; omits GPU time")),
        (Prices(gib=1.0), {"down_bytes": None}, (1, "for uploads only; omits downloads")),
        (Prices(kwh=1.0), {"gpu_s": 5.0}, (None, "no figures for GPU energy")),
        (Prices(kwh=1.0), {"gpu_s": 0.0}, (0, TRAINING.format(""))),
        (Prices(kwh=1.0), {"energy_j": 3.6e6, "lacks_energy": True}, (1, TRAINING.format("unmeasured energy, "))),
    ],
)
def test_only_known_amounts_are_priced(prices, amounts, expected):
    assert dataclasses.replace(UNREPORTED, **amounts).priced(prices) == expected


def test_the_report_of_a_secure_run_has_an_unknown_cost(tmp_path):
    credentials, sites = secure_simulator(tmp_path / "keys", secure_sites(3))
    run_securely(tmp_path / "run", sites, credentials=credentials)
    facts = gather(tmp_path / "run", prices=GPU_PRICE)
    assert facts.cost is None
    assert [tile.value for tile in tiles(facts) if tile.label == "cost"] == ["unknown"]
    assert gather(tmp_path / "run", prices=Prices(gib=1.0)).cost > 0


@pytest.mark.parametrize(
    ("unreported", "expected", "text"),
    [
        ((), ("all", 60, 6), "6.00 EUR, " + TRAINING.format("")),
        (("north",), ("some", 30, 3), "3.00 EUR, " + TRAINING.format("runs or sites without resource reports, ")),
        (("north", "south"), ("none", 0, None), "unknown: no figures for GPU time"),
    ],
)
def test_the_api_the_terminal_and_the_page_say_what_a_cost_covers(tmp_path, unreported, expected, text):
    centre = control_planes.create(tmp_path, prices=GPU_PRICE)
    control_planes.fill(centre.store, tmp_path)
    with centre.store.write() as session:
        session.query(RoundReply).filter(RoundReply.site.in_(unreported)).update({"report": "", "phase": "secagg"})
    web.install(centre.app)
    client = centre.client()
    of_run = client.get("/api/v1/runs/1").json()["usage"]
    (project,) = client.get("/api/v1/usage", params={"by": "project"}).json()
    for amount in (Amount(**of_run), Amount(**project["amount"])):
        assert (amount.time_coverage, amount.gpu_s, amount.cost) == expected
        assert dict(usage_rows(amount))["cost"] == text
    page = client.get("/runs/1/usage").text
    assert of_run["cost_note"] in page
    assert "0.00 EUR" not in page
    assert ">0 ms" not in page
