"""At a real runner, the centre cannot compute the noise that a script adds, and only the site can make seeds public."""

import hashlib
import shutil

import numpy as np
import pytest

from edge import upgrade
from edge.home import Home
from fl import seeding
from tests.edge.runner.test_training_scripts import ask
from tests.support.script_projects import bundled

NOISE = """
import numpy as np
from fedfleet_script import rounds

model = {"slopes": np.zeros(3)}
for _ in rounds(model, examples=40):
    model["slopes"] = np.random.normal(0, 100, 3)
"""
PUBLIC_NOISE = np.random.RandomState(seeding.derive(1, "probe") % 2**31).normal(0, 100, 3).astype("f4").tolist()
"""What follows from the request's seed and the site's name."""


@pytest.fixture
def project(tmp_path):
    return bundled(tmp_path / "project", NOISE, arguments="")


def enrolled(make_site, **options):
    site = make_site(start=False, **options)
    home = Home(site.home)
    home.keys.mkdir(exist_ok=True)
    home.node_key.write_bytes(hashlib.sha256(bytes(site.home)).digest())
    return site


def noise(site, project, run, run_id):
    return ask(site, project, run=run, run_id=run_id).arrays["slopes"].tolist()


def test_noise_is_secret_and_repeats_only_in_the_same_run_of_a_site_with_the_same_keys(make_site, project):
    site, restored = enrolled(make_site, public_seeds=False), enrolled(make_site, public_seeds=False)
    site.start()
    restored.start()
    first = noise(site, project, "study", 1)
    assert len({*PUBLIC_NOISE, *first, *noise(site, project, "other", 2), *noise(restored, project, "study", 1)}) == 12

    shutil.copy(Home(site.home).node_key, Home(restored.home).node_key)
    assert noise(restored, project, "study", 3) == first


def test_only_a_run_that_began_before_the_upgrade_keeps_its_public_seeds(make_site, project, tmp_path):
    site = enrolled(make_site, public_seeds=True)
    site.start()
    assert noise(site, project, "earlier", 1) == PUBLIC_NOISE
    site.process.terminate()
    site.process.wait(20)

    home = Home(site.home)
    home.site_file.write_text(home.site_file.read_text().replace("public_seeds = true", ""))
    home.policy_upgrade.unlink()
    upgrade.run(home, print)
    site.start()
    assert noise(site, project, "earlier", 2) == PUBLIC_NOISE
    later = noise(site, project, "later", 3)
    assert later != PUBLIC_NOISE
    other_code = bundled(tmp_path / "other", NOISE + "# changed", arguments="")
    assert noise(site, other_code, "earlier", 4) != PUBLIC_NOISE

    upgrade.run(home, print)
    assert noise(site, project, "later", 5) == later
