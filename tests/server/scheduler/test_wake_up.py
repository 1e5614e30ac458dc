"""The real controller wakes a run's sites through a real gateway, without waiting for SuperLink."""

import pytest

from fl.flower.grid.gateway_client import GatewayClient
from fl.link.report import SiteReport
from server.gateway.routing import router
from tests.server.scheduler.test_suspended_runs import Fleet
from tests.support import control_planes
from tests.support.gateway.direct import EXPECTS_RUN, DirectCentre, id_of
from tests.support.play import ADA


class Centre(Fleet):
    """A centre with three more sites, which are connected to a gateway."""

    def __init__(self, folder, gateway):
        super().__init__(folder)
        self.gateway = gateway
        self.centre.home.socket.symlink_to(gateway.socket)
        self.links = {f"site-{link.node_id}": link for link in [gateway.link() for _ in range(3)]}
        with self.store.write() as session:
            session.add_all(control_planes.a_site(name, now_s=self.at_s, report="") for name in self.links)

    def woken(self):
        """Run the controller, and return the sites that get a notice before their next message."""
        self.tick()
        GatewayClient(self.gateway.socket).hours()  # the gateway has read the earlier connections by then
        app = self.gateway.serverapp()
        sites = []
        for name, link in self.links.items():
            message = app.submit(link)
            if link.next() is EXPECTS_RUN:
                sites.append(name)
                assert link.next() == message
            app.send(cancelled=[id_of(message)])
            assert link.next().message_id == id_of(message)
        return sites


@pytest.fixture
def centre(tmp_path):
    with DirectCentre(tmp_path / "gateway") as gateway:
        centre = Centre(tmp_path, gateway)
        yield centre
        centre.centre.close()


def test_the_selected_sites_with_the_dataset_are_woken_once_for_each_start(centre):
    selected, without_dataset, _ = centre.links
    name = centre.submit(selected, without_dataset)
    centre.set_site(without_dataset, report=SiteReport(datasets=()).to_json())
    centre.superlink.is_up = False
    assert centre.woken() == [selected]
    assert centre.woken() == []
    centre.superlink.is_up = True
    assert centre.woken() == []
    centre.actions.runs.pause(ADA, name)
    assert centre.woken() == []
    centre.actions.runs.resume(ADA, name)
    assert centre.woken() == [selected]


def test_a_run_without_a_slot_wakes_no_site(centre):
    for site in centre.links:
        centre.submit(site)
    assert centre.woken() == list(centre.links)[:2]


@pytest.mark.parametrize(("cohort", "num_woken"), [(1.0, 3), (2, 3), (1, 0), (0.1, 0)])
def test_a_run_that_samples_a_minority_wakes_no_site(centre, cohort, num_woken):
    centre.submit(*centre.links, cohort=cohort)
    assert len(centre.woken()) == num_woken


@pytest.mark.parametrize("has_expired", [False, True])
def test_a_site_that_connects_soon_after_the_start_is_woken(centre, monkeypatch, has_expired):
    if has_expired:
        monkeypatch.setattr(router, "_ANNOUNCE_FOR_S", 0.0)
    keys = centre.gateway.add_site()
    late = f"site-{keys.node_id}"
    with centre.store.write() as session:
        session.add(control_planes.a_site(late, now_s=centre.at_s, report=""))
    centre.submit(late)
    assert centre.woken() == []
    centre.links[late] = centre.gateway.link(keys)
    assert centre.woken() == ([] if has_expired else [late])
