"""Benchmarks of fleet rollouts over SSH: a plan, a no-op apply, a deployment and an upload.

All but ``refused`` and ``rollout_500`` need root, because each host is a namespace with its own sshd
(tests/support/fleet/hosts.py).
The 200 sites share one host and its sshd, behind 200 ports of a proxy that delays each direction by 40 ms.

    python -m benchmarks.fleet [--quick] [--json] [NAME …]
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import multiprocessing
import os
import resource
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import yaml

from benchmarks.support.report import Row, main
from edge.fleet import bundle
from edge.fleet.centre import CentreSiteStatus
from edge.fleet.commands.session import Session, open_fleet
from edge.fleet.facts.pins import PINNED
from edge.fleet.rollout import Rollout
from edge.fleet.rollout.state import begin
from edge.fleet.tools import BLOBS
from fl.errors import UnreachableError
from tests.support.fleet import hosts, made

DELAY_S = 0.04
FIRST_PORT = 21_000
KUBECONFIG = "/etc/kubernetes/admin.conf"

STUB = """\
#!/bin/sh
# Replays the test doubles' output from the first apply, without their start-up time.
case "$*" in
version*) echo v4.1.4;;
*history*) cat /var/lib/doubles/history;;
*"get nodes"*) cat /var/lib/doubles/nodes;;
*"get storageclass,pvc"*) cat /var/lib/doubles/volumes;;
*"get pods"*) cat /var/lib/doubles/pods;;
*"get deployment"*) echo deployment.apps/fl-site;;
*"fl site conformance"*) echo '{"checks": [{"name": "replayed", "status": "ok"}]}';;
*secret/fl-site-identity*) cat /var/lib/doubles/identity;;
*namespace/*) cat /var/lib/doubles/namespace;;
*"images ls"*) cat /var/lib/doubles/images;;
esac
"""


class Fleet:
    """A fleet of hosts, or of ports of one host."""

    def __init__(self, net: hosts.Net, folder: Path) -> None:
        self.net, self.folder = net, folder
        folder.mkdir(exist_ok=True)

    def build(self, *, layers: tuple[bytes, ...] = (b"base", b"app")) -> None:
        source = self.folder / "source"
        source.mkdir(exist_ok=True)
        for name in ("k3s", "helm"):
            shutil.copy(hosts.HERE / "doubles.py", source / name)
        (source / "install.sh").write_text(hosts.INSTALL_SH)
        bundle.build(made.bundle_source(source, layers=layers), self.folder / "bundle")

    def session(self, sites: dict[str, dict[str, object]], known_hosts: str) -> Session:
        (self.folder / "known_hosts").write_text(known_hosts)
        ssh = {"user": "fleet", "key_file": str(self.net.key), "known_hosts": "known_hosts", "connect_timeout_s": 60}
        keys = {name: {**site, "ssh": {**ssh, **site.get("ssh", {})}} for name, site in sites.items()}  # type: ignore[dict-item]
        rollout = {"soak_s": 0, "gate_s": 600, "waves": [{"name": "all", "parallel": 100}]}
        (self.folder / "fleet.yaml").write_text(yaml.safe_dump(made.fleet_values(keys, rollout=rollout)))
        return open_fleet(self.folder / "fleet.yaml", home=self.folder / "home")


class Centre:
    """A fake centre that reports every site as healthy and issues tokens instantly."""

    def __init__(self, session: Session) -> None:
        self._session = session

    def version(self) -> str:
        return self._session.fleet.release.version

    def open_rounds(self) -> dict[str, int]:
        return {}

    def sites(self) -> dict[str, CentreSiteStatus]:
        return {name: CentreSiteStatus(True, self.version()) for name in self._session.wanted}

    def join_token(self, site: str) -> str:
        return f"fl1.{site}"

    def smoke(self, run_file: Path, timeout_s: float) -> str:
        raise AssertionError("no smoke test is configured")


def apply(session: Session) -> float:
    """Time a rollout, which must leave every site healthy."""
    began = time.monotonic()
    state = begin(session.fleet, session.wanted, force=False)
    with session.connect(executes=True) as connections:
        Rollout(
            session.fleet, session.wanted, state, session.store, connections, Centre(session), say=lambda line: None
        ).run()
    assert state.status == "completed", state.reason
    assert not state.of("failed", "deferred", "unhealthy"), state.reason
    return time.monotonic() - began


@contextlib.contextmanager
def behind_delay(address: str, count: int) -> Iterator[None]:
    """Proxy local ports to an sshd with a round-trip delay of 80 ms."""
    process = multiprocessing.get_context("spawn").Process(target=_proxy, args=(address, count), daemon=True)
    process.start()
    time.sleep(2)
    try:
        yield
    finally:
        process.terminate()
        process.join()


def _proxy(address: str, count: int) -> None:
    async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop, queue = asyncio.get_running_loop(), asyncio.Queue[tuple[float, bytes]]()

        async def deliver() -> None:
            while True:
                due, piece = await queue.get()
                await asyncio.sleep(max(0, due - loop.time()))
                if not piece:
                    writer.close()
                    return
                writer.write(piece)

        task = asyncio.create_task(deliver())
        with contextlib.suppress(OSError):
            while piece := await reader.read(1 << 16):
                queue.put_nowait((loop.time() + DELAY_S, piece))
        queue.put_nowait((loop.time() + DELAY_S, b""))
        with contextlib.suppress(OSError):
            await task

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there = await asyncio.open_connection(address, 22)
        await asyncio.gather(pipe(reader, there[1]), pipe(there[0], writer))

    async def serve() -> None:
        servers = [await asyncio.start_server(connect, "127.0.0.1", FIRST_PORT + number) for number in range(count)]
        await asyncio.gather(*(server.serve_forever() for server in servers))

    asyncio.run(serve())


def ready_host(fleet: Fleet, net: hosts.Net) -> tuple[hosts.Host, dict[str, object]]:
    """Create a fully deployed host with an existing cluster, whose tools then replay recorded output."""
    (host,) = net.add(1)
    for program in ("helm", "kubectl", "ctr"):
        shutil.copy(hosts.HERE / "doubles.py", host.file(f"/usr/local/bin/{program}"))
        host.file(f"/usr/local/bin/{program}").chmod(0o755)
    site: dict[str, object] = {
        "distro": "existing",
        "kubernetes": {"kubeconfig": KUBECONFIG},
        "values": {"site": {"id": "all"}},
    }
    fleet.build()
    apply(fleet.session({host.name: {"host": host.address, **site}}, host.known_hosts_line))
    state = host.state
    folder = host.file("/var/lib/doubles")

    def listed(*items: object) -> str:
        return json.dumps({"kind": "List", "items": items})

    node = {"type": "Ready", "status": "True"}
    status = {"conditions": [node], "nodeInfo": {"kubeletVersion": "v1.34.1"}, "allocatable": {}}
    pod = {"phase": "Running", "conditions": [node], "containerStatuses": []}
    (folder / "history").write_text(json.dumps(state["revisions"]["fl-site"]))
    (folder / "nodes").write_text(listed({"kind": "Node", "metadata": {"name": "edge"}, "status": status}))
    (folder / "volumes").write_text(listed())
    (folder / "pods").write_text(listed({"kind": "Pod", "metadata": {"name": "fl-site-1"}, "status": pod}))
    (folder / "identity").write_text(listed(state["objects"]["secret/fl-site-identity"]))
    (folder / "namespace").write_text(listed({"kind": "Namespace", "metadata": {"name": "fl-system"}}))
    rows = [f"{name} t {digest} 1 MiB linux/amd64 {PINNED}" for name, digest in state["images"].items()]
    (folder / "images").write_text("\n".join(["REF TYPE DIGEST SIZE PLATFORMS LABELS", *rows]) + "\n")
    for program in ("helm", "kubectl", "ctr"):
        host.file(f"/usr/local/bin/{program}").write_text(STUB)
    return host, site


def many(fleet: Fleet, host: hosts.Host, site: dict[str, object], count: int) -> Session:
    """Open a session with ``count`` sites, each a port of the same host."""
    key = host.known_hosts_line.split(" ", 1)[1]
    ports = [FIRST_PORT + number for number in range(count)]
    sites = {f"s{port}": {"host": "127.0.0.1", **site, "ssh": {"port": port}} for port in ports}
    return fleet.session(sites, "".join(f"[127.0.0.1]:{port} {key}" for port in ports))


def plan_and_noop(quick: bool) -> list[Row]:
    """Measure ``plan_200`` and ``apply_noop_200`` on up-to-date hosts with 80 ms of latency."""
    count = 20 if quick else 200
    with setting() as (net, folder):
        fleet = Fleet(net, folder / "fleet")
        host, site = ready_host(fleet, net)
        with behind_delay(host.address, count):
            session = many(fleet, host, site, count)
            began = time.monotonic()
            with session.connect(executes=False) as connections:
                answers = list(connections.each(session.wanted, "plan", parallel=100))
            plan_s = time.monotonic() - began
            assert all(answer.ok and not answer.result["changes"] for answer in answers), answers[0]
            noop_s = apply(session)
            rss_mib = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss / 1024
            plain_s, few = plain_pyinfra(fleet, session)
    plain = f"{plain_s / few * count:.3g} s plain pyinfra, from {few} hosts"
    return [
        Row("plan_200", plan_s, "s", plain, f"{count} hosts", "≤ 15", plan_s <= 15),
        Row("apply_noop_200", noop_s, "s", "–", f"{count} hosts", "≤ 30", noop_s <= 30),
        Row("apply_noop_200_memory", rss_mib, "MiB", "–", "largest process", "≤ 150", rss_mib <= 150),
    ]  # fmt: skip


def plain_pyinfra(fleet: Fleet, session: Session) -> tuple[float, int]:
    """Time ``pyinfra --dry`` with the same deploys on a few of the hosts."""
    from edge.fleet.inventory import inventory_text, write_ssh_config

    few = dict(list(session.wanted.items())[:4])
    text = inventory_text(session.fleet, few, write_ssh_config(session.fleet, fleet.folder))
    (fleet.folder / "inventory.py").write_text(text)
    root = Path(__file__).parents[1]
    shutil.copy(root / "examples/fleet/deploy.py", fleet.folder)
    words = [str(Path(sys.executable).parent / "pyinfra"), "--dry", "-y", "inventory.py", "deploy.py"]
    began = time.monotonic()
    env = {**os.environ, "PYTHONPATH": str(root)}
    subprocess.run(words, cwd=fleet.folder, check=True, capture_output=True, env=env)
    return time.monotonic() - began, len(few)


def refused(quick: bool) -> list[Row]:
    """Time ``fl fleet plan`` when every host refuses the connection."""
    count = 200 if quick else 2_000
    with tempfile.TemporaryDirectory() as path, socket.socket() as closed:
        folder = Path(path)
        closed.bind(("127.0.0.1", 0))  # bound but not listening
        bundle.build(made.bundle_source(folder / "source"), folder / "bundle")
        values = made.fleet_values({f"s{number}": {"host": "127.0.0.1"} for number in range(count)})
        values["defaults"] = {"ssh": {"user": "fleet", "port": closed.getsockname()[1]}}
        values["centre"] = {"command": ["false"]}
        (folder / "fleet.yaml").write_text(yaml.safe_dump(values))
        words = [Path(sys.executable).parent / "fl", "fleet", "plan", folder / "fleet.yaml", "--home", folder / "home"]
        began, first_s = time.monotonic(), 0.0
        with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as plan:
            assert plan.stderr is not None
            for _ in plan.stderr:
                first_s = first_s or time.monotonic() - began
            _, status, used = os.wait4(plan.pid, 0)  # usage of this command and its children only
            plan.returncode = os.waitstatus_to_exitcode(status)
        plan_s = time.monotonic() - began
        assert plan.returncode == UnreachableError.exit_status
        rss_mib = used.ru_maxrss / 1024
    return [
        Row("plan_refused", plan_s, "s", "–", f"{count} hosts", "≤ 90", plan_s <= 90),
        Row("plan_refused_first_word", first_s, "s", "–", f"{count} hosts", "≤ 5", first_s <= 5),
        Row("plan_refused_memory", rss_mib, "MiB", "–", "largest process", "≤ 150", rss_mib <= 150),
    ]  # fmt: skip


def deploy_20(quick: bool) -> list[Row]:
    """Time the deployment of 20 bare hosts in parallel, with only the small test images."""
    count = 4 if quick else 20
    with setting() as (net, folder):
        fleet = Fleet(net, folder / "fleet")
        fleet.build()
        made_hosts = net.add(count)
        known = "".join(host.known_hosts_line for host in made_hosts)
        seconds = apply(fleet.session({host.name: {"host": host.address} for host in made_hosts}, known))
    return [Row("deploy_20", seconds, "s", "–", f"{count} hosts", "≤ 60", seconds <= 60)]


def rollout_500(quick: bool) -> list[Row]:
    """Time a first rollout to 500 hosts of pyinfra's ``@fake`` connector, against one to a tenth as many."""

    def time_rollout(count: int) -> float:
        site = {"distro": "existing", "kubernetes": {"kubeconfig": KUBECONFIG}}
        sites = {f"s{number}": site for number in range(count)}
        rollout = {"soak_s": 0, "gate_s": 600, "waves": [{"name": "all", "parallel": 100}]}
        with tempfile.TemporaryDirectory() as folder:
            return apply(made.fake_fleet(Path(folder), sites, rollout=rollout))

    count = 50 if quick else 500
    few_s = time_rollout(count // 10)
    ratio = time_rollout(count) / few_s
    return [Row("rollout_500", ratio, "×", f"{count // 10} hosts: {few_s:.3g} s", "–", "≤ 10", ratio <= 10)]


def upload_ratio(quick: bool) -> list[Row]:
    """Time the upload and verification of a 200 MB layer, and a repeat that has nothing to upload."""
    size = (20 if quick else 200) * 1_000_000
    with setting() as (net, folder):
        fleet = Fleet(net, folder / "fleet")
        host, site = ready_host(fleet, net)
        session = fleet.session({host.name: {"host": host.address, **site}}, host.known_hosts_line)

        def sending(session: Session) -> float:
            """Time the upload step."""
            at = {}
            with session.connect(executes=True) as connections:
                steps = connections.each(
                    session.wanted, "stage", parallel=1, step=lambda _, what: at.update({what: now()})
                )
                (answer,) = steps
                assert answer.ok, answer.error
            begun, ended = list(at.values())[:2]
            return ended - begun

        now = time.monotonic

        def import_stub(reference: str, digest: str) -> None:
            rows = f"REF TYPE DIGEST\n{reference} t {digest} 1 MiB linux/amd64 {PINNED}\n"
            host.file("/var/lib/doubles/images").write_text(rows)

        big = folder / "big"
        big.write_bytes(os.urandom(size))
        words = ["scp", "-q", "-F", "none", "-i", net.key, "-o", f"UserKnownHostsFile={folder}/fleet/known_hosts"]
        scp_s = []
        for _ in range(3):
            began = time.monotonic()
            subprocess.run([*words, big, f"fleet@{host.address}:big"], check=True)
            scp_s.append(time.monotonic() - began)
        fleet.build(layers=(big.read_bytes(),))
        session = open_fleet(fleet.folder / "fleet.yaml", home=fleet.folder / "home")
        image = next(iter(session.wanted.values())).images[0]
        import_stub(image.reference, image.digest)  # only the transfer is measured
        blob, sent_s = host.file(f"{BLOBS}/{hashlib.sha256(big.read_bytes()).hexdigest()}"), []
        for _ in scp_s:  # best of as many tries as scp had
            blob.unlink(missing_ok=True)
            sent_s.append(sending(session))
            assert blob.stat().st_size == size
        upload_s = min(sent_s)
        again_s = sending(session)
    best = min(scp_s)
    ratio = upload_s / best
    return [
        Row("upload_ratio", ratio, "× scp", f"{best:.3g} s scp", f"{size >> 20} MiB", "≤ 1.2", ratio <= 1.2),
        Row("upload_again", max(0.0, again_s), "s", f"{upload_s:.3g} s the first time", "–", "≤ 1", again_s <= 1),
    ]  # fmt: skip


@contextlib.contextmanager
def setting() -> Iterator[tuple[hosts.Net, Path]]:
    """Yield a network for test hosts and a temporary directory, and remove both afterwards."""
    if reason := hosts.missing():
        raise SystemExit(f"benchmarks.fleet: {reason}")
    with tempfile.TemporaryDirectory() as folder, hosts.Net(Path(folder)) as net:
        yield net, Path(folder)


if __name__ == "__main__":
    main(__doc__ or "", [refused, plan_and_noop, deploy_20, rollout_500, upload_ratio])
