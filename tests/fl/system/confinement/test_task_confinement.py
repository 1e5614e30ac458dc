"""A site's confinement refuses what it must and runs real programs, under each ABI, with and without namespaces."""

import contextlib
import json
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from fl.system.confinement import centre_confinement, supervisor, task_confinement, task_paths
from tests.support import forbidden

START = """\
import json, os, sys
from fl.system.confinement import centre_confinement as confinement, task_confinement
from fl.system.confinement import task_paths
options = json.loads(sys.argv[1])
abi = options.pop("abi")
confinement.landlock_abi = lambda: abi
if options.pop("has_nvidia"):
    task_paths.has_nvidia = lambda: True
if options.pop("is_confined"):
    readable = [*task_paths.installed(), *options.pop("readable")]
    task_confinement.enter(task_confinement.Access(readable=readable, **options))
os.environ["TMPDIR"] = options["home"]
os.chdir(options["home"])
os.execv(sys.executable, [sys.executable, "program.py", *sys.argv[2:]])
"""
KERNELS = [
    pytest.param(
        (abi, has_namespaces), id=f"ABI {abi or 'of this kernel'}, {'own' if has_namespaces else 'no'} namespaces"
    )
    for abi, has_namespaces in ((2, False), (2, True), (4, False), (6, False), (6, True), (0, False), (0, True))
]
OLDEST_AND_NEWEST = [KERNELS[0], KERNELS[1], KERNELS[-1]]


@pytest.fixture
def directory():
    """Short enough for the paths of sockets."""
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


@pytest.fixture
def run(directory):
    home = directory / "home"
    home.mkdir()
    (directory / "data").mkdir()

    def start(program, *arguments, kernel=(0, True), check=True, **options):
        abi, has_namespaces = kernel
        (home / "program.py").write_text(program)
        options = {
            "abi": min(abi or sys.maxsize, centre_confinement.landlock_abi()),
            "has_nvidia": False,
            "is_confined": True,
            "readable": [str(directory / "data")],
            "writable": [],
            "home": str(home),
            "shared_memory": shared_memory,
            "has_namespaces": has_namespaces and task_confinement.has_namespaces(),
            **options,
        }
        argv = [sys.executable, "-c", START, json.dumps(options), *arguments]
        result = subprocess.run(argv, capture_output=True, text=True, timeout=300, check=False)
        assert not (check and result.returncode), result.stderr[-3000:]
        return result.stderr + result.stdout if check else result

    with tempfile.TemporaryDirectory(dir="/dev/shm") as shared_memory:
        yield start


@pytest.fixture
def decoys(directory, run):
    (directory / "keys").mkdir()
    secret = directory / "keys" / "key"
    fixed = directory / "data" / "table.csv"
    for path in (secret, fixed):
        path.write_text("decoy")
    with contextlib.ExitStack() as stack:
        yield forbidden.Decoys(stack, directory / "sockets", secret={"key": secret}, fixed={"data": fixed})


def attempts(run, decoys, **options):
    program = f"{forbidden.SOURCE}\nimport sys\nprint('succeeded:', json.dumps(succeeded(json.loads(sys.argv[1]))))"
    return json.loads(run(program, decoys.json, **options).partition("succeeded:")[2].splitlines()[0])


@pytest.mark.parametrize("kernel", KERNELS)
def test_each_forbidden_thing_fails(run, decoys, kernel):
    assert (attempts(run, decoys, kernel=kernel), decoys.reached()) == ([], [])


def test_the_attempts_succeed_without_the_confinement(run, decoys):
    succeeded = attempts(run, decoys, is_confined=False)
    assert {"tcp", "signal", "shared memory", "read key", "list key", "chmod data by link"} <= set(succeeded)
    assert decoys.reached() == ["process", "tcp", "udp", "stream", "datagram", "abstract"]


@pytest.mark.parametrize("kernel", OLDEST_AND_NEWEST)
def test_the_network_grants_nothing_else(run, decoys, kernel):
    assert (attempts(run, decoys, kernel=kernel, has_network=True), decoys.reached()) == (["tcp"], ["tcp", "udp"])


ORDINARY = """\
import asyncio, multiprocessing, os, pathlib, shutil, signal, sqlite3, subprocess, tarfile, tempfile
from multiprocessing import shared_memory

def square(number):
    return number * number

if __name__ == "__main__":
    for method in ("fork", "spawn", "forkserver"):
        with multiprocessing.get_context(method).Pool(1) as pool:
            assert pool.map(square, [3]) == [9]
    with multiprocessing.Manager() as manager:
        assert manager.list([1]).pop() == 1
    block = shared_memory.SharedMemory(create=True, size=10)
    block.buf[0] = 7
    other = shared_memory.SharedMemory(block.name)
    assert other.buf[0] == 7
    block.unlink()

    subprocess.run("echo printed > /dev/stdout", shell=True, check=True)
    for end in (lambda child: child.terminate(), lambda child: os.killpg(child.pid, signal.SIGTERM)):
        child = subprocess.Popen(["sleep", "60"], start_new_session=True)
        end(child)
        assert child.wait() == -signal.SIGTERM

    pathlib.Path("new").touch()
    os.utime("new", (5, 5))
    os.truncate("new", 2)
    os.utime("new", (5, 5))
    os.symlink("new", "link")
    with tarfile.open("archive.tar", "w") as archive:
        archive.add("new", "inner/new")
    shutil.unpack_archive("archive.tar", "unpacked")
    status = os.stat(shutil.copy2("unpacked/inner/new", tempfile.mkdtemp()))
    assert (status.st_mtime, status.st_size) == (5, 2)
    sqlite3.connect("cache.db").execute("create table t (a)")
    asyncio.run(asyncio.sleep(0))
    print("worked")
"""


@pytest.mark.parametrize("kernel", OLDEST_AND_NEWEST)
def test_processes_and_files_work(run, kernel):
    assert {"printed", "worked"} <= set(run(ORDINARY, kernel=kernel).split())


COMPILING = """\
import pathlib, subprocess
pathlib.Path("main.c").write_text("int main(void) { return 3; }")
subprocess.run(["gcc", "main.c", "-o", "main"], check=True)
assert subprocess.run(["./main"]).returncode == 3
print("worked")
"""


@pytest.mark.parametrize("kernel", OLDEST_AND_NEWEST)
def test_a_compiler_works(run, kernel):
    assert "worked" in run(COMPILING, kernel=kernel).split()


LOADER = """\
import torch
rows = torch.utils.data.TensorDataset(torch.arange(64.0))
print("sum", sum(batch.sum().item() for (batch,) in torch.utils.data.DataLoader(rows, 4, num_workers=2)))
"""
RANKS = """\
import os, torch
os.environ["GLOO_SOCKET_IFNAME"] = "lo"
rank = int(not os.fork())
torch.distributed.init_process_group("gloo", "tcp://127.0.0.1:29517", rank=rank, world_size=2)
torch.distributed.all_reduce(total := torch.tensor(rank + 1.0))
print("sum %s" % total.item(), flush=True)  # in one write, because both ranks print
os._exit(0 if rank else os.wait()[1])
"""


@pytest.mark.parametrize("kernel", [KERNELS[0], KERNELS[-1]])
def test_loader_workers_work(run, kernel):
    assert "sum 2016.0" in run(LOADER, kernel=kernel)


@pytest.mark.parametrize("kernel", [KERNELS[1], KERNELS[-1]])
def test_ranks_have_their_own_loopback(run, kernel):
    assert run(RANKS, kernel=kernel, has_ranks=True).count("sum 3.0") == 2


@pytest.mark.extended
def test_torch_compiles(run):
    program = "import torch\nprint('sum', torch.compile(lambda x: (2 * x).sum())(torch.ones(8)).item())"
    assert "sum 16.0" in run(program, kernel=KERNELS[0].values[0])


@pytest.mark.parametrize("has_nvidia", [False, True])
def test_only_nvidias_driver_can_open_the_name_of_a_childs_thread(run, has_nvidia):
    program = """import os, threading
if not os.fork():
    open(f"/proc/self/task/{threading.get_native_id()}/comm", "wb").write(b"cuda00001")
    print("named")
else:
    os.wait()"""
    assert ("named" in run(program, has_nvidia=has_nvidia).split()) is has_nvidia


def test_a_machine_with_that_driver_refuses_as_much(run, decoys):
    assert (attempts(run, decoys, kernel=(4, False), has_nvidia=True), decoys.reached()) == ([], [])


@pytest.mark.parametrize("kernel", OLDEST_AND_NEWEST)
def test_a_connection_fails_at_once_and_says_why(run, decoys, kernel):
    program = f"""import urllib.request
from fl.system.standalone import fedfleet_refusals
fedfleet_refusals.explain_network_errors()
try:
    urllib.request.build_opener(urllib.request.ProxyHandler({{}})).open("http://127.0.0.1:{decoys.targets["tcp"]}")
except OSError as err:
    print(fedfleet_refusals.key_of(err), err)"""
    output = run(program, kernel=kernel)
    assert output.startswith("network")
    assert "network = true" in output


@pytest.mark.parametrize(("ending", "status"), [("exit(3)", 3), ("os.kill(os.getpid(), 11)", -signal.SIGSEGV)])
def test_the_supervisor_ends_as_its_child_does(run, ending, status):
    result = run(f"import os\nprint('last words', flush=True)\n{ending}", check=False)
    assert (result.returncode, result.stderr) == (status, "last words\n")


def test_a_flood_of_output_is_cut_and_a_later_line_is_not(run):
    output = run("import time\nfor _ in range(300): print('x' * (1 << 20))\ntime.sleep(1)\nprint('the error')")
    assert len(output) < 2 * supervisor.BURST_BYTES
    assert "omitted" in output
    assert output.endswith("the error\n")


def test_a_directory_is_granted_without_the_hidden_ones_in_it(tmp_path):
    for name in ("lib/python", "lib/site/keys", "lib/data", "bin"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "lib/link").symlink_to("site")
    granted = task_paths.without([str(tmp_path)], [str(tmp_path / "lib/site"), str(tmp_path / "lib/data")])
    assert sorted(granted) == [str(tmp_path / "bin"), str(tmp_path / "lib/python")]


def test_the_repositories_of_torch_hub_are_lent(tmp_path, monkeypatch):
    (repository := tmp_path / "hub/pytorch_vision_main").mkdir(parents=True)
    for name in ("HF_HUB_CACHE", "TORCH_HOME", "KERAS_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    assert task_paths.lend_weights(tmp_path / "home") == [str(repository)]
    assert (tmp_path / "home/.cache/torch/hub" / repository.name).is_dir()


def test_downloaded_models_are_lent_and_cached_datasets_are_not(tmp_path, monkeypatch):
    hub = tmp_path / "hub"
    for name in ("models--org--bert", "datasets--org--notes"):
        (hub / name).mkdir(parents=True)
    for name in ("HF_HUB_CACHE", "TORCH_HOME", "KERAS_HOME"):
        monkeypatch.setenv(name, str(hub))
    assert task_paths.lend_weights(tmp_path / "home") == [str(hub / "models--org--bert")]
    assert [path.name for path in (tmp_path / "home/.cache/huggingface/hub").iterdir()] == ["models--org--bert"]
