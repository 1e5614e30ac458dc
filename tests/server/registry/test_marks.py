"""The centre keeps each site's highest marks, through the real gateway and the site's link."""

import asyncio
import json
import shutil

import pytest

from edge.enrolment import identity
from edge.home import Home
from edge.link import process
from edge.owner.egress import ledger_guard
from fl.errors import StorageError
from fl.link import marks
from fl.system.network import ports
from server.registry.join_tokens import invite, reinvite
from server.registry.sites import Registry
from server.store import Store
from tests.support import members
from tests.support.egress import send_private
from tests.support.link.world import until


@pytest.fixture
def centre(tmp_path):
    return members.make_centre(tmp_path / "server")


def stored(centre, number):
    centre.registry.flush()
    return json.loads(Registry(Store(centre.home.store)).marks.load(number))


def number_of(centre, joined):
    return centre.site_of_certificate(joined.certificate).number


def test_the_highest_marks_survive_a_revocation_a_rename_and_a_rejoin(centre):
    number, other = (number_of(centre, members.join(centre, site)) for site in ("berlin", "oslo"))
    centre.keep_marks(number, {"charges": "10", "replies": "3:aa"})
    assert json.loads(centre.keep_marks(number, {"charges": "9", "replies": "3:bb"}))["charges"] == "10"
    centre.registry.revoke("berlin", "")
    centre.registry.rename("berlin", "potsdam")
    assert number_of(centre, members.join(centre, "potsdam", again=True)) == number
    assert (stored(centre, number), stored(centre, other)) == ({"charges": "10", "replies": "3:aa"}, {})


def test_a_second_gateway_never_lowers_a_stored_mark(centre):
    number = number_of(centre, members.join(centre, "berlin"))
    second = Registry(Store(centre.home.store))
    second.marks.keep(number, {"charges": "4"})
    centre.keep_marks(number, {"charges": "5"})
    centre.registry.flush()
    second.flush()
    assert stored(centre, number) == {"charges": "5"}


def test_marks_survive_a_failed_write(centre, monkeypatch):
    number = number_of(centre, members.join(centre, "berlin"))
    centre.keep_marks(number, {"charges": "5"})

    def refuse(*_, **__):
        raise StorageError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(centre.registry.store, "write", refuse)
        with pytest.raises(StorageError):
            centre.registry.flush()
    assert stored(centre, number) == {"charges": "5"}


def test_a_site_cannot_fill_the_store_with_marks(centre):
    number = number_of(centre, members.join(centre, "berlin"))
    names = [letter * size for letter in "abcdef" for size in range(1, 30)]
    centre.keep_marks(number, {"charges": "9" * 5000, "<b>": "1", **dict.fromkeys(names, "1")})
    assert list(stored(centre, number)) == names[: marks.MAX_MARKS]


def test_a_site_learns_of_its_spending_after_a_live_restore_and_after_a_rejoin(centre, tmp_path):
    old, new = Home(tmp_path / "old"), Home(tmp_path / "new")

    async def run(home, while_connected):
        async with process.running(home, ports.free_port()) as status:
            await until(lambda: status.centre.channel.connection)
            await while_connected()

    async def spend():
        send_private(old, 3)

    async def restore():
        assert ledger_guard.alerts(old) == []
        for path in (*old.secagg.glob("privacy*"), old.egress):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        await until(lambda: "the centre knows of 3" in "".join(ledger_guard.alerts(old)))

    async def look():
        found = ledger_guard.rollback(new)
        assert "the centre knows of 3 charged replies, with ε = 0.99, and the ledger has 0" in found.message
        assert found.is_unstated

    with members.running_gateway(centre) as port:
        identity.join(members.at(invite(centre.enrolment, "berlin"), port), old, say=lambda _: None)
        asyncio.run(run(old, spend))  # the link stops at once, so only its last report has the marks
        asyncio.run(run(old, restore))
        identity.join(members.at(reinvite(centre.enrolment, "berlin"), port), new, say=lambda _: None)
        asyncio.run(run(new, look))
