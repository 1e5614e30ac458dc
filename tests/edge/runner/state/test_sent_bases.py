"""A site admits, verifies, keeps and deletes the base models that runs send."""

import dataclasses
import os
import shutil

import pytest

from edge.owner.admission import admit
from edge.owner.approvals import pending
from edge.runner.executors.pods import base_files
from edge.runner.notifications import DownloadError, Notifications
from edge.runner.state.sent_bases import SentBases
from edge.runner.task.task_state import TaskState
from fl import cli
from fl.errors import NotNowError, RefusedError
from fl.policy.loader import Policy
from fl.protocol.site_state import StateRef
from fl.tasks.weights.sent_base import link_beside, reference
from fl.tasks.weights.sent_base.cache import Cache
from fl.tasks.weights.sent_base.description import File
from fl.worker.state_store import DirectoryStore, run_key
from tests.support.approvals import a_home, a_request
from tests.support.bases import FILES, pack, write_base


@pytest.fixture
def home(tmp_path):
    home = a_home(tmp_path / "site")
    with (home.path / "site.toml").open("a") as file:
        file.write(f'data_dir = "{tmp_path}"\n')
    return home


@pytest.fixture
def base(home, tmp_path):
    """The description of a base whose archive the link has downloaded."""
    return pack(write_base(tmp_path / "model"), home.files)


@pytest.fixture
def bases(home):
    return SentBases(home, Notifications(home), home.path / "received.parcel")


def ask(home, base, text=None):
    request = a_request(task={"name": "text", "base": reference(base.digest), "text": "note"})
    request = dataclasses.replace(request, sent_base=base.encode() if text is None else text)
    return admit(home, home.site(), Policy.from_file(home.policy), request)


def provide(bases, base, state=None):
    bases.end_task()
    bases.provide(base, "message", state, lambda: None)


def files_beside(received):
    return {path.name: path.read_bytes() for path in link_beside(received).iterdir()}


@pytest.mark.parametrize("policy", ["[apps]\n", '[apps]\nallow = "any"\n'])
def test_every_policy_refuses_a_base_until_it_has_the_key(home, base, policy):
    policy = f"version = 3\napprovals.enabled = false\n{policy}"
    home.policy.write_text(policy)
    with pytest.raises(RefusedError, match=f"{base.digest}.*apps.sent_bases"):
        ask(home, base)
    home.policy.write_text(policy.replace("[apps]\n", "[apps]\nsent_bases = true\n"))
    assert ask(home, base).approval is None


def test_an_approval_covers_only_the_reviewed_digest_and_template(home, base, capsys):
    with pytest.raises(NotNowError):
        ask(home, base)
    (study,) = pending(home)
    assert cli.run(["site", "study", "show", study.id, "--home", str(home.path)]) == 0
    review = capsys.readouterr().out
    assert f"sha256 {base.digest}" in review
    assert r"{{ messages }}\x1b[2J" in review
    assert (
        cli.run(
            ["site", "study", "approve", study.id, "--until", "2999-01-01", "--accept-risk", "--home", str(home.path)]
        )
        == 0
    )
    assert ask(home, base).approval.is_approved
    for change in ({"digest": "0" * 64}, {"templates": {}}):
        with pytest.raises(NotNowError):
            ask(home, dataclasses.replace(base, **change))


def test_an_invalid_description_cannot_be_approved(home, base):
    valid = base.encode()
    for text in ("", '{"files": 1}', valid.replace("config.json", "modeling.py"), valid.replace(base.digest, "..")):
        with pytest.raises(RefusedError, match="the request is invalid"):
            ask(home, base, text)
    assert not pending(home)


def test_a_base_whose_description_hid_its_template_reaches_no_task(home, base, bases):
    with pytest.raises(DownloadError, match="differ from the centre's description"):
        provide(bases, dataclasses.replace(base, templates={}))
    assert not link_beside(home.path / "received.parcel").exists()


@pytest.mark.parametrize("name", ["chat_template.jinja", "config.json"])
def test_a_base_that_a_task_has_changed_is_restored(home, base, bases, name):
    provide(bases, base)
    (home.bases / base.digest / name).write_text("changed")
    provide(bases, base)
    assert files_beside(home.path / "received.parcel") == FILES


def test_a_base_that_cannot_fit_is_refused_before_its_download(base, bases):
    with pytest.raises(DownloadError, match="of disk, and"):
        provide(bases, dataclasses.replace(base, files={"model.safetensors": File(size_bytes=1 << 59, sha256="")}))


@pytest.mark.parametrize(("is_old", "has_result", "is_kept"), [(0, 0, True), (1, 0, False), (1, 1, True)])
def test_an_unused_base_expires_unless_a_personalised_model_needs_it(home, base, bases, is_old, has_result, is_kept):
    store = DirectoryStore(home.site_state / "heart")
    provide(bases, base, TaskState(store, ref=StateRef(run="run")))
    if has_result:
        store.write(f"{run_key('run')}/result-model", [b"model"])
    if is_old:
        os.utime(home.bases / f"{base.digest}.used", (0, 0))
    bases.sweep_if_due()
    assert (home.bases / base.digest).exists() is is_kept


def test_a_pod_fetches_each_file_once(home, base, bases, tmp_path):
    provide(bases, base)
    inputs = {}
    entry = base_files.offer(home.path / "received.parcel", inputs)
    cache = Cache(tmp_path / "pod")
    for _ in range(2):
        base_files.receive(entry, cache, tmp_path / "in.parcel", lambda name, path: shutil.copy(inputs.pop(name), path))
        assert files_beside(tmp_path / "in.parcel") == FILES
