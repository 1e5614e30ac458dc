"""Which files a site may download and upload, and how invalid uploads are handled."""

import asyncio
import errno
import hashlib
import os
import time

import numpy as np
import pytest

from fl.arrays import ArrayFile, Layout, write_arrays
from fl.errors import RefusedError, StorageError
from fl.flower.grid.files import ServerBlobStore
from fl.flower.wire.messages import with_file
from fl.link import files as growing
from fl.link import link_pb2 as link
from server.gateway.counters import Counters
from server.gateway.files import RETENTION_S, Files
from server.gateway.nodes import Node
from server.settings.gateway import GatewayConfig
from tests.support.gateway.queued import queue_message

CONTENT = b"an update" * 1000
DIGEST = hashlib.sha256(CONTENT).hexdigest()
MESSAGE = "m" * 64


@pytest.fixture
def files(tmp_path):
    return Files(GatewayConfig(reply_mib=1), tmp_path / "files", Counters())


def node(site="berlin", digest=""):
    """A site with one message, which names a file or none."""
    made = Node(site, 4, b"")
    queue_message(made, MESSAGE, 7, with_file("3", digest))
    return made


def ask(**changes):
    return link.FileAsk(**{"message_id": MESSAGE, "digest": DIGEST, "size_bytes": len(CONTENT), **changes})


def upload(files, node, ask, content=CONTENT):
    async def pieces():
        for start in range(0, len(content), 1000):
            yield content[start : start + 1000]

    return asyncio.run(files.receive_upload(node, ask, pieces()))


def get(files, node, ask):
    async def whole():
        return b"".join([piece.data async for piece in files.stream_download(node, ask)])

    return asyncio.run(whole())


def left(files):
    return [path for path in files.directory.rglob("*") if path.is_file()]


def test_a_site_can_resume_the_download_of_its_own_model_only(files):
    (files.directory / "7").mkdir()
    (files.directory / "7" / DIGEST).write_bytes(CONTENT)
    assert get(files, node(digest=DIGEST), ask(offset=5000)) == CONTENT[5000:]
    for stranger in (node(), node(digest="0" * 64), Node("paris", 5, b"")):
        with pytest.raises(RefusedError):
            get(files, stranger, ask())


def test_a_path_traversal_digest_is_refused(files, tmp_path):
    (tmp_path / "secret").write_bytes(b"secret")
    with pytest.raises(RefusedError, match="belongs to no message"):
        get(files, node(), ask(digest="../../secret"))
    with pytest.raises(RefusedError, match="not a SHA-256"):
        upload(files, node(), ask(digest="../../secret"))


def test_an_upload_is_resumed_and_gets_its_final_name_when_complete(files):
    berlin = node()
    state = upload(files, berlin, ask(), CONTENT[:4000])
    assert not state.is_whole
    assert files.find(berlin, ask()).offset == 4000
    assert upload(files, berlin, ask(offset=4000), CONTENT[4000:]).is_whole
    assert [path.name for path in left(files)] == [f"{MESSAGE}.{DIGEST}"]
    assert files.find(berlin, ask()).is_whole


@pytest.mark.parametrize(
    ("asked", "content", "words"),
    [
        ({"message_id": "n" * 64}, CONTENT, "was not delivered to site berlin, or is already answered"),
        ({"size_bytes": 2 << 20}, CONTENT, "the file has 2 MiB; the limit is 1 MiB"),
        ({"size_bytes": 5000}, CONTENT, "the file exceeds its declared size of 5000 bytes"),
    ],
)
def test_an_unrequested_or_oversized_upload_is_refused(files, asked, content, words):
    with pytest.raises(RefusedError, match=words):
        upload(files, node(), ask(**asked), content)
    assert not [path for path in left(files) if not path.name.endswith(".part")]


def test_an_upload_overwrites_an_update_that_the_serverapp_has_recycled(files, tmp_path, monkeypatch):
    for module in ("fl.flower.grid.files", "server.gateway.files"):
        monkeypatch.setattr(f"{module}.MIN_SPARE_BYTES", 100)
    model, store = tmp_path / "model", ServerBlobStore()
    digest = write_arrays(model, Layout((("w", (1,)),)), [np.zeros(1, np.float32)])
    with ArrayFile(model) as opened:
        store.offer(files.directory / "7", opened, ())
    for count in (3, 1):  # the second round replaces the unused files of the first
        updates = [tmp_path / f"update-{number}" for number in range(count)]
        for update in updates:
            update.write_bytes(b"x" * 2 * len(CONTENT))
        store.recycle(updates)
    assert store.spare_bytes() == 2 * len(CONTENT)
    assert upload(files, node(), ask()).is_whole
    assert {path.name for path in left(files)} == {digest, f"{MESSAGE}.{DIGEST}"}
    assert (files.directory / "7" / f"{MESSAGE}.{DIGEST}").read_bytes() == CONTENT


def test_a_file_that_does_not_match_its_digest_is_deleted(files):
    state = upload(files, node(), ask(), bytes(len(CONTENT)))
    assert state.status == growing.DAMAGED
    assert (
        state.refusal
        == f"the received file has the digest {hashlib.sha256(bytes(len(CONTENT))).hexdigest()[:16]}…, "
        + (f"expected {DIGEST[:16]}…")
    )
    assert left(files) == []


def test_an_upload_interrupted_by_a_full_disk_can_be_resumed(files, monkeypatch):
    def full(descriptor, piece):
        if os.fstat(descriptor).st_size >= 3000:
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(descriptor, piece)

    write = os.write
    monkeypatch.setattr(growing.os, "write", full)
    with pytest.raises(StorageError, match="No space left on device"):
        upload(files, node(), ask())
    monkeypatch.undo()
    offset = files.find(node(), ask()).offset
    assert offset == 3000
    assert upload(files, node(), ask(offset=offset), CONTENT[offset:]).is_whole


def test_the_files_of_a_run_are_deleted_an_hour_after_its_serverapp_disconnects(files):
    for run in ("7", "8"):
        (files.directory / run).mkdir()
        (files.directory / run / DIGEST).write_bytes(CONTENT)
        before = time.time() - RETENTION_S - 1
        os.utime(files.directory / run, (before, before))
    files.sweep(lambda run: run == 7)
    assert [path.parent.name for path in left(files)] == ["7"]


def test_a_site_has_two_files_for_a_message_and_none_for_that_of_another_site(files):
    berlin = node()
    for other in (b"a", b"b"):
        upload(files, berlin, ask(digest=hashlib.sha256(other).hexdigest(), size_bytes=1), other)
    upload(files, berlin, ask(digest="0" * 64), CONTENT[:100])
    upload(files, berlin, ask())
    with pytest.raises(RefusedError, match="not delivered to site paris"):
        upload(files, Node("paris", 5, b""), ask(digest="1" * 64))
    assert {path.name for path in left(files)} == {f"{MESSAGE}.{'0' * 64}.part", f"{MESSAGE}.{DIGEST}"}
