"""A real centre and three sites live through weeks and years without a restart; see docs/design/test-methods.md."""

import contextlib
import shutil

import pytest

from edge.home import Home as SiteHome
from server.registry.ca import TransportCA
from server.registry.roster import Rosters
from tests.support.time_lapse import handshakes
from tests.support.time_lapse.clock import DAY_S, MISSING, Clock, move
from tests.support.time_lapse.federation import SITES, Federation, certificate

pytestmark = [
    pytest.mark.federation,
    pytest.mark.extended,
    pytest.mark.cold,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(bool(MISSING), reason=MISSING),
]


@pytest.fixture
def stack():
    with contextlib.ExitStack() as resources:
        yield resources


def gateway_handshake(federation, site, clock=None):
    return handshakes.with_grpc(clock or federation.clock, federation.gateway, SiteHome(federation.folder / site))


def await_problems(federation, *subjects):
    """Wait until the status lists exactly these subjects."""
    federation.wait(lambda: federation.problems().keys() == set(subjects), f"a status with only {subjects}")
    return federation.problems()


def await_notification(federation, subject):
    federation.wait(lambda: ("certificate.ends", subject) in federation.notifications(), f"a notice about {subject}")


def live_until(federation, day):
    while federation.day < day:
        federation.step(2)
        await_problems(federation)


def test_only_the_wall_clock_moves_and_files_age_with_it(tmp_path):
    code = """
import os, sys, threading, time
began = time.monotonic()
time.sleep(0.1)
threading.Event().wait(0.1)
print(time.time(), began, time.monotonic() - began, os.stat(sys.argv[1]).st_mtime)
"""
    with contextlib.closing(Clock(tmp_path / "clock")) as clock:
        (tmp_path / "file").touch()
        first_wall_s, first_monotonic_s, _, written_s = map(float, clock.python(code, tmp_path / "file").split())
        move([clock], 30 * DAY_S)
        wall_s, monotonic_s, waited_s, modified_s = map(float, clock.python(code, tmp_path / "file").split())
    assert wall_s - first_wall_s == pytest.approx(30 * DAY_S, abs=300)
    assert monotonic_s == pytest.approx(first_monotonic_s, abs=300)
    assert waited_s >= 0.19
    assert modified_s == written_s == pytest.approx(first_wall_s, abs=300)


def test_forty_days_with_the_defaults_a_long_outage_and_clocks_that_step_back(tmp_path, stack):
    federation = Federation(tmp_path, stack)
    federation.run_securely()
    check_that_tls_libraries_see_the_clock(federation)
    live_until(federation, 6)
    switch_off_lyon_for_eight_days(federation)
    live_until(federation, 24)
    set_back_all_clocks(federation)
    set_back_one_clock_at_a_time(federation)
    live_until(federation, 40)
    federation.run_securely()
    federation.check_no_restart()
    assert federation.secure_runs == 5 + federation.steps // 10
    assert federation.notifications() == {("site.away", "lyon"), ("certificate.ends", "lyon")}
    check_logs(federation)


def check_that_tls_libraries_see_the_clock(federation):
    assert gateway_handshake(federation, "berlin") == "accepted"
    with contextlib.closing(Clock(federation.folder / "later")) as later:
        move([later], 8 * DAY_S)
        assert federation.api_handshake(clock=later) == "certificate has expired"
        assert "certificate has expired" in gateway_handshake(federation, "berlin", later)


def switch_off_lyon_for_eight_days(federation):
    federation.switch_off("lyon")
    assert await_problems(federation, "lyon")["lyon"].kind == "away"
    for _ in range(3):
        federation.step(2)
        await_problems(federation, "lyon")
    assert "certificate expires at" in await_problems(federation, "lyon")["lyon"].cause
    await_notification(federation, "lyon")
    assert gateway_handshake(federation, "lyon") == "accepted"

    federation.step(2)
    assert gateway_handshake(federation, "lyon").startswith("UNAVAILABLE")  # refused by the running gateway's TLS
    assert gateway_handshake(federation, "berlin") == "accepted"
    federation.switch_on("lyon")
    advice = "ask the operator to run fl server site rejoin"
    federation.wait(lambda: advice in federation.site_status("lyon").get("waits_for", ""), "the owner's warning")
    federation.check_no_restart()  # from here on, also of lyon
    warning = await_problems(federation, "lyon")["lyon"]
    assert (warning.kind, warning.command) == ("expired", "fl server site rejoin lyon")
    federation.enrol("lyon", warning.command)
    federation.settle()


def set_back_all_clocks(federation):
    """Step back so far that the certificates which were just renewed are not valid yet."""
    for path in (federation.chain("berlin"), federation.home.gateway / "server.crt"):
        assert certificate(path).not_valid_before_utc.timestamp() > federation.clock.now() - 2 * DAY_S
    federation.step(-2)
    assert gateway_handshake(federation, "berlin") == "accepted"
    federation.run_securely()


def set_back_one_clock_at_a_time(federation):
    """Set back a site's clock, and then the centre's, by more than Flower tolerates."""
    move([federation.oslo_clock], -3600)
    federation.wait(lambda: "behind the centre's" in federation.site_status("oslo")["clock"], "the owner's warning")
    assert "clock" in await_problems(federation, "oslo")["oslo"].cause
    federation.run_securely()
    move([federation.clock], -3600)
    federation.run_securely()
    await_problems(federation)
    move([federation.clock, federation.oslo_clock], 3600)  # so that the last step ends on day 40


def test_the_ca_rotates_by_itself_and_people_act_only_when_warned(tmp_path, stack):
    federation = Federation(tmp_path, stack, "--certificate-days 90")
    ca = TransportCA(federation.home.ca)
    first_authorities = shutil.copy(tmp_path / "authorities.pem", tmp_path / "first.pem")
    actions = []
    while federation.steps < 50:  # 1,400 days; the CA rotates after 1,217, and its successor takes over 90 later
        federation.step(28)
        federation.wait(lambda: federation.problems().keys() <= {"roster", "CA"}, "a status without other problems")
        problems = federation.problems()
        if "roster" in problems:
            renew_roster(federation, problems["roster"])
            actions.append("roster")
        if "CA" in problems and "CA" not in actions:
            distribute_new_ca(federation, problems["CA"])
            actions.append("CA")
    assert sorted(actions) == ["CA"] + 4 * ["roster"]
    assert federation.secure_runs == 5
    (authority,) = ca.all()
    assert authority.number == 2
    for site in SITES:
        certificate(federation.chain(site)).verify_directly_issued_by(authority.certificate)
        assert gateway_handshake(federation, site) == "accepted"
    assert federation.api_handshake(first_authorities) == "unable to get local issuer certificate"
    await_problems(federation)
    federation.check_no_restart()
    assert federation.notifications() == {("certificate.ends", "roster"), ("certificate.ends", "CA")}
    check_logs(federation)


def renew_roster(federation, warning):
    assert Rosters(federation.home.secagg).current().expires_s - federation.clock.now() > 30 * DAY_S
    assert "fl server roster sign" in warning.command
    await_notification(federation, "roster")
    federation.sign_roster()
    assert "roster" not in federation.problems()


def distribute_new_ca(federation, warning):
    assert TransportCA(federation.home.ca).all()[-1].serves_from_s - federation.clock.now() > 30 * DAY_S
    assert "control/authorities.pem" in warning.command
    assert "fl server backup FILE" in warning.command
    await_notification(federation, "CA")
    federation.copy_authorities()
    federation.fl("fl server backup centre.backup")


def check_logs(federation):
    federation.fl("fl server audit verify")
    for site in SITES:
        federation.fl("fl site log verify", site)
