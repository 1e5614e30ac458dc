"""Ordinary programs in an uploaded app, and the errors for what stays forbidden."""

import os
import socket

import pytest

from fl.errors import RunError
from fl.flower.apps.confinement.confined import Limits, run_confined
from fl.flower.wire.messages import identity
from fl.journal import snapshot
from fl.journal.app_run import FILES
from fl.system.confinement import centre_confinement, quotas
from fl.workflows.confined import load_cpu_limit, save_cpu_limit
from server.settings.projects import grants_of
from tests.fl.flower.apps.test_confined import SEED, Sites, bundle_of, context_with, new_run, run
from tests.support.uploads import needs_confinement, on_older_landlock_too, use_landlock_abi

pytestmark = needs_confinement

PROGRAM = """
import asyncio, mimetypes, shutil, sqlite3, tempfile, urllib.request, zoneinfo
from multiprocessing.pool import ThreadPool
import filelock
from matplotlib.figure import Figure
os.mkdir("round-1")
Path("round-1/model").touch()
assert os.listdir("round-1") == ["model"]
Path("round-1/model").write_text("weights")
shutil.copy("round-1/model", "copy")
shutil.copy2("copy", "copy2")
os.link("copy", "hard")
os.symlink("round-1", "latest")
os.symlink("../copy", "round-1/up")
Path("absolute").symlink_to(Path("copy").resolve())
shutil.copytree("round-1", "tree", symlinks=True)
with tempfile.TemporaryDirectory() as folder:
    shutil.unpack_archive(shutil.make_archive(folder + "/all", "tar", "tree", "model"), folder)
    shutil.move(folder + "/model", "moved")
with filelock.FileLock("lock"):
    try:
        filelock.FileLock("lock").acquire(timeout=0)
        sys.exit("locked twice")
    except filelock.Timeout:
        pass
filelock.FileLock("lock").acquire(timeout=0)
assert asyncio.run(asyncio.to_thread(int, "7")) == 7
with ThreadPool(2) as pool:
    assert pool.map(abs, [-7]) == [7]
database = sqlite3.connect("results.db")
database.executescript("pragma journal_mode=wal; create table t(a); insert into t values (7); vacuum")
assert database.execute("select a from t").fetchall() == [(7,)]
zoneinfo.ZoneInfo("Europe/Berlin")
assert mimetypes.guess_type("plot.png")[0] == "image/png"
Figure().subplots().plot([1, 2])[0].figure.savefig("plot.png")
os.symlink("loop", "loop")
os.unlink(__file__)
for number in range(1100):  # longer than Python's recursion limit
    os.symlink(f"{number + 1}", f"_app/{number or 'server.py'}")
"""


@on_older_landlock_too
def test_ordinary_programs_work_and_a_download_fails_with_the_way_to_grant_data(tmp_path, monkeypatch, abi):
    use_landlock_abi(monkeypatch, abi)
    with (
        identity(7, 1),
        socket.create_server(("127.0.0.1", 0)) as listener,
        pytest.raises(RunError, match=r"URLError.*refused by confinement.*\[projects.NAME\] paths"),
    ):
        run(tmp_path, f"{PROGRAM}urllib.request.urlopen('http://127.0.0.1:{listener.getsockname()[1]}')")
    files = tmp_path / "run" / FILES
    for name in ("copy", "copy2", "hard", "latest/model", "round-1/up", "absolute", "tree/up", "moved"):
        assert (files / name).read_text() == "weights"
    assert os.readlink(files / "latest") == "round-1"
    assert (files / "plot.png").read_bytes().startswith(b"\x89PNG")
    backed_up = {path.name for path, *_ in snapshot.plain_files(files.parent, snapshot.all_paths(files))}
    assert backed_up & {"copy", "hard", "absolute", "loop"} == {"copy", "hard"}


@pytest.mark.parametrize("target", ["", ".", "..", "a/../b", "{}/key", "{}/files", "{}/files2/a", "{}/files/../key"])
def test_the_parent_creates_no_link_that_could_lead_out(tmp_path, target):
    assert centre_confinement.create_link(target.format(tmp_path), tmp_path / "scratch", tmp_path / "files") is None


def outcome(statement, **options):
    code = f"""
import ctypes, fcntl, multiprocessing, os, posix, socket, subprocess, sys
from fl.system.confinement.stdlib import explain
try:
    {statement}
except OSError as err:
    os.write(3, explain(str(err), err).encode())
os._exit(0)
"""
    return centre_confinement.call("builtins:exec", f"exec({code!r}, {{}})", timeout_s=120, **options).decode()


@pytest.mark.parametrize(
    ("statement", "rule"),
    [
        ("subprocess.run([sys.executable, '-c', ''])", "other processes"),
        ("multiprocessing.get_context('fork').Pool(1)", "other processes"),
        ("socket.socketpair(type=socket.SOCK_DGRAM)", "no network"),
        ("raise ConnectionError('cannot reach the Hub (OfflineModeIsEnabled)')", "no network"),
        ("open('{}/data', 'w')", "own directories"),
        ("os.link('{}/link', 'link', follow_symlinks=False)", "own directories"),
        ("posix.symlink('a', 'b')", "own directories"),
        ("posix.utime('{}/data')", "system call"),
        ("fcntl.flock(open('{}/data'), fcntl.LOCK_EX)", "system call"),
    ],
)
def test_a_refused_call_names_confinement_and_its_rule(tmp_path, statement, rule):
    (tmp_path / "data").touch()
    (tmp_path / "link").symlink_to(tmp_path / "data")
    assert rule in outcome(statement.format(tmp_path), readable=[tmp_path]).partition("refused by confinement")[2]


def test_native_code_neither_changes_a_mode_nor_locks_a_granted_file(tmp_path):
    (data := tmp_path / "data").touch(0o600)
    statement = (
        f"fd = os.open('{data}', os.O_RDONLY); posix.chmod('{data}', 0o777); posix.fchmod(fd, 0o777); "
        "assert ctypes.CDLL(None).flock(fd, fcntl.LOCK_EX) == -1; open('missing')"
    )
    assert outcome(statement, readable=[data]).endswith("'missing'")  # confinement is not blamed for this
    assert data.stat().st_mode & 0o777 == 0o600


def test_an_app_over_its_projects_cpu_limit_fails_instead_of_being_restarted(tmp_path):
    projects = {"*": {"cpu_limit_s": 1}, "free": {"cpu_limit_s": 0}, "xray": {}}
    directory = new_run(tmp_path / "run", bundle_of("while True: pass"))
    save_cpu_limit(directory, grants_of(projects, "xray").cpu_limit_s)
    with pytest.raises(RunError, match="limit of CPU time"):
        run_confined(Sites(), context_with(), directory, SEED)
    save_cpu_limit(directory, grants_of(projects, "free").cpu_limit_s)
    assert load_cpu_limit(directory) == 0


@pytest.mark.parametrize(("max_entries", "kept"), [(2, 1), (4, 3), (12, 3), (13, 4), (100, 4)])
def test_too_many_or_too_deep_files_lose_only_the_excess(tmp_path, max_entries, kept):
    paths = [tmp_path / name for name in ("model", "plots/b", "plots/a", "d/" * 8 + "fits", "d/" * 9 + "deep")]
    for age, path in enumerate(paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        os.utime(path, (age, age))
    (tmp_path / "latest").symlink_to("plots")
    quotas.trim(tmp_path, max_bytes=2**20, max_entries=max_entries)
    assert [path for path in paths if path.exists()] == paths[:kept]
    assert not quotas.exceeds([tmp_path], max_bytes=2**20, max_entries=max_entries)


@pytest.mark.extended
def test_the_files_of_earlier_starts_share_one_quota(tmp_path):
    directory = new_run(tmp_path / "run", bundle_of("pass"))
    paths = [directory / f"files.kept/{start}" / ("d/" * 8) / "model" for start in (1, 2, 3)]
    for path in paths:
        path.parent.mkdir(parents=True)
        path.write_bytes(bytes(400_000))
    run_confined(Sites(), context_with(), directory, SEED, Limits(disk_bytes=2**20))
    assert [path for path in paths if path.exists()] == paths[:2]
