"""Uploaded apps in a real confined process, with sites in this process."""

import contextlib
import dataclasses
import io
import json
import os
import re
import signal
import socket
import stat
import struct
import subprocess
import sys
import textwrap
import threading
import time
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.proto.node_pb2 import NodeInfo
from flwr.supercore.run import Run

from fl.errors import ProcessError, RunError, StorageError
from fl.flower.apps.confinement import confined_wire
from fl.flower.apps.confinement.confined import Limits, run_confined
from fl.flower.apps.confinement.confined_calls import SCRATCH_DIRECTORY, GridService
from fl.flower.apps.confinement.confined_child import ProxyGrid
from fl.flower.apps.grid import AppGrid, GridLayer, Observation
from fl.flower.apps.process import run_app
from fl.flower.apps.recorder import Recorder
from fl.flower.apps.resume.files import starting_empty
from fl.flower.apps.resume.recording import Recording
from fl.flower.apps.resume.replay import Replay
from fl.flower.grid.gateway_client import SOCKET_ENV_VAR
from fl.flower.wire import app_messages, apps, bundles
from fl.flower.wire.messages import identity, set_id
from fl.journal.app_run import BUNDLE, FILES, AppRun
from fl.journal.event_log import Journal, load_state
from fl.secagg.receipt import verify_receipt
from fl.secagg.roster import parse_roster
from fl.secagg.storage import AGGREGATOR_KEY, AUTHORITY, ROSTER, write_private_key
from fl.system.machine.portable import socket_name
from fl.workflows.confined import save_grants, save_secagg_directory
from server.flower import fab
from simulations.engine.secure import secure_federation
from tests.support.uploads import needs_confinement

pytestmark = pytest.mark.guarantee

ROOT = Path(__file__).parents[4]
SEED = bytes(range(32))
NAMES = ["site-1", "site-2", "site-3", "site-4"]
PROJECT = """
[project]
name = "probe"
version = "1.0"
[tool.flwr.app]
publisher = "bob"
components = { serverapp = "server:app", clientapp = "server:app" }
"""
HEAD = """
import os, sys, threading, time
from pathlib import Path
import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import ServerApp
app = ServerApp()
@app.main()
def main(grid, context):
"""


@pytest.fixture(autouse=True)
def _identity():
    with identity(7, 1):
        yield


def add_node_id(message, context):
    arrays = ArrayRecord([array + context.node_id for array in message.content["arrays"].to_numpy_ndarrays()])
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)


class Sites(AppGrid):
    """Nodes whose ClientApp runs when its reply is pulled."""

    def __init__(self, client=add_node_id, run_config=None, node_config=lambda name: {}):
        self.client, self.pushed, self.observed, self.before_pull = client, [], [], lambda: None
        self.contexts = {
            number: Context(
                7,
                number,
                {"partition-id": number - 1, "num-partitions": len(NAMES), **node_config(name)},
                RecordDict(),
                run_config or {},
            )
            for number, name in enumerate(NAMES, 1)
        }
        self._pending, self._lock = {}, threading.Lock()

    run = Run.create_empty(7)

    def set_run(self, run):
        raise NotImplementedError

    def get_nodes(self):
        return [NodeInfo(node_id=number, name=name) for number, name in enumerate(NAMES, 1)]

    def site_of(self, node_id):
        return NAMES[node_id - 1]

    def push_messages(self, messages):
        ids = []
        with self._lock:
            for message in messages:
                self.pushed.append(message)
                ids.append(message.object_id)
                set_id(message, ids[-1])
                self._pending[ids[-1]] = app_messages.from_bytes(app_messages.to_bytes(message))
        return ids

    def pull_messages(self, message_ids):
        self.before_pull()
        messages = [self._pending.pop(key) for key in message_ids if key in self._pending]
        return [self.client(message, self.contexts[message.metadata.dst_node_id]) for message in messages]

    def observe(self, observation):
        self.observed.append(observation)


def context_with(run_config=None):
    return Context(7, 1, {}, RecordDict(), dict(run_config or {}))


def new_run(directory, bundle, grants=()):
    AppRun(app="bob/probe", is_confined=True).create_journal(directory, durable=False).close()
    (directory / BUNDLE).write_bytes(fab.uploaded(bundle, {})[0])
    save_grants(directory, grants)
    return directory


def bundle_of(body):
    source = HEAD + textwrap.indent(textwrap.dedent(body), "    ")
    return bundles.pack({"pyproject.toml": PROJECT.encode(), "server.py": source.encode()})


def run(tmp_path, body, grid=None, *, grants=(), **limits):
    """Run the body of a ServerApp's main function."""
    directory = new_run(tmp_path / "run", bundle_of(body), grants)
    return run_confined(grid or Sites(), context_with(), directory, SEED, Limits(**limits))


def recorded(directory, sites, start):
    """Run an app on the layers of a deployed run, and return its context."""
    with Journal(directory) as journal:
        replay = Replay(sites, journal, limit_bytes=2**30)
        recorder = Recorder(replay, journal)
        context = start(recorder)
        replay.finish()
        recorder.finish(context)
    return context


@contextlib.contextmanager
def loaded(example):
    """The ServerApp and ClientApp of an example, which are unloaded afterwards."""
    directory, path = ROOT / "examples" / example, list(sys.path)
    project = apps.read_project(directory)
    try:
        yield apps.load_object(project.serverapp, directory), apps.load_object(project.clientapp, directory)
    finally:
        sys.path[:] = path
        for name in [name for name in sys.modules if name.split(".")[0] == project.serverapp.split(".")[0]]:
            del sys.modules[name]


# ---- results ----


@needs_confinement
def test_the_example_gives_the_same_model_confined_killed_and_unconfined(tmp_path):
    import torch

    example = ROOT / "examples" / "flower_app"
    bundle, config = fab.from_directory(example), apps.run_config(example, {"rounds": 3, "epochs": 1})
    free, jailed = new_run(tmp_path / "free", bundle), new_run(tmp_path / "confined", bundle)
    with loaded("flower_app") as (server, client):

        def train(message, context):
            with torch.random.fork_rng():  # a real site has its own generator
                torch.manual_seed(context.node_id)
                return client(message, context)

        def call(grid, context):
            server(grid=grid, context=context)
            return context

        expected = recorded(free, Sites(train, config), lambda grid: run_app(grid, context_with(config), SEED, call))

        def start(grid):
            return run_confined(grid, context_with(config), jailed, SEED)

        first, second = Sites(train, config), Sites(train, config)
        first.before_pull = lambda: len(first.pushed) > 2 and os.kill(child_of(os.getpid(), jailed), signal.SIGKILL)
        with pytest.raises(ProcessError, match="killed by signal 9"):
            recorded(jailed, first, start)
        found = recorded(jailed, second, start)
    assert len(second.pushed) < 6  # finished rounds are replayed
    assert dict(found.state["result"]) == dict(expected.state["result"])
    assert found.state["result"]["accuracy"] > 0.5
    assert load_state(jailed).final_model.model_digest == load_state(free).final_model.model_digest
    assert load_state(jailed).committed_rounds == 3


def child_of(parent, directory):
    """The confined process that a test started for a run directory."""
    children = [pid for path in Path(f"/proc/{parent}/task").glob("*/children") for pid in path.read_text().split()]
    for pid in children:
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/cwd").resolve(strict=True) == (directory / FILES).resolve():
                return int(pid)
    raise AssertionError(f"no confined process in {directory}")


@needs_confinement
def test_a_secure_round_is_signed_by_the_centre_whose_key_the_app_cannot_read(tmp_path, capsys):
    credentials, secure = secure_federation(tmp_path, NAMES)
    (keys := tmp_path / "keys").mkdir()
    write_private_key(keys / AGGREGATOR_KEY, credentials.identity.key)
    (keys / ROSTER).write_bytes(credentials.roster)
    (keys / AUTHORITY).write_text(credentials.authority.hex())
    example = ROOT / "examples" / "secagg_app"
    config = apps.run_config(example, {"secagg": str(tmp_path / "ignored"), "receipts": "receipts"})
    directory = new_run(tmp_path / "run", fab.from_directory(example))
    save_secagg_directory(directory, keys)
    with loaded("secagg_app") as (_, client):
        sites = Sites(client, config, lambda name: {"site": name, "secagg-dir": str(secure[name].directory)})
        recorded(directory, sites, lambda grid: run_confined(grid, context_with(config), directory, SEED))
    line = re.search(r"the line has slope (\S+) and offset (\S+)", capsys.readouterr().out)
    assert list(map(float, line.groups())) == pytest.approx([3, -2], abs=0.1)  # the sites' noise is 0.1
    receipt = (directory / FILES / "receipts" / "round-3.json").read_bytes()
    verify_receipt(receipt, parse_roster(credentials.roster), credentials.roster)

    body = f"""
        from fl.flower.secagg import Credentials
        identity = Credentials.from_directory(Path({str(keys)!r})).identity
        assert vars(identity) == {{"name": "aggregator", "public": {credentials.identity.public!r}}}
        Path({str(keys / AGGREGATOR_KEY)!r}).read_bytes()
    """
    save_secagg_directory(directory := new_run(tmp_path / "probe", bundle_of(body)), keys)
    with pytest.raises(RunError, match="raised PermissionError"):
        run_confined(Sites(), context_with(), directory, SEED)


@needs_confinement
def test_a_killed_app_continues_from_a_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr(Recording, "wants_snapshot", lambda recording: not recording.remaining)
    body = """
        from flwr.serverapp.strategy import FedAvg
        def evaluate(number, arrays):
            print("evaluated", number)
            with open("log", "a") as log:
                log.write(str(number))
            if number == 3 and context.run_config["crash"]:
                Path("crashed").touch()
                os.kill(os.getpid(), 9)
        FedAvg(fraction_evaluate=0.0).start(grid, ArrayRecord([np.random.rand(20_000)]), 4, evaluate_fn=evaluate)
    """
    whole, killed = (new_run(tmp_path / name, bundle_of(body)) for name in ("whole", "killed"))

    def start(directory, crash=False):
        context = Context(7, 1, {}, RecordDict(), {"crash": crash})
        with starting_empty(directory):
            recorded(directory, Sites(), lambda grid: run_confined(grid, context, directory, SEED))

    start(whole)
    with pytest.raises(ProcessError):
        start(killed, crash=True)
    with contextlib.redirect_stdout(io.StringIO()) as output:
        start(killed)
    assert re.findall(r"evaluated (\d)", output.getvalue()) == ["0", "3", "4"]
    assert {path.name: path.read_text() for path in (killed / FILES).iterdir()} == {"log": "01234"}
    assert [path.name for path in (killed / "files.kept/1").iterdir()] == ["crashed"]
    assert load_state(killed).final_model.model_digest == load_state(whole).final_model.model_digest


@needs_confinement
def test_a_legacy_app_runs_confined(tmp_path):
    from flwr.client import NumPyClient

    class Client(NumPyClient):
        def fit(self, parameters, config):
            return [parameters[0] + 1], 1, {}

    source = """
import numpy as np
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
def server_fn(context):
    strategy = FedAvg(
        fraction_evaluate=0,
        initial_parameters=ndarrays_to_parameters([np.zeros(2)]),
        evaluate_fn=lambda number, arrays, config: np.save("model.npy", arrays[0]),
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=2))
app = ServerApp(server_fn=server_fn)
"""
    bundle = bundles.pack({"pyproject.toml": PROJECT.encode(), "server.py": source.encode()})
    sites = Sites(ClientApp(client_fn=lambda context: Client().to_client()))
    run_confined(sites, context_with(), new_run(tmp_path / "run", bundle), SEED)
    assert np.load(tmp_path / "run" / FILES / "model.npy").tolist() == [2, 2]
    assert sites.observed[-1].kind == "finished"


@needs_confinement
def test_threads_of_the_app_wait_for_their_replies_at_the_same_time(tmp_path):
    sites = Sites()
    sites.before_pull = threading.Barrier(4, timeout=60).wait
    body = """
        from concurrent.futures import ThreadPoolExecutor
        def ask(node):
            message = Message(RecordDict({"arrays": ArrayRecord([np.zeros(100_000)])}), node, "train")
            (reply,) = grid.send_and_receive([message])
            assert reply.metadata.reply_to_message_id == message.metadata.message_id
            return float(reply.content["arrays"].to_numpy_ndarrays()[0][-1])
        context.state["sums"] = ConfigRecord({"of": list(ThreadPoolExecutor(4).map(ask, grid.get_node_ids()))})
    """
    assert run(tmp_path, body, sites).state["sums"]["of"] == [1, 2, 3, 4]


# ---- guards ----


@needs_confinement
def test_an_app_reads_only_its_bundle_and_grants_and_writes_only_its_output(tmp_path, monkeypatch):
    granted, foreign, directory = tmp_path / "granted", tmp_path / "foreign", tmp_path / "run"
    for folder in (granted, foreign):
        folder.mkdir()
        (folder / "data").write_text(folder.name)
    monkeypatch.setenv("FEDFLEET_TEST_SECRET", "secret")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        body = f"""
            import socket, subprocess, tempfile
            attempts = {{
                "foreign data": lambda: open({str(foreign / "data")!r}),
                "journal": lambda: open("../config.json"),
                "recording": lambda: os.listdir("../replay"),
                "new journal file": lambda: open("../grants.json.new", "w"),
                "own grants": lambda: os.rename("../grants.json", "grants.json"),
                "granted data": lambda: open({str(granted / "data")!r}, "a"),
                "moved grant": lambda: os.rename({str(granted / "data")!r}, "data"),
                "symbolic link": lambda: os.symlink({str(foreign / "data")!r}, "link"),
                "hard link": lambda: os.link({str(granted / "data")!r}, "link"),
                "named pipe": lambda: os.mkfifo("pipe"),
                "output directory": lambda: os.rename("../files", tempfile.gettempdir() + "/moved"),
                "socket": lambda: socket.create_connection({listener.getsockname()!r}),
                "process": lambda: subprocess.run([sys.executable, "-c", ""]),
                "signal": lambda: os.kill(os.getppid(), 0),
            }}
            allowed = []
            for name, attempt in attempts.items():
                try:
                    attempt()
                    allowed.append(name)
                except OSError:
                    pass
            assert not allowed, allowed
            assert "FEDFLEET_TEST_SECRET" not in os.environ
            assert "attempts" in Path(__file__).read_text()
            temporary = Path(tempfile.mkdtemp(), "copy")
            temporary.write_text(Path({str(granted / "data")!r}).read_text())
            temporary.rename("copy")
            os.mkdir("hidden", 0o300)
            os.close(os.open("hidden/program", os.O_CREAT, 0o4755))
            sys.kept_open = open("unflushed", "w")
            sys.kept_open.write("flushed")
        """
        run(tmp_path, body, grants=[granted])
    files = directory / FILES
    assert ((files / "copy").read_text(), (files / "unflushed").read_text()) == ("granted", "flushed")
    assert stat.S_IMODE((files / "hidden").stat().st_mode) == 0o700
    assert not (files / "hidden" / "program").stat().st_mode & 0o7111
    assert not (directory / SCRATCH_DIRECTORY).exists()


@needs_confinement
def test_an_app_can_neither_connect_to_the_gateways_socket_nor_inherit_the_connection(tmp_path, monkeypatch):
    """That socket accepts messages for any site, without the checks of the parent's Grid."""
    shared = tmp_path / "shared"
    shared.mkdir()
    monkeypatch.setenv(SOCKET_ENV_VAR, str(shared / "gateway.sock"))
    with socket.socket(socket.AF_UNIX) as gateway, socket.socket(socket.AF_UNIX) as parent:
        with socket_name(shared / "gateway.sock") as name:
            gateway.bind(name)
            gateway.listen()
            parent.connect(name)
        parent.set_inheritable(True)
        gateway.accept()[0].close()
        body = f"""
            import contextlib, socket, stat
            assert {SOCKET_ENV_VAR!r} not in os.environ
            os.chdir({str(shared)!r})
            assert os.listdir() == ["gateway.sock"]
            for attempt in (
                lambda: socket.socket(socket.AF_UNIX).connect("gateway.sock"),
                lambda: os.readlink(f"/proc/{{os.getppid()}}/fd/{parent.fileno()}"),
            ):
                with contextlib.suppress(PermissionError):
                    raise AssertionError(attempt())
            for descriptor in range(max(1024, {parent.fileno() + 1})):
                with contextlib.suppress(OSError):
                    assert not stat.S_ISSOCK(os.fstat(descriptor).st_mode), descriptor
        """
        run(tmp_path, body, grants=[shared])
        gateway.setblocking(False)
        with pytest.raises(BlockingIOError):
            gateway.accept()


@needs_confinement
def test_output_reaches_the_log_as_bounded_text_and_an_exception_is_the_reason(tmp_path, capsys):
    body = r"""
        print("\x1b[32mgreen\x1b[0m \x1b]0;title\x07")
        os.write(2, b"native \xff\n")
        print("x" * 5000)
        raise KeyError("no\nsuch " + "k" * 5000)
    """
    with pytest.raises(RunError, match=r"^the ServerApp raised KeyError: 'no") as failure:
        run(tmp_path, body, log_bytes=3000)
    assert len(failure.value.message) == 1000
    output = capsys.readouterr().out
    assert "green ]0;title\nnative \ufffd\nxxx" in output
    assert output.endswith("x\nthe app's output exceeds 3,000 bytes; dropping the rest\n")


@needs_confinement
def test_an_error_of_the_grid_can_be_caught_and_otherwise_arrives_unchanged(tmp_path):
    sites, error = Sites(), StorageError("the disk is full", hint="free some space")

    def fail():
        raise error

    sites.before_pull = fail
    body = """
        from fl.errors import StorageError
        try:
            grid.pull_messages([])
        except StorageError as err:
            Path("hint").write_text(err.hint)
        grid.pull_messages([])
    """
    with pytest.raises(StorageError) as raised:
        run(tmp_path, body, sites)
    assert raised.value is error
    assert (tmp_path / "run" / FILES / "hint").read_text() == "free some space"


@needs_confinement
@pytest.mark.parametrize(
    ("body", "limits", "message"),
    [
        ("os._exit(3)", {}, "exited with status 3"),
        ("grid.call('eval'); time.sleep(600)", {}, "invalid Grid call"),
        ("data = np.ones(2**26); time.sleep(600)", {"memory_bytes": 2**29}, "bytes of memory"),
        ("Path('a').write_bytes(bytes(2**21)); time.sleep(600)", {"disk_bytes": 2**20}, "wrote more than"),
        ("f = open('a', 'wb'); os.unlink('a'); f.truncate(2**21); time.sleep(600)", {"disk_bytes": 2**20}, "wrote"),
        ("for _ in range(1200): os.mkdir('d'); os.chdir('d')", {}, "levels of directories"),
    ],
    ids=["exit", "invalid call", "memory", "disk", "deleted file", "depth"],
)
def test_an_app_that_breaks_a_rule_fails_instead_of_being_restarted(tmp_path, body, limits, message):
    with pytest.raises(RunError, match=message):
        run(tmp_path, body, **limits)
    assert not list((tmp_path / "run" / FILES).iterdir())


@needs_confinement
def test_an_app_over_its_disk_quota_keeps_the_files_that_fit(tmp_path):
    with pytest.raises(RunError, match="wrote more than"):
        run(tmp_path, "for name in 'cba': Path(name).write_bytes(bytes(400_000)); time.sleep(0.05)", disk_bytes=2**20)
    assert {path.name for path in (tmp_path / "run" / FILES).iterdir()} == {"c", "b"}


@needs_confinement
def test_files_next_to_the_source_and_in_the_home_directory_outlast_a_failure(tmp_path):
    body = """
        for path in (Path(__file__).with_name("history.json"), Path(__file__), Path.home() / "plot.svg"):
            path.write_text("output")
        sys.exit("diverged")
    """
    with pytest.raises(RunError, match="the ServerApp exited: diverged"):
        run(tmp_path, body)
    files = tmp_path / "run" / FILES
    kept = {str(path.relative_to(files)): path.read_text() for path in files.rglob("*") if path.is_file()}
    assert kept == dict.fromkeys(["_app/history.json", "_app/server.py", "_home/plot.svg"], "output")


@needs_confinement
def test_output_that_equals_a_bundled_file_is_kept(tmp_path):
    body = """
        path = Path(__file__)
        time.sleep(0.05)  # file times advance in ticks
        path.write_bytes(path.read_bytes())
    """
    run(tmp_path, body)
    assert [path.name for path in (tmp_path / "run" / FILES / "_app").iterdir()] == ["server.py"]


@needs_confinement
def test_the_log_says_that_a_thread_was_killed_after_the_app_returned(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("fl.flower.apps.confinement.confined.EXIT_TIMEOUT_S", 0.1)
    run(tmp_path, "threading.Thread(target=threading.Event().wait).start()")
    assert "its files may be incomplete" in capsys.readouterr().out


@needs_confinement
def test_the_app_dies_with_its_parent(tmp_path):
    directory = new_run(tmp_path / "run", bundle_of("print('running'); time.sleep(600)"))
    code = f"""
from pathlib import Path
from types import SimpleNamespace
from flwr.app import Context, RecordDict
from fl.flower.apps.confinement.confined import run_confined
run_confined(SimpleNamespace(run=None), Context(7, 1, {{}}, RecordDict(), {{}}), Path({str(directory)!r}), bytes(32))
"""
    with subprocess.Popen([sys.executable, "-u", "-c", code], stdout=subprocess.PIPE, text=True) as parent:
        try:
            assert "running\n" in parent.stdout
            child = child_of(parent.pid, directory)
        finally:
            parent.kill()
    while Path(f"/proc/{child}/cwd").exists():  # the test's timeout bounds this
        time.sleep(0.05)


# ---- calls ----


def answer(header, blobs=(), sites=None):
    data = b"".join(confined_wire.encode({"closed": [], **header}, blobs))
    return GridService(sites or Sites(), Path()).answer(confined_wire.read(io.BytesIO(data)))


def test_the_proxy_forwards_everything_that_a_layer_does_except_what_only_the_parent_may():
    """The parent runs a secure round, so it has the round's secrets and states its privacy cost. Its recorder peeks."""
    missing = {name for name in vars(GridLayer) if name[0] != "_"} - vars(ProxyGrid).keys()
    assert missing == {"secure_directory", "charge", "peek"}
    assert [field.name for field in dataclasses.fields(Observation)] == ["kind", "round", "metrics", "arrays"]


def test_a_shared_model_is_sent_once_and_the_parent_sets_the_run_and_source():
    model, sites = ArrayRecord([np.arange(3.0)]), Sites()
    with identity(999, 999):
        messages = [Message(RecordDict({"arrays": model}), node, "train.a", ttl=5, group_id="2") for node in (1, 2)]
    fields, blobs = confined_wire.encode_messages(messages)
    answer({"call": "push_messages", "messages": fields}, blobs, sites)
    assert len(blobs) == 1
    for node, message in enumerate(sites.pushed, 1):
        metadata = message.metadata
        assert (metadata.run_id, metadata.src_node_id, metadata.dst_node_id) == (7, 1, node)
        assert (metadata.message_type, metadata.ttl, metadata.group_id) == ("train.a", 5, "2")
        assert message.content["arrays"].to_numpy_ndarrays()[0].tolist() == [0, 1, 2]
    assert len(sites.pushed) == 2


MESSAGE = {"node_id": 1, "type": "train", "group": "", "ttl": 1.0, "records": {}}
EMPTY = app_messages.content_to_bytes(RecordDict())
HUGE_METRICS = app_messages.content_to_bytes(RecordDict({"metrics": MetricRecord({"a": [0.5] * 2**18})}))


@pytest.mark.parametrize(
    ("header", "blobs"),
    [
        ({"call": "set_run"}, []),
        ({"call": "secure_directory"}, []),
        ({"call": ["get_nodes"]}, []),
        *(
            ({"call": "push_messages", "messages": [{**MESSAGE, **change}]}, [])
            for change in (
                {"node_id": -1},
                {"node_id": True},
                {"ttl": float("nan")},
                {"type": "a b"},
                {"group": "\n"},
                {"group": "g" * 257},
                {"records": {"arrays": 0}},
            )
        ),
        ({"call": "push_messages", "messages": [MESSAGE]}, [b"\x80\x04N."]),
        ({"call": "pull_messages", "ids": [1]}, []),
        ({"call": "pull_messages", "ids": [""] * 20_001}, []),
        ({"call": "wait", "ids": [], "timeout": float("nan")}, []),
        ({"call": "observe", "kind": "other", "round": 1}, [EMPTY]),
        ({"call": "observe", "kind": "trained", "round": 2**40}, [EMPTY]),
        ({"call": "observe", "kind": "trained", "round": 1}, [HUGE_METRICS]),
        ({"call": "secure_round", "settings": " " * 70_000}, []),
        ({"call": "returned"}, []),
    ],
)
def test_an_invalid_call_does_not_reach_the_grid(header, blobs):
    sites = Sites()
    with pytest.raises(confined_wire.InvalidCallError):
        answer(header, blobs, sites)
    assert not sites.pushed + sites.observed


@pytest.mark.parametrize("header", [b"[]", b"\xff", b"[" * 100_000, {"sizes": [-1]}, {"sizes": [2**33]}], ids=type)
def test_a_malformed_or_oversized_call_is_refused_before_its_data_is_read(header):
    text = header if isinstance(header, bytes) else json.dumps(header).encode()
    with pytest.raises(confined_wire.InvalidCallError):
        confined_wire.read(io.BytesIO(struct.pack("<Q", len(text)) + text))
    with pytest.raises(confined_wire.InvalidCallError, match="header exceeds"):
        confined_wire.read(io.BytesIO(struct.pack("<Q", 2**40)))
