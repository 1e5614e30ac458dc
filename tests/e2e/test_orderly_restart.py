"""After an orderly restart of a real centre, a new run waits for the site that starts last."""

import pytest

from fl.journal.event_log import load_state
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes

pytestmark = [pytest.mark.federation, pytest.mark.extended]

RUN = {
    "task": {"name": "digits", "network": "mlp"},
    "run": {"rounds": 1},
    "round": {"min_online": 1, "rejoin_s": 600},
    "secagg": False,
}


def test_a_site_that_was_stopped_together_with_the_centre_is_in_the_first_run(tmp_path):
    centre = RealCentre(tmp_path, sites=2)
    try:
        centre.wait(lambda: len(online_nodes(centre.home)) == 2, "the sites")
        late = centre.sites.children["site-2"]
        centre.sites.stop("site-2", timeout_s=60)
        with centre.client() as client:
            centre.wait(lambda: client.site("site-2").row.condition == "away", "the site's departure")
        centre.up.terminate()
        centre.up.wait(120)
        centre.start()
        with centre.client() as client:
            name = client.start_run(config=RUN)

            def is_held():
                row = client.run(name).row
                assert row.state == "queued", "the run did not wait"
                return row.words.startswith("waits for site-2 to reconnect")

            centre.wait(is_held, "the wait")
            centre.sites.start("site-2", late.argv, env=late.env, log=late.log, restart=late.restart)
            centre.wait(lambda: client.run(name).row.state == "completed", "the run")
        assert load_state(centre.home.runs / name).round(1).closed.survivors == ("site-1", "site-2")
    finally:
        centre.end()
