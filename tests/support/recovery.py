"""Steps of a disaster recovery, for the tests and the benchmark. ``MAKE_RENEWALS_DUE`` also runs in a centre's pod."""

import contextlib
import subprocess
import sys

from fl.errors import FLError

MAKE_RENEWALS_DUE = """
import pathlib, sys
from sqlalchemy import update
from server.home import Home
from server.store.rows import bump_revision
from server.store.tables import Certificate
with Home(pathlib.Path(sys.argv[1])).open_store().write() as session:
    session.execute(update(Certificate).values(issued_s=Certificate.issued_s - 30 * 86400))
    bump_revision(session)
"""
"""Backdates the recorded certificates, so that the gateway asks each site to renew when it next connects or reports."""


def renew_certificates(centre):
    """Make all sites of a ``RealCentre`` renew their certificates, and wait until they have."""
    before = {path: path.read_bytes() for path in centre.folder.glob("site-*/certificates/chain.pem")}
    assert before
    subprocess.run([sys.executable, "-c", MAKE_RENEWALS_DUE, centre.home.path], check=True)
    assert centre.kill_part("server\0gateway\0")  # sites reconnect in seconds, but report only once a minute
    centre.wait(lambda: all(path.read_bytes() != chain for path, chain in before.items()), "the renewals")


def online_nodes(home):
    """Return the names of the nodes that SuperLink can send work to."""
    with contextlib.suppress(FLError), home.connect() as control:
        return {node.name for node in control.nodes() if node.status == "online"}
    return set()
