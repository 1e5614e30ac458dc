"""``fl site run``: supervises a site's link, SuperNode and runner as one process group, and restarts each that fails.

The SuperNode is Flower's, unmodified. It connects to the link on loopback as if that were SuperLink, and only keeps the
node online. No process listens on the network, except for the probes (``health`` in ``site.toml``), the runner's
endpoint for task pods, and a model server or console that is not on loopback.
An idle site keeps only the link (``standby``). A revoked one is stopped, erased (``erasure``) and started again.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from edge import supernode, upgrade
from edge.enrolment import first_policy
from edge.home import PRIVATE_LOG, TASKS_LOG, Home
from edge.link.superlink.local import local_certificate
from edge.reports import policy_report
from edge.runner.config import command
from edge.serving.supervisor import Supervisor
from edge.shell import join_command
from edge.site import site_log
from edge.site.data_watch import DataWatch
from edge.site.standby import Standby
from edge.site.temporary import temporary_directory
from edge.site_file import SiteFile
from edge.spool import revocation
from edge.status.crashes import CrashLog
from fl.errors import ConfigError
from fl.flower.wire.versions import require_supported_flower
from fl.policy import loss
from fl.policy.signatures import PINNED
from fl.policy.templates import PRESETS
from fl.protocol.revocation import RevokedError
from fl.system.files import write_atomic
from fl.system.files.modes import restore_modes
from fl.system.logs import log_stream
from fl.system.logs.log_stream import CombinedLog
from fl.system.network import ports
from fl.system.processes import fork_server
from fl.system.processes.supervision import Group, Restart, python

LINK, RUNNER, SECRET_SYNC = "link", "runner", "keeper"
# Sites run unattended, so allow many restarts. After that, exit and let the service manager restart the site.
RESTART = Restart(most_deaths=20, within_s=120, first_delay_s=0.2, longest_delay_s=10)
_RESTART_FOREVER = Restart(most_deaths=sys.maxsize, within_s=3600, first_delay_s=1, longest_delay_s=300)
"""For a process whose failure must not stop the site."""
GRACE_S = 5.0
READY_WITHIN_S = 86_400.0
"""A new start would be no faster on a slow machine, and the group replaces a hung process much sooner."""
TICK_S = 0.2


def main(home: Home, token: str | None, policy: str | None = None) -> None:
    """Enrol if a join token is given, and run the site with its log on stdout, in ``FEDFLEET_LOG_FORMAT``.

    Raises:
        ConfigError: If the installed Flower is not supported.
        FLError: As ``join_first`` and ``run``. With JSON logs, it is logged and becomes ``SystemExit`` instead.
    """
    as_json = log_stream.requested_format() == "json"
    with log_stream.open_log(sys.stdout, as_json=as_json, logs_errors=as_json) as log:
        require_supported_flower()
        if home.restoring.exists():
            from edge.backup import restorer  # not at the top, because this process keeps its imports

            restorer.finish(home, log.say)
        if token is not None:
            join_first(home, token, say=log.say, policy=policy)
        run(home, say=log.say, log=log)


def run(home: Home, *, say: Callable[[str], None], log: CombinedLog | None = None) -> None:
    """Run an enrolled site until interrupted. Its processes stop with this one, even if it is killed.

    Args:
        home: The state directory.
        say: Callback for progress messages.
        log: Receives the events of the site's processes. Without it, they are only in the log files.

    Raises:
        BusyError: If another process is running this site.
        ConfigError: If the site is not enrolled, or a file is invalid.
        ProcessError: If a process keeps failing, a container lacks its data, or the state directory cannot be upgraded.
        StorageError: If the state directory cannot be written.
    """
    site = home.site()
    if not first_policy.is_enrolled(home):
        # Otherwise ``prepare`` would write the strict policy, which a later join with --policy would keep.
        raise ConfigError(f"{site.id} has not joined: {home.chain} is missing", hint=join_command())

    def note(line: str) -> None:
        say(f"{site.id}: {line}")

    def warn(line: str) -> None:
        if log is None:
            say(f"{site.id}: {line}")
        else:
            log.poll()  # a process's last events come before the report of its exit
            log.say(f"{site.id}: {line}", level="warning")

    if log is not None:
        log.fields = {"site": site.id}
    with upgrade.lock_upgraded(home, note) as lock:
        restored = [*restore_modes(home.keys), *restore_modes(home.secagg)]
        prepare(home)
        if log is not None:
            site_log.follow(log, home)
        if keys := sorted(path.name for path in restored if path.suffix == ".key"):
            warn(f"made keys private again that their group could read and write: {', '.join(keys)}")
        for warning in policy_report.warnings(home):
            warn(warning)
        model_server = Supervisor(home, warn=warn, say=note, hold=[lock.fileno()])

        def tick() -> None:
            model_server.poll()
            if log is not None:
                log.poll()
            if revocation.is_pending(home):
                raise RevokedError("the centre has revoked this site")

        with contextlib.closing(model_server):
            _erase_if_revoked(home, warn)
            while True:
                with _without_tasks(home):
                    with contextlib.suppress(RevokedError):
                        _supervise(home, site, lock.fileno(), model_server, say=note, warn=warn, tick=tick)
                    _erase_if_revoked(home, warn)


def _supervise(
    home: Home,
    site: SiteFile,
    lock: int,
    model_server: Supervisor,
    *,
    say: Callable[[str], None],
    warn: Callable[[str], None],
    tick: Callable[[], None],
) -> None:
    """Run the site's processes. A revocation ends them all, so that no memory keeps data or a reply.

    Raises:
        RevokedError: If the centre has revoked the site.
    """
    with (
        temporary_directory(home, site.id) as temporary,
        DataWatch(home, site, warn) as data_watch,
        Group(grace_s=GRACE_S, hold=[lock]) as group,
        Standby(home, group, say) as standby,
    ):
        group.erase(temporary)
        crashes = CrashLog(home, group)
        group.on_hang = crashes.add_hang
        model_server.on_hang = crashes.add_hang
        try:
            _start(group, home, site, warn, tick, temporary)
            say("the link, the SuperNode and the runner are up; see fl site status")
            while True:
                for line in group.poll():
                    warn(line)
                crashes.poll()
                data_watch.poll()
                tick()
                standby.wait(TICK_S)
        finally:
            # Stop the link last, because the SuperNode deactivates its node through it.
            for name in (RUNNER, supernode.SUPERNODE):
                if name in group.children:
                    group.stop(name)


def _erase_if_revoked(home: Home, say: Callable[[str], None]) -> None:
    if revocation.is_pending(home):
        from edge.site import erasure  # imports Flower

        erasure.erase(home, say)


@contextlib.contextmanager
def _without_tasks(home: Home) -> Iterator[None]:
    """Remove the unanswered messages, the contexts and the runner's files before and after the site runs.

    They may hold a secure aggregation session, and are not synced. The centre resends the messages.
    """

    def remove() -> None:
        for directory in (home.inbox, home.path / "runner"):
            shutil.rmtree(directory, ignore_errors=True)

    remove()
    try:
        yield
    finally:
        remove()


def join_first(home: Home, token: str, *, say: Callable[[str], None], policy: str | None = None) -> None:
    """Enrol with a join token, waiting for the gateway and for approval. An enrolled site uses only a new token.

    ``policy`` is as for ``edge.enrolment.identity.join``.

    Raises:
        RefusedError: If the centre refuses the enrolment.
        ConfigError: If the token is invalid, or the state directory belongs to another site.
    """
    from edge.enrolment.identity import join, rejoin
    from fl.link.token import decode

    if first_policy.is_enrolled(home):
        rejoin(token, home, say=say)
        if policy is not None:
            say(f"{first_policy.IGNORED}; see fl site policy check")
    else:
        join(decode(token), home, say=say, is_patient=True, policy=policy)


def prepare(home: Home) -> None:
    """Create the directories, the initial policy and the loopback certificate, and remove the stale status.

    Raises:
        StorageError: If a file cannot be written.
    """
    for directory in (home.path, home.keys, home.certificates, home.secagg):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    home.keys.chmod(0o700)
    if not (home.policy.exists() or (home.path / PINNED).exists() or loss.is_required(home.policy)):
        write_atomic(home.policy, PRESETS["strict"], mode=0o600)
    _link_policy(home)
    home.status.unlink(missing_ok=True)
    local_certificate(home)


def _link_policy(home: Home) -> None:
    """Tasks read the policy through a link. Copying the directory can turn that into a file, which would miss edits."""
    link = home.secagg / "policy.toml"
    if link.is_symlink():
        return
    if link.exists():
        link.replace(link.with_name("policy.toml.copied"))
    link.symlink_to(os.path.relpath(home.policy, home.secagg))


def _start(
    group: Group, home: Home, site: SiteFile, say: Callable[[str], None], tick: Callable[[], None], temporary: Path
) -> None:
    """Start the site's processes. The SuperNode starts after the link is ready, to avoid Flower's backoff."""
    port = ports.free_port(reserve=True)
    runtime_port = ports.free_port(reserve=True)
    env = supernode.environment(home, site)
    argv = python("edge.link", "--home", str(home.path), "--port", str(port))
    start = functools.partial(group.start, env=env, restart=RESTART, has_heartbeat=True)
    start(LINK, fork_server.forked_command(argv), log=home.path / "link.log")
    argv = command(home.path)
    private_log = home.path / PRIVATE_LOG
    runner_env = supernode.runner_environment(home, site) | {"TMPDIR": str(temporary)}
    runner = start(RUNNER, fork_server.forked_command(argv), log=private_log, env=runner_env)
    runner.forks_name = "task process"
    runner.is_log_private = True
    group.rotate(home.path / TASKS_LOG)
    if site.identity_secret:
        argv = python("edge.cluster", "--home", str(home.path), "--secret", site.identity_secret)
        start(SECRET_SYNC, argv, log=home.path / "keeper.log")
    if site.console.enabled:
        argv = python("edge.console", str(home.path))
        start("console", argv, log=home.path / "console.log", restart=_RESTART_FOREVER)
    if site.notify:
        argv = python("edge.notify", "--home", str(home.path))
        start("notifier", argv, log=home.path / "notifier.log", restart=_RESTART_FOREVER)
    _wait(group, port, "the start of the link", say, tick)
    supernode.start(group, home, site, link_port=port, port=runtime_port)
    _wait(group, runtime_port, "the start of the SuperNode", say, tick)


def _wait(group: Group, port: int, what: str, say: Callable[[str], None], tick: Callable[[], None]) -> None:
    def is_ready() -> bool:
        tick()
        return ports.accepts_connections(supernode.HOST, port)

    group.wait(is_ready, what=what, timeout_s=READY_WITHIN_S, say=say, tick_s=TICK_S)
