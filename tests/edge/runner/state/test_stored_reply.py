"""What a real runner does with a slow request: it sends heartbeats, and keeps the reply for a resumed run."""

import contextlib
import dataclasses
import itertools

import numpy as np
import pytest

from edge.home import Home
from edge.link.clearance import erase_withdrawn
from edge.owner.egress import site_pause
from edge.spool import stored_replies, studies
from edge.spool.datagrams import NotificationSocket
from fl.flower import records
from fl.flower.wire import bundles
from fl.protocol.port import Request
from fl.protocol.study import Study
from server.local import shards
from tests.support import egress
from tests.support.permits import declare
from tests.support.policies import opened
from tests.support.probe_apps import PROJECT

pytestmark = pytest.mark.extended

TASK = b"""
import os, time
import fl
from fl.tasks.builtin.digits import Digits

class Slow(Digits):
    def fit(self, model, data, training, seed):
        fl.report_progress(0.55)
        time.sleep(training.learning_rate)
        if training.batch_size == 13:
            raise OSError
        return {"loss": float(os.getpid())}
"""
FILES = {"pyproject.toml": PROJECT.replace("probe_app:app", "fl.flower.client_app:app").encode(), "slow.py": TASK}
REQUEST = Request(phase="train", round=1, attempt=1, seed=1)
_run_ids = itertools.count(100)


def train(site, run, *, request=REQUEST, bias=0.0, files=FILES, sleep_s=0.8, batch_size=8, **study):
    """Train in a new Flower run. Return the process that computed the reply, or the failure."""
    run_id = next(_run_ids)
    studies.store(Home(site.home), run_id, Study(run=run, **study))
    training = {"learning_rate": sleep_s, "batch_size": batch_size}
    job = records.RunFileJob(request=request, task={"name": "slow:Slow", "network": "linear"}, training=training)
    model = records.pack({"1.weight": np.zeros((10, 64), np.float32), "1.bias": np.full(10, bias, np.float32)})
    message = site.ask(bundles.pack(files), records.encode_job(job, model), run_id=run_id)
    if message.has_error():
        return message.error.reason
    reply = records.decode_reply("", request, message.content)
    return reply.failure or reply.metrics["loss"]


def test_a_resumed_run_gets_the_kept_reply_and_the_log_marks_it(site):
    assert len({train(site, "resumed") for _ in range(3)}) == 1
    logged = egress.entries(Home(site.home))[-3:]
    assert [entry.get("repeated") for entry in logged] == [None, True, True]
    assert len({(entry["request"], entry["rows"], entry["claimed_protection"]) for entry in logged}) == 1
    assert not egress.findings(Home(site.home))


def test_any_other_work_is_computed_again_and_replaces_the_kept_reply(site):
    changes = {
        "request": dataclasses.replace(REQUEST, attempt=2),
        "bias": 1.0,
        "batch_size": 4,
        "project": "other",
        "files": FILES | {"slow.py": TASK + b"\n"},
    }
    computed = [train(site, "changed", **dict([*changes.items()][:count])) for count in range(len(changes) + 1)]
    computed += [train(site, "changed"), train(site, "another run")]
    assert len(set(computed)) == len(computed)
    assert [entry.run for entry in stored_replies.entries(Home(site.home))].count("changed") == 1


def test_a_changed_policy_or_dataset_a_damaged_file_and_a_failure_are_never_answered_from_the_store(make_site):
    site = make_site()
    home = Home(site.home)
    computed = [train(site, "run")]
    site.policy.write_text(opened("[apps]\nallow = []\n"))
    assert "apps.allow" in train(site, "run")
    site.policy.write_text(opened("[data]\nmin_rows = 2\n"))
    computed.append(train(site, "run"))
    (file,) = home.stored_replies.glob("*/[0-9a-f]*")
    file.write_bytes(file.read_bytes()[:-1])
    computed.append(train(site, "run"))
    (elsewhere := site.home.parent / "elsewhere").mkdir()
    home.datasets.write_text(f'[datasets.default]\npath = "{elsewhere}"\n')
    computed.append(train(site, "run"))
    assert len(set(computed)) == 4
    home.datasets.unlink()
    assert train(site, "run", batch_size=13).code == "task_failed"
    assert not stored_replies.entries(home)


@pytest.mark.parametrize(("protection", "tenths"), [("", {5}), ('{"masked": true}', set())])
def test_the_heartbeat_has_the_fraction_only_in_a_plain_run(site, protection, tenths):
    train(site, "", sleep_s=0.01)  # the heartbeats during the import could fill the socket
    with contextlib.closing(NotificationSocket(Home(site.home).link_socket)) as link:
        train(site, "", sleep_s=2.5, protection=protection)
        heartbeats = [found for found in link.receive() if found.get("is_working")]
    assert heartbeats
    assert {found["tenths"] for found in heartbeats} - {None} == tenths


def test_a_kept_reply_outlasts_a_pause_but_not_a_deleted_row_or_a_withdrawal(make_site):
    site = make_site()
    home = Home(site.home)
    data = declare(home)
    shards.write(shards.ShardsConfig(task="digits"), [data])
    first = train(site, "run")
    site_pause.pause(home)
    erase_withdrawn(home, home.site())
    site_pause.resume(home)
    assert train(site, "run") == first
    (file,) = data.iterdir()
    np.savez(file, **{name: values[20:] for name, values in np.load(file).items()})
    assert train(site, "run") != first
    assert stored_replies.entries(home)
    declare(home, projects=["another"])
    erase_withdrawn(home, home.site())
    assert not stored_replies.entries(home)
    assert egress.entries(home, "withheld")[-1]["outcome"] == "erased"
