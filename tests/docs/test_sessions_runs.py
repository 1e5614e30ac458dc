"""The commands of the pages on federations, simulations, Flower apps and reports work as shown."""

import pytest

from fl.runfile import RunConfig
from simulations import simulate
from tests.support import pages
from tests.support.sessions import also_installed, only_installed

FEDERATION = [
    "docs/tutorials/first-federation.md",
    "docs/tutorials/fault-tolerance.md",
    "docs/tutorials/simulate.md",
    "docs/how-to/use-a-flower-app.md#run-a-flower-app-on-real-sites",
    "docs/how-to/use-a-flower-app.md#download-a-runs-files",
    "docs/how-to/secure-aggregation.md",
]
REPORTS = ["docs/how-to/compare-runs.md#read-a-report", "docs/how-to/compare-runs.md#compare-simulations"]
SIMULATED_APP = "docs/how-to/use-a-flower-app.md#simulate-a-flower-app"


@pytest.mark.extended
@only_installed
def test_flower_apps_are_simulated_as_the_page_says(session):
    session.prepare("fl init flower-app")
    session.copy("legacy_app")
    session.follow(SIMULATED_APP)
    assert (session.directory / "final_model.pt").is_file()


@pytest.mark.extended
@also_installed
def test_reports_are_written_as_the_pages_say(session):
    for directory, seed in {"digits": 1, "sweep/one": 1, "sweep/two": 2}.items():
        tables = {"task": {"name": "digits", "network": "mlp"}, "run": {"name": "digits", "rounds": 1, "seed": seed}}
        simulate(RunConfig.from_dict(tables), session.directory / "runs" / directory, sites=3)
    for page in REPORTS:
        session.follow(page, without=["fl run export"])


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(900)
def test_a_federation_on_this_computer_does_what_the_tutorials_say(session):
    """A run, one that is killed and resumed, simulations, a Flower app, and secure aggregation."""
    session.copy("digits", "secagg_app")
    (session.directory / "clinics.toml").write_text(pages.fences("docs/tutorials/simulate.md", "toml")[0])
    (session.directory / "hidden.toml").write_text(pages.fences("docs/how-to/secure-aggregation.md", "toml")[0])
    for page in FEDERATION:
        session.follow(page)
    assert (session.directory / "results/final_model.pt").is_file()
    shown = "20261218-184034"
    session.python(pages.fences(FEDERATION[0], "python")[0].replace(shown, session.names[shown]))
