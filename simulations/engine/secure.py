"""Secure aggregation for ``simulate``: real but temporary keys, and executors that run its stages on all cores."""

from __future__ import annotations

import contextlib
import dataclasses
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, MutableMapping, Sequence
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from fl.aggregation.secure import Credentials
from fl.errors import ProcessError
from fl.policy.loader import FILE
from fl.policy.templates import PRESETS
from fl.protocol.operations import asks_for_update
from fl.protocol.port import Reply
from fl.secagg.identity import Identity
from fl.secagg.roster import Entry, Roster, sign_roster
from fl.secagg.storage import AUTHORITY, IDENTITY, write_private_key
from fl.system.machine import portable
from fl.worker.secagg import SecureSite
from simulations.engine import executors
from simulations.engine.process import WorkerProcess, is_fork_safe
from simulations.engine.secure_snapshot import SecureSnapshot
from simulations.engine.sequential import Sequential
from simulations.engine.work import Executor, Model, ReplyWithState, SimulatedJob

DAY_S = 86_400
MIN_SITES_TO_FORK = 64
"""Number of sites from which a stage takes longer than starting worker processes."""

MAX_SITES_IN_MEMORY = 100
MIN_SHARED_BYTES = 1 << 30
"""Room for the receipts of that many sites."""


def key_directory(num_sites: int) -> tempfile.TemporaryDirectory[str]:
    """Create a directory for ``secure_federation``, in memory if possible, because each stage syncs a site's ledger."""
    parent = portable.memory_directory(MIN_SHARED_BYTES) if num_sites <= MAX_SITES_IN_MEMORY else None
    return tempfile.TemporaryDirectory(dir=parent)


def secure_federation(
    directory: Path, names: list[str], *, has_public_rounding: bool = False
) -> tuple[Credentials, dict[str, SecureSite]]:
    """Create the server's credentials and each site's secure aggregation state, with keys stored in ``directory``.

    A resumed run gets new keys, so an attempt that was in progress is restarted. Each site has the open policy, which
    the mods of a Flower app read from its directory.
    """
    authority = Identity("authority", Ed25519PrivateKey.generate())
    sites, entries = {}, {}
    for name in names:
        home = directory / name
        home.mkdir()
        key = Ed25519PrivateKey.generate()
        write_private_key(home / IDENTITY, key)
        (home / AUTHORITY).write_text(authority.public.hex())
        (home / FILE).write_text(PRESETS["open"])
        entries[name] = Entry(key.public_key().public_bytes_raw(), 1)
        sites[name] = SecureSite(home, {}, has_public_rounding)
    now_s = int(time.time())
    roster = Roster(
        version=1, authority=authority.public, issued_s=now_s - 60, expires_s=now_s + 30 * DAY_S, sites=entries
    )
    server = Identity("aggregator", Ed25519PrivateKey.generate())
    credentials = Credentials(identity=server, roster=sign_roster(roster, authority), authority=authority.public)
    return credentials, sites


class SecureExecutor:
    """Computes masked updates with the fastest exact executor, and answers other requests in this process.

    Args:
        sequential: The sequential executor.
        choose: Creates the executor for updates, from the first jobs and the model.
        sites: The sites' keys and sessions.
    """

    name, chunk = "secure aggregation", 4096

    def __init__(
        self,
        sequential: Executor,
        choose: Callable[[Sequence[SimulatedJob], Model], Executor],
        sites: Mapping[str, SecureSite],
    ) -> None:
        self._sequential, self._choose, self._sites = sequential, choose, sites
        self._chosen: Executor | None = None

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterator[Reply]:
        """See ``simulations.engine.work.Executor``."""
        executor = self._sequential
        if jobs and model and asks_for_update(jobs[0].request):
            executor = self._chosen = self._chosen or self._choose(jobs, model)
        if isinstance(executor, Sequential):  # which runs each job once, in this process
            yield from executor.execute(jobs, model)
            return
        for start in range(0, len(jobs), executor.chunk):
            copies = [
                dataclasses.replace(job, secure=SecureSnapshot.of(self._sites[job.site.id]))
                for job in jobs[start : start + executor.chunk]
            ]
            for reply in executor.execute(copies, model):
                if isinstance(reply, ReplyWithState) and reply.secure:
                    reply.secure.restore(self._sites[reply.site])
                yield reply

    def close(self) -> None:
        """Close the executor for updates."""
        if self._chosen:
            self._chosen.close()


class ParallelStages(Sequential):
    """Runs the secure aggregation stages that need no model in forked workers, and everything else sequentially.

    A site's work in these stages grows with the number of sites. Its ledger is a file, and its sealed session state is
    returned with its reply.
    """

    chunk = 4096

    def execute(self, jobs: Sequence[SimulatedJob], model: Model | None) -> Iterator[Reply]:
        """See ``simulations.engine.work.Executor``."""
        cores = executors.cores()
        is_worth_forking = (
            len(jobs) >= MIN_SITES_TO_FORK and model is None and jobs[0].request.stage not in ("", "forget")
        )
        if not is_worth_forking or cores == 1 or not is_fork_safe() or multiprocessing.current_process().daemon:
            yield from super().execute(jobs, model)
            return
        workers = 2 * cores  # each ledger entry blocks on a disk sync
        with contextlib.ExitStack() as stack:
            processes = []
            for first in range(workers):
                worker = WorkerProcess(partial(self._answer, jobs[first::workers]), daemon=True)
                stack.callback(worker.stop)
                processes.append(worker)
            for index, job in enumerate(jobs):
                try:
                    reply, memory = processes[index % workers].receive()
                except (EOFError, OSError) as err:
                    hint = "out of memory?" if is_fork_safe() else f"{err}; FEDFLEET_CPUS=1 avoids forks"
                    raise ProcessError(f"the process that simulated {job.site.id} died", hint=hint) from err
                self._memory(job).clear()
                self._memory(job).update(memory)
                yield reply

    def _answer(self, jobs: Sequence[SimulatedJob], pipe: Connection) -> None:
        """Run jobs in a worker, and send each reply with the site's session state."""
        if torch := sys.modules.get("torch"):
            torch.set_num_threads(1)  # its threads do not survive a fork
        for job, reply in zip(jobs, super().execute(jobs, None), strict=True):
            pipe.send((reply, self._memory(job)))

    def _memory(self, job: SimulatedJob) -> MutableMapping[str, bytes]:
        secure = self._worker_of(job.site).secure
        assert secure
        return secure.memory
