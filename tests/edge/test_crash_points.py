"""A site is killed at every point of an admission, an approval and a reply. It recovers, and its records hold."""

import contextlib
import gc
import importlib
import multiprocessing.connection
import os
import sys

import pytest

from edge.home import Home
from edge.owner.approvals import store
from edge.site import prepare
from edge.spool import studies
from fl import cli
from fl.flower.wire.messages import reason_of
from fl.protocol.approval import is_pending
from fl.protocol.study import Study
from fl.system.confinement import task_confinement, task_paths
from tests.support import egress
from tests.support.crash_points import crashes
from tests.support.inbox import Node
from tests.support.probe_apps import app_of
from tests.support.rounds.killed import in_child

pytestmark = pytest.mark.guarantee

# With more threads, each task would search for the compute libraries.
SITE = 'id = "berlin"\ngateways = ["gateway.invalid:443"]\nthreads = 1\n'
POLICY = 'version = 3\nsecagg.unmasked = "allow"\n'
APP = app_of("@app.train()\ndef train(message, context):\n    return reply(message, answer=42)\n")
RUN_ID = 7
IMPORTS_OF_A_START = (
    "edge.runner.runner",
    "edge.runner.executors.warm.executor",
    "edge.runner.executors.warm.zygote",
    "numpy.random",
)


class Site:
    """A state directory whose real runner starts for a while, in a fork of this process."""

    def __init__(self, path):
        path.mkdir()
        self.home = Home(path)
        self.home.site_file.write_text(SITE)
        self.home.policy.write_text(POLICY)
        prepare(self.home)
        self.node = Node(path)
        studies.store(self.home, RUN_ID, Study(run="trial"))
        self.points = 0

    def work(self, begin=lambda: None, on_idle=lambda: os._exit(0)):
        """Run the runner, by default until it is idle. Call this in a child."""
        from edge.runner import __main__, config, runner

        def recover(self):
            recover_itself(self)
            begin()

        recover_itself = runner.Runner._recover_interrupted_task
        runner.Runner._recover_interrupted_task = recover
        runner.Idleness.stop_if_due = lambda _: on_idle()
        argv = config.command(self.home.path, ())
        sys.argv = argv[argv.index("-m") + 1 :]
        __main__.main()

    @contextlib.contextmanager
    def running(self):
        """Start the runner. It waits after its recovery and whenever it is idle, and continues in ``answer``."""
        self._turns, runner_end = multiprocessing.Pipe()

        def await_turn():
            if not runner_end.recv():
                os._exit(0)

        def on_idle():
            runner_end.send("idle")
            await_turn()

        self._child = in_child(lambda: self.work(await_turn, on_idle))
        with self._turns, runner_end:
            try:
                yield
            finally:
                self._turns.send(False)
                self._child.join()

    def answer(self):
        """Let the runner work until it is idle, and return the only reply."""
        self._turns.send(True)
        assert self._turns in multiprocessing.connection.wait([self._turns, self._child.sentinel]), "the runner failed"
        self._turns.recv()
        assert len(self.node.inbox.replies()) == 1
        return self.node.take()

    def ask(self):
        self.node.deliver(APP, run_id=RUN_ID)
        return self.answer()

    def approve(self, study, begin=lambda: None):
        begin()
        options = ["--until", "2999-01-01", "--accept-risk", "--home", str(self.home.path)]
        return cli.run(["site", "study", "approve", study, *options])

    def crashes(self, action):
        for point in crashes(self.home.path, action):
            self.points += 1
            print(point)  # shown after a failure
            yield
        assert self.points


@pytest.fixture
def site(tmp_path, record_property):
    # These are done once, and not in each fork.
    for module in IMPORTS_OF_A_START:
        importlib.import_module(module)
    task_confinement.has_namespaces()
    task_paths.installed()
    site = Site(tmp_path / "site")
    gc.freeze()
    yield site
    gc.unfreeze()
    record_property("points", site.points)


def pending_study(site):
    assert is_pending(reason_of(site.ask().error).cause)
    (entry,) = store.pending(site.home)
    return entry.id


def test_an_admission_leaves_one_pending_study_with_its_code(site):
    site.node.deliver(APP, run_id=RUN_ID)
    for _ in site.crashes(site.work):
        with site.running():
            assert site.answer().has_error()
            pending_study(site)
        assert store.bundle_path(site.home, store.pending(site.home)[0].scope.app).read_bytes() == APP
        assert not egress.findings(site.home)


def test_an_approval_counts_only_with_its_entry_in_the_log(site):
    with site.running():
        study = pending_study(site)
    assert cli.run(["site", "study", "list", "--home", str(site.home.path)]) == 0  # imports the commands once
    for _ in site.crashes(lambda begin: site.approve(study, begin)):
        with site.running():
            if site.ask().has_error():
                assert site.approve(study) == 0
                assert not site.ask().has_error()
        events = [entry["outcome"] for entry in egress.entries(site.home, "decision")]
        assert "approved" in events, events
        assert not store.pending(site.home)
        assert not egress.findings(site.home)


def test_no_result_leaves_without_its_entry_in_the_log(site):
    with site.running():
        assert site.approve(pending_study(site)) == 0
    site.node.deliver(APP, run_id=RUN_ID)
    for _ in site.crashes(site.work):
        with site.running():
            replies = [site.answer(), site.ask()]
        results = [reply.content["answer"]["answer"] for reply in replies if not reply.has_error()]
        logged = [entry for entry in egress.entries(site.home) if entry.get("outcome") == "sent"]
        assert results in ([42], [42, 42])
        assert len(results) <= len(logged), egress.entries(site.home)
        assert not egress.findings(site.home)
