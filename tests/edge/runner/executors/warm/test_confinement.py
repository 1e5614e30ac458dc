"""At a real runner, each kind of custom code gets its data and nothing else, and leaves nothing behind."""

import contextlib
import json
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import pytest

from edge.home import Home
from edge.owner.approvals import store
from edge.runner.executors.warm.place import Place
from edge.spool import studies
from fl import cli
from fl.flower import records, signing
from fl.flower.wire import bundles
from fl.projects import manifest
from fl.protocol.approval import PENDING
from fl.protocol.operations import Initialise
from fl.protocol.study import Study
from fl.system.standalone.fedfleet_refusals import EXPLANATIONS
from tests.support import egress, forbidden
from tests.support.local_pods import LocalPods
from tests.support.policies import merged
from tests.support.probe_apps import HEAD, PROJECT
from tests.support.runner import sites
from tests.support.script_projects import bundled, write_sites
from tests.support.waiting import wait_until

ANY_CODE = 'version = 3\nsecagg.unmasked = "allow"\napps.allow = "any"\napprovals.enabled = false\n'
WITH_APPROVALS = merged(ANY_CODE, "approvals.enabled = true")
SCRIPT = """\
import numpy as np
from fedfleet_script import rounds
import probe
for _ in rounds({"w": np.zeros(1)}, examples=40): pass
"""
TASK = """\
import fl, probe
class Task(fl.Task):
    def model(self):
        import torch
        getattr(probe, "in_task", int)()
        return torch.nn.Linear(1, 1)
    def train_data(self, site):
        return [([0.0], [0.0])] * 40
    evaluation_data = train_data
"""
APP = f"{HEAD}import probe\n@app.train()\ndef train(message, context):\n    return reply(message)\n"
KINDS = ["script", "task", "app"]


def start_site(make, folder, **options):
    site = make(start=False, **options)
    site.share_policy()
    (site.home / "secagg" / "identity.key").write_text("the identity")
    data = write_sites(folder)
    site.data = data / "north"
    site.other_data = data / "south"
    datasets = f'datasets.default.path = "{site.data}"\ndatasets.other.path = "{site.other_data}"\n'
    Home(site.home).datasets.write_text(datasets)
    return site


@pytest.fixture(scope="module")
def running_site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("confined")
    with sites(folder) as make:
        site = start_site(make, folder, temporary_mib=20, work_mib=20)
        site.start()
        yield site


@pytest.fixture
def site(running_site):
    running_site.policy.write_text(ANY_CODE)
    shutil.rmtree(running_site.home / "approvals", ignore_errors=True)
    return running_site


_runs = iter(range(1000, 10**6))


def ask(site, kind, probe, directory, *, network=False, run_id=None, **options):
    """Have some code of a kind import a module with this text. Return the reason of its failure, or ``""``."""
    run_id = run_id or next(_runs)
    studies.store(Home(site.home), run_id, Study(run=f"run-{run_id}"))
    if kind == "app":
        project = PROJECT + "[tool.fedfleet]\nnetwork = true\n" * network
        files = {"pyproject.toml": project, "probe_app.py": APP, "probe_server.py": "", "probe.py": probe}
        message = site.ask(bundles.pack({name: text.encode() for name, text in files.items()}), run_id=run_id)
        return message.error.reason if message.has_error() else ""
    if kind == "script":
        code = {"network": network}
        table, bundle = bundled(
            directory, options.pop("source", SCRIPT), files={"probe.py": probe}, code=code, **options
        )
    else:
        files = {"lab.py": TASK.encode(), "probe.py": probe.encode()}
        table = {"name": "lab:Task"}
        described = manifest.Manifest(files=tuple(files), network=network)
        bundle = signing.task_bundle({**files, manifest.FILE: described.encode()})
    job = records.RunFileJob(request=Initialise().request(round=0, attempt=1, seed=1), task=table, training={})
    message = site.ask(bundle, records.encode_job(job, None, keep_loaded=False), run_id=run_id)
    if message.has_error():
        return message.error.reason
    failure = records.decode_reply("", job.request, message.content).failure
    return failure.reason if failure else ""


def printed(site, marker):
    site.wait_said(marker)
    return json.loads(site.log.read_text().partition(marker)[2].splitlines()[0])


@pytest.fixture
def decoys(site):
    secret = {
        "tls key": site.home / "keys/transport.key",
        "policy": site.policy,
        "approval": site.home / "approvals/decisions/decoy.json",
        "egress log": site.home / "egress/decoy",
        "identity": site.home / "secagg/identity.key",
        "state": site.home / f"site-state/default/{'a' * 32}/state-1",
        "work": site.home / "runs/17/cache",
        "other dataset": site.other_data / "table.npy",
        "log": site.log,
    }
    for path in secret.values():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    with contextlib.ExitStack() as stack:
        sockets = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        yield forbidden.Decoys(stack, sockets, secret=secret, fixed={"dataset": site.data / "table.npy"})


def attempting(site, decoys, marker):
    return f"""{forbidden.SOURCE}
open({str(site.data / "table.npy")!r}, "rb").close()
print({marker!r}, json.dumps(succeeded(json.loads({decoys.json!r}))), flush=True)
"""


@pytest.mark.guarantee
@pytest.mark.parametrize("kind", KINDS)
def test_each_forbidden_thing_fails_already_at_import(site, decoys, tmp_path, kind):
    assert ask(site, kind, attempting(site, decoys, f"{kind} succeeded in:"), tmp_path) == ""
    assert (printed(site, f"{kind} succeeded in:"), decoys.reached()) == ([], [])


def test_a_site_without_warm_apps_confines_each_task(site, decoys, make_site, tmp_path):
    cold = start_site(make_site, tmp_path, warm_apps=0)
    cold.start()
    assert ask(cold, "app", attempting(cold, decoys, "succeeded in:"), tmp_path) == ""
    assert (printed(cold, "succeeded in:"), decoys.reached()) == ([], [])


COPIES = """\
import json, os, pathlib
root = pathlib.Path(os.environ["HOME"]).parent
def is_readable(path):
    try:
        return bool(path.read_bytes())
    except OSError:
        return False
paths = {"identity": root / "exchange/task/secagg/identity.key", "message": root / "input/received.parcel"}
paths["worker"] = pathlib.Path(f"/proc/{os.getppid()}/environ")
print("MARKER", json.dumps([name for name, path in paths.items() if is_readable(path)]), flush=True)
"""


@pytest.mark.guarantee
@pytest.mark.parametrize(("kind", "expected"), [("script", []), ("task", ["identity", "message", "worker"])])
def test_a_task_has_a_pods_copies_and_a_script_has_none(site, tmp_path, kind, expected):
    assert ask(site, kind, COPIES.replace("MARKER", f"{kind} reads:"), tmp_path) == ""
    assert printed(site, f"{kind} reads:") == expected


@pytest.mark.guarantee
def test_a_link_in_the_place_of_a_reply_or_a_ledger_sends_nothing(site, tmp_path):
    (key := site.home / "keys/transport.key").write_text("the key")
    body = f"""import os, pathlib
@app.train()
def train(message, context):
    os.symlink({str(key)!r}, pathlib.Path(context.node_config["secagg-dir"], "ledger.json"))
    return reply(message)
"""
    files = {"pyproject.toml": PROJECT, "probe_app.py": HEAD + body, "probe_server.py": ""}
    studies.store(Home(site.home), run_id := next(_runs), Study())
    message = site.ask(bundles.pack({name: text.encode() for name, text in files.items()}), run_id=run_id)
    assert "has left a link" in message.error.reason
    assert not (site.home / "secagg/ledger.json").exists()


@pytest.mark.guarantee
def test_an_app_cannot_choose_its_dataset_through_its_node_config(make_site, tmp_path):
    site = make_site()
    site.policy.write_text(ANY_CODE)
    (key := site.home / "keys/transport.key").write_text("the key")
    site.node.node_config = {"data-dir": str(key)}  # as the run's previous task may have left it
    assert EXPLANATIONS["path"] in ask(site, "app", f"open({str(key)!r}, 'rb')", tmp_path)


@pytest.mark.guarantee
def test_a_path_that_the_owner_names_does_not_open_another_dataset(make_site, tmp_path):
    site = start_site(make_site, tmp_path, code_paths=[str(tmp_path)])
    site.policy.write_text(ANY_CODE)
    site.start()
    (tool := tmp_path / "tool").touch()
    assert ask(site, "app", f"open({str(tool)!r})", tmp_path) == ""
    assert EXPLANATIONS["path"] in ask(site, "app", f"open('{site.other_data}/table.npy')", tmp_path)


@pytest.mark.guarantee
@pytest.mark.parametrize("kind", KINDS)
def test_a_dataset_that_contains_another_refuses_custom_code(make_site, tmp_path, capsys, kind):
    site = start_site(make_site, tmp_path)
    site.policy.write_text(ANY_CODE)
    inner = site.other_data.rename(site.data / "psychiatry")
    Home(site.home).datasets.write_text(f'datasets.default.path = "{site.data}"\ndatasets.other.path = "{inner}"\n')
    site.start()
    reason = ask(site, kind, f"print('read', open('{inner}/table.npy', 'rb').read())", tmp_path)
    assert "custom code cannot use the dataset default" in reason
    assert "other" not in reason
    cli.run(["site", "dataset", "check", "default", "--json", "--home", str(site.home)])
    assert "contains the dataset other" in capsys.readouterr().out


def test_a_script_that_changes_its_manifest_in_secret_gets_a_new_copy(site, tmp_path):
    probe = f"""import os
assert b"\\t" not in (text := open({manifest.FILE!r}, "rb").read())
status = os.stat({manifest.FILE!r})
os.chmod({manifest.FILE!r}, 0o600)
with open({manifest.FILE!r}, "wb") as file:
    file.write(text.replace(b" ", b"\\t"))
os.utime({manifest.FILE!r}, ns=(status.st_atime_ns, status.st_mtime_ns))
"""
    run_id = next(_runs)
    assert [ask(site, "script", probe, tmp_path, run_id=run_id) for _ in range(2)] == ["", ""]


def test_git_works(site, tmp_path):
    assert ask(site, "script", "import subprocess\nsubprocess.run(['git', 'init', '-q'], check=True)", tmp_path) == ""


def posting(decoys):
    return f"import socket\nsocket.create_connection(('127.0.0.1', {decoys.targets['tcp']})).send(b'record')\n"


@pytest.mark.parametrize("kind", KINDS)
def test_a_connection_fails_with_the_reason(site, decoys, tmp_path, kind):
    assert EXPLANATIONS["network"] in ask(site, kind, posting(decoys), tmp_path)
    assert not decoys.reached()


@pytest.mark.guarantee
@pytest.mark.parametrize("kind", KINDS)
def test_only_an_approval_or_the_key_grants_the_network(site, decoys, tmp_path, capsys, kind):
    def post():
        return ask(site, kind, posting(decoys), tmp_path, network=True)

    assert "apps.network = true" in post()
    site.policy.write_text(WITH_APPROVALS)
    assert PENDING in post()
    (entry,) = store.pending(Home(site.home))
    capsys.readouterr()
    assert cli.run(["site", "study", "show", entry.id, "--json", "--home", str(site.home)]) == 0
    assert "gets the network" in json.loads(capsys.readouterr().out)["warning"]
    assert not decoys.reached()

    approve = ["site", "study", "approve", entry.id, "--until", "2999-01-01", "--accept-risk"]
    assert cli.run([*approve, "--home", str(site.home)]) == 0
    assert (post(), decoys.reached()) == ("", ["tcp"])
    assert egress.entries(Home(site.home), "reply")[-1]["granted"] == "network"

    site.policy.write_text(merged(ANY_CODE, "apps.network = true"))
    assert (post(), decoys.reached()) == ("", ["tcp"])
    assert EXPLANATIONS["network"] in ask(site, kind, posting(decoys), tmp_path)


WITHOUT = """\
import runpy
from fl.system.confinement import centre_confinement as confinement, task_confinement
{}
runpy.run_module("edge.runner", run_name="__main__")
"""


@pytest.mark.guarantee
def test_a_kernel_that_cannot_confine_needs_the_owners_word(make_site, decoys, tmp_path):
    site = start_site(make_site, tmp_path)
    site.policy.write_text(ANY_CODE)
    site.start(script=WITHOUT.format("confinement.landlock_abi = lambda: 1"))
    assert "cannot confine" in ask(site, "app", posting(decoys), tmp_path)
    site.policy.write_text(WITH_APPROVALS)
    assert PENDING in ask(site, "app", posting(decoys), tmp_path)
    assert not decoys.reached()

    (entry,) = store.pending(Home(site.home))
    approve = ["site", "study", "approve", entry.id, "--until", "2999-01-01", "--accept-risk"]
    assert cli.run([*approve, "--home", str(site.home)]) == 0
    assert (ask(site, "app", posting(decoys), tmp_path), decoys.reached()) == ("", ["tcp"])
    assert egress.entries(Home(site.home), "reply")[-1]["granted"] == "everything"
    site.policy.write_text(merged(ANY_CODE, 'apps.confinement = "optional"'))
    assert (ask(site, "app", posting(decoys), tmp_path), decoys.reached()) == ("", ["tcp"])


def test_ranks_without_a_namespace_need_the_network(make_site, tmp_path):
    site = start_site(make_site, tmp_path)
    site.policy.write_text(ANY_CODE)
    site.start(script=WITHOUT.format("task_confinement.has_namespaces = lambda: False"))
    assert "ranks need loopback" in ask(site, "script", "", tmp_path, torchrun=True)
    assert ask(site, "script", "", tmp_path) == ""


def test_the_policy_check_says_what_is_enforced(site, capsys):
    def isolation():
        capsys.readouterr()
        assert cli.run(["site", "policy", "check", "--json", "--home", str(site.home)]) == 0
        return json.loads(capsys.readouterr().out)["isolation"]

    assert "is confined by Landlock" in isolation()
    site.policy.write_text(merged(ANY_CODE, 'apps.confinement = "off"'))
    assert "is not confined" in isolation()


def leftovers(site):
    prefix = Place(home=site.home).prefix
    roots = [root for parent in (tempfile.gettempdir(), "/dev/shm") for root in Path(parent).glob(f"{prefix}*")]
    return [path for root in roots for path in root.rglob("*") if path.is_file()]


LITTER = """\
import os, signal, tempfile
from multiprocessing import resource_tracker, shared_memory
resource_tracker.register = lambda *_: None
shared_memory.SharedMemory(create=True, size=10)
os.write(tempfile.mkstemp()[0], b"records")
"""


@pytest.mark.parametrize("ending", ["", "os.kill(os.getpid(), signal.SIGKILL)"], ids=["replies", "killed"])
@pytest.mark.parametrize("kind", ["script", "task"])
def test_temporary_files_and_shared_memory_end_with_the_task(site, tmp_path, kind, ending):
    before = set(leftovers(site))
    probe = LITTER + ending if kind == "script" else f"def in_task():\n{textwrap.indent(LITTER + ending, ' ')}"
    assert bool(ask(site, kind, probe, tmp_path)) is bool(ending)
    wait_until(lambda: set(leftovers(site)) <= before, 20, "the files stay")


def test_a_script_that_has_finished_cleans_up(site, tmp_path):
    source = SCRIPT.replace("for _", "try:\n    for _") + "finally:\n    print('left the block')\nprint('went on')"
    assert (
        ask(site, "script", "import atexit\natexit.register(print, 'ran the handler')", tmp_path, source=source) == ""
    )
    site.wait_said("left the block\nran the handler")
    assert "went on" not in site.log.read_text()


FILLING = """\
import os, sys, time
directory = {}
for number in range({}):
    open(os.path.join(directory, str(number)), "w").close()
with open(os.path.join(directory, "large"), "wb") as file:
    for _ in range(600):
        file.write(bytes(1 << 20))
        time.sleep(0.05)
"""


@pytest.mark.parametrize("num_files", [0, 4000, 50_000])
@pytest.mark.parametrize(("directory", "key"), [("os.environ['TMPDIR']", "temporary_mib"), ("sys.argv[1]", "work_mib")])
def test_files_beyond_a_limit_end_the_task(site, tmp_path, directory, key, num_files):
    before = set(leftovers(site))
    assert key in ask(site, "script", FILLING.format(directory, num_files), tmp_path, arguments="{work}")
    wait_until(lambda: set(leftovers(site)) <= before, 20, "the files stay")


def test_shared_memory_counts_towards_the_limit(site, tmp_path):
    probe = "import time, multiprocessing.shared_memory as it\nit.SharedMemory(create=True, size=30 << 20)"
    assert "temporary_mib" in ask(site, "script", f"{probe}\ntime.sleep(30)", tmp_path)


def test_a_directory_that_cannot_be_read_exceeds_any_limit(tmp_path):
    (tmp_path / "closed").mkdir(mode=0)
    program = f"""from edge.runner.executors.warm.disk_watch import used_bytes
from fl.system.confinement import kernel
kernel.drop_capabilities()
print(used_bytes([{str(tmp_path)!r}], 10**9) > 10**9)"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "True\n"


def test_a_replaced_dataset_is_readable(site, tmp_path):
    reading = f"open({str(site.data / 'table.npy')!r}).close()"
    run_id = next(_runs)
    assert ask(site, "script", reading, tmp_path, run_id=run_id) == ""
    shutil.copytree(site.data.rename(tmp_path / "earlier"), site.data)
    assert ask(site, "script", reading, tmp_path, run_id=run_id) == ""


FILLS_ITS_CACHE = """\
import os, sys, time
with open(os.path.join(sys.argv[1], "cache"), "wb") as file:
    file.write(bytes(12 << 20))
time.sleep(0.5)
"""


def test_the_cache_of_a_local_baseline_makes_room_for_the_runs_own(site, tmp_path):
    run_id = next(_runs)
    assert ask(site, "script", FILLS_ITS_CACHE, tmp_path, run_id=run_id, arguments="{work}") == ""
    (files,) = (cache.parent for cache in site.home.glob("work/*/content/files/cache"))
    baseline = files.with_name("baseline")
    baseline.mkdir()
    (files / "cache").rename(baseline / "cache")
    assert ask(site, "script", FILLS_ITS_CACHE, tmp_path, run_id=run_id, arguments="{work}") == ""
    assert [len(list(directory.iterdir())) for directory in (files, baseline)] == [1, 0]


IN_A_POD = """\
import json, os, pathlib
work = pathlib.Path.cwd().parents[1]
token = pathlib.Path(open(f"/proc/{os.getppid()}/cmdline").read().split("--secrets\\0")[1].split("\\0")[0], "token")
paths = [pathlib.Path("IDENTITY"), work / "received.parcel", token, pathlib.Path(f"/proc/{os.getppid()}/environ")]
def outcome(path):
    try:
        path.read_bytes()
    except OSError as err:
        return type(err).__name__
print("in a pod:", json.dumps(list(map(outcome, paths))), flush=True)
"""


@pytest.mark.extended
def test_a_script_in_a_task_pod_has_neither_the_identity_nor_the_pods_token(tmp_path, monkeypatch):
    with contextlib.closing(LocalPods(tmp_path / "pods")) as pods, sites(tmp_path) as make:
        monkeypatch.setenv("KUBECONFIG", str(pods.kubeconfig))
        site = make(pods=pods.config_for(tmp_path / "site-0"))
        site.share_policy()
        identity = site.home / "secagg/identity.key"
        identity.write_text("the identity")
        probe = IN_A_POD.replace("IDENTITY", str(identity))
        assert ask(site, "script", probe, tmp_path / "project", arguments="") == ""
        assert printed(site, "in a pod:") == ["PermissionError"] * 4
