"""The programs in "Adapt a script" run as they are written."""

import re

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

import fl
from tests.fl.tasks.script.test_trainer import make_site  # noqa: F401  # a fixture
from tests.support import pages, peers
from tests.support.script_projects import SIZES, table_of, write_sites
from tests.support.task_projects import write

# ruff: noqa: F811

PAGE = "docs/how-to/adapt-a-script.md"
LOCAL_HEAD, GAN, OPACUS = pages.fences(PAGE, "python")
(FEDPROX,) = pages.fences(PAGE, "toml")
RUN = """
run = { rounds = 3 }
task = { name = "train.py", arguments = "{data}" }
training = { epochs = 4 }
population = { data = "sites" }
"""

pytestmark = pytest.mark.extended


def by_hand(mu):
    """Return the body after FedProx with a head at each site."""
    sites = {}
    for name in SIZES:
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.Linear(3, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))
        sites[name] = net, torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.5)
    shared = {key: value.clone() for key, value in net[0].state_dict().items()}
    weights = {name: len(table_of(name)) - 15 for name in SIZES}
    for _ in range(3):
        for name, (net, optimiser) in sites.items():
            net[0].load_state_dict(shared)
            rows = torch.from_numpy(table_of(name)[15:]).float()
            for _ in range(4):
                optimiser.zero_grad()
                term = sum((value - shared[key]).square().sum() for key, value in net[0].named_parameters())
                ((net(rows[:, :3]) - rows[:, 3:]).square().mean() + mu / 2 * term).backward()
                optimiser.step()
        bodies = {name: net[0].state_dict() for name, (net, _) in sites.items()}
        shared = {key: sum(weights[it] * bodies[it][key] for it in sites) / sum(weights.values()) for key in shared}
    return {f"0.{key}": value.numpy() for key, value in shared.items()}


def test_a_local_head_with_fedprox_gives_the_body_of_a_hand_written_federation(tmp_path):
    write_sites(tmp_path)
    write(tmp_path, {"train.py": LOCAL_HEAD, "run.toml": RUN + FEDPROX})
    fl.simulate(tmp_path / "run.toml", tmp_path / "run", overrides={"strategy.proximal_mu": 1.0})
    model = load_file(tmp_path / "run/rounds/0003/model.safetensors")
    expected = by_hand(mu=1.0)
    assert model.keys() == expected.keys()
    for name, array in expected.items():
        np.testing.assert_allclose(model[name], array, atol=1e-5)


def test_a_local_baseline_has_no_proximal_term(tmp_path):
    write_sites(tmp_path)
    source = LOCAL_HEAD + '    print("body", body[0].weight.sum().item())\n'
    last_lines = []
    for mu in (0.0, 1.0):
        write(tmp_path, {"train.py": source, "run.toml": f"{RUN}baseline = {{}}\n{FEDPROX}"})
        fl.simulate(tmp_path / "run.toml", tmp_path / str(mu), overrides={"strategy.proximal_mu": mu})
        log = "".join(path.read_text() for path in sorted((tmp_path / str(mu)).rglob("north*.log")))
        last_lines.append(re.findall("body .*", log))
    assert len(last_lines[0]) == 24
    assert last_lines[0][11] != last_lines[1][11]
    assert last_lines[0][12:] == last_lines[1][12:]


def in_loaded_and_new_processes(make_site, source, **options):
    sites = [make_site(source, arguments="{data}", may_stay=may_stay, **options) for may_stay in (True, False)]
    loaded, restarted = (site.run() for site in sites)
    assert list(loaded) == ["weight", "bias"]
    for name, array in loaded.items():
        np.testing.assert_array_equal(restarted[name], array)
    return sites


def test_a_discriminator_stays_at_the_site_and_outlasts_its_process(make_site):
    in_loaded_and_new_processes(make_site, GAN)


@pytest.mark.download
def test_the_accountant_of_opacus_counts_all_rounds(make_site, monkeypatch):
    monkeypatch.setenv("FEDFLEET_ENVIRONMENT_OWN", str(peers.python("opacus")))
    sites = in_loaded_and_new_processes(make_site, OPACUS, environment="own")
    loaded, restarted = (list(map(float, re.findall(r"epsilon (\S+)", site.log.read_text()))) for site in sites)
    assert loaded == restarted == sorted(set(loaded))
    assert len(loaded) == 3
