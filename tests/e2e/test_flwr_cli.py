"""A user with only Flower's CLI logs in to a real centre and trains an app at a real site, as the how-to shows."""

import json
import shlex
import ssl

import httpx
import pytest

from tests.support import flower_versions, pages
from tests.support.flwr_cli import CONNECTION, Flwr
from tests.support.real_centre import RealCentre
from tests.support.uploads import needs_confinement

pytestmark = [pytest.mark.federation, needs_confinement, pytest.mark.extended]

PAGE = "docs/how-to/use-a-flower-app.md#use-flowers-cli"


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    """A centre with one site, at which bob may submit code to the project xray."""
    centre = RealCentre(tmp_path_factory.mktemp("centre"), sites=1)
    try:
        control = json.loads((centre.home.path / "control.json").read_text())
        centre.url, centre.ca = control["url"], str(centre.home.path / control["ca"])
        with https(centre, headers={"Authorization": f"Bearer {control['token']}"}) as admin:
            admin.post("/api/v1/users", json={"name": "bob", "role": "operator", "projects": ["xray"]})
            admin.put("/api/v1/users/bob/permissions/submit-code").raise_for_status()
            centre.token = admin.post("/api/v1/users/bob/tokens", json={}).json()["token"]
        yield centre
    finally:
        centre.end()


def https(centre, **options):
    context = ssl.create_default_context(cafile=centre.ca)
    return httpx.Client(base_url=centre.url, verify=context, trust_env=False, timeout=120, **options)


@pytest.fixture(params=["installed", "other"])
def flwr(request, centre, tmp_path):
    """Bob's computer after ``flwr login``, with the centre's version of Flower or the other supported one."""
    try:
        python = flower_versions.python(getattr(flower_versions, request.param)())
    except OSError as err:
        pytest.skip(str(err))
    address = centre.url.removeprefix("https://")
    flwr = Flwr(tmp_path, address, centre.ca, python)
    (documented,) = pages.fences(PAGE, "toml")
    documented = documented.replace("fl.example.org:8444", address).replace("/home/ada/authorities.pem", centre.ca)
    (flwr.home / "config.toml").write_text(documented)
    with https(centre) as browser:
        browser.post("/sign-in", data={"token": centre.token})
        assert "Login successful" in flwr.login(browser)
    return flwr


def test_an_app_is_submitted_followed_and_listed_with_the_documented_commands(centre, flwr):
    run, listing, log = (shlex.split(line)[1:] for line in pages.fences(PAGE, "")[1].splitlines())
    output = flwr.run(*run)
    with centre.client() as client:
        row = max(client.runs(), key=lambda it: it.number)
    assert f"Successfully started run {row.number} in federation @fedfleet/xray" in output
    assert "hello 2.0\n" in output
    assert f"fedfleet: run {row.number} is completed" in output
    assert (row.state, row.submitted_by, row.project, row.rounds_done) == ("completed", "bob", "xray", 2)

    listed = next(it for it in flwr.json(*listing)["runs"] if it["run-id"] == str(row.number))
    assert (listed["status"], listed["fab-id"]) == ("finished:completed", "ada/greeter")
    assert listed["network-traffic"]["inbound-bytes"] > 0
    assert "hello 2.0\n" in flwr.run(*(str(row.number) if word == "1" else word for word in log))


@pytest.mark.parametrize("flwr", ["other"], indirect=True)
def test_a_running_app_is_stopped(centre, flwr):
    run_id = flwr.json("run", ".", CONNECTION, "--run-config", "rounds=100000")["run-id"]
    with centre.client() as client:
        centre.wait(lambda: client.run(run_id).row.rounds_done, "the first round")
        flwr.run("stop", run_id, CONNECTION)
        centre.wait(lambda: client.run(run_id).row.state == "stopped", "the stop")
    assert flwr.json("list", CONNECTION, "--run-id", run_id)["runs"][0]["status"] == "finished:stopped"
