"""The worker process that holds the SSH connections and runs pyinfra's API under gevent, one greenlet per site.

``edge.fleet.connections`` starts it and exchanges JSON lines with it over a Unix socket: a request ``{"id", "site",
"do", …}``, messages ``{"id", "step"}`` or ``{"id", "warning"}``, and a result ``{"id", "ok", …}``. Each site's
operations run in order in its own greenlet, so a slow site delays no other. pyinfra's own loop would wait for all sites
after each operation.
"""

from gevent import monkey

monkey.patch_all()

# gevent must patch the standard library before anything else is imported.
import base64  # noqa: E402
import contextlib  # noqa: E402
import dataclasses  # noqa: E402
import json  # noqa: E402
import os  # noqa: E402
import socket  # noqa: E402
import sys  # noqa: E402
import time  # noqa: E402
import traceback  # noqa: E402
from collections.abc import Callable, Iterable, Mapping  # noqa: E402
from functools import partial  # noqa: E402
from typing import Any  # noqa: E402

import gevent  # noqa: E402
from gevent.lock import BoundedSemaphore  # noqa: E402
from paramiko import SSHException  # noqa: E402
from pyinfra.api.config import Config  # noqa: E402
from pyinfra.api.exceptions import ConnectError, NestedOperationError, PyinfraError  # noqa: E402
from pyinfra.api.host import Host  # noqa: E402
from pyinfra.api.inventory import Inventory  # noqa: E402
from pyinfra.api.state import BaseStateCallback, State  # noqa: E402
from pyinfra.connectors import util as connectors  # noqa: E402
from pyinfra.context import ctx_host, ctx_state  # noqa: E402

from edge.fleet import cluster_versions, conformance, fact_sets, gate, placement, task_gpus  # noqa: E402
from edge.fleet.config.proxy_config import read_credentials  # noqa: E402
from edge.fleet.deploys import collection, gpu_pod, removal, site  # noqa: E402
from edge.fleet.desired_state import DesiredState  # noqa: E402
from edge.fleet.facts import machine  # noqa: E402
from edge.fleet.facts.cluster import Nodes  # noqa: E402
from edge.fleet.facts.network import LOGIN_VARIABLE  # noqa: E402
from edge.fleet.facts.survey import Part, Survey, plain  # noqa: E402
from edge.fleet.operations import owner_files  # noqa: E402
from edge.fleet.operations.command import FACT_CACHE  # noqa: E402
from edge.fleet.transfer import FAILURE, privileges  # noqa: E402
from fl.system.machine import portable  # noqa: E402

SURVEY_TIMEOUT_S = 90
EXAMINATION_TIMEOUT_S = 240
PROBE_TIMEOUT_S = 10
HOST_KEY = ("host key error", "No host key for")
CONNECTION_ERRORS = (TimeoutError, OSError, SSHException, EOFError)
STEP, ON_STEP = "fedfleet_step", "fedfleet_tell"
"""Keys in ``host.connector_data`` for the current operation's name and the progress callback."""
_ON_WARNING = "fedfleet_warn"

FINAL_ACTIONS = ("plan", "examine", "collect", "remove", "detect")
"""Actions after which a host's connection is closed, because no further request follows."""

NO_SUDO = "sudo was refused: it requires a password, or does not allow the needed commands"


class SiteError(Exception):
    """A failure at one site.

    Args:
        kind: ``unreachable`` (may be temporary), ``refused`` (host key, authentication or sudo) or ``failed``.
        message: One line.
    """

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind = kind


class Steps(BaseStateCallback):
    """Reports the operation that each site is running."""

    @staticmethod
    def operation_host_start(state: State, host: Host, op_hash: str) -> None:
        """Called by pyinfra."""
        host.connector_data[STEP] = name_of(host, op_hash)
        on_step = host.connector_data.get(ON_STEP)
        if on_step is not None:
            on_step(host.connector_data[STEP])


def name_of(host: Host, op_hash: str) -> str:
    """An operation's name on one host: pyinfra's own names are shared by hosts whose operations differ."""
    data = host.state.ops[host].get(op_hash)
    return str(data.global_arguments.get("name") or "an operation") if data else "an operation"


class Worker:
    """Serves requests from the ``fl fleet`` process.

    Args:
        connection: Socket to that process.
        hosts: Name and data of each host, as pyinfra's inventory takes them.
        executes: Whether to run operations. If false, this is a dry run.
        connect_timeout_s: Timeout for each SSH connection.
    """

    def __init__(
        self,
        connection: socket.socket,
        hosts: list[tuple[str, dict[str, Any]]],
        *,
        executes: bool,
        connect_timeout_s: float = 15,
    ) -> None:
        self._connection = connection
        self._writing = BoundedSemaphore()
        self._busy: dict[str, BoundedSemaphore] = {}
        inventory = Inventory((hosts, {}))  # type: ignore[no-untyped-call]
        config = Config(CONNECT_TIMEOUT=max(1, round(connect_timeout_s)), PARALLEL=max(1, len(hosts)))  # type: ignore[no-untyped-call]
        self.state = State(inventory, config, check_for_changes=not executes)
        self.state.is_executing = executes
        self.state.add_callback_handler(Steps())  # type: ignore[no-untyped-call]
        self._hosts = {str(host.data.get("fedfleet_site") or host.name): host for host in inventory}
        self._actions: dict[str, Callable[..., Any]] = {
            "detect": self._detect,
            "survey": self._survey,
            "plan": self._plan,
            "stage": self._stage,
            "release": self._release,
            "enrolled": partial(self._run_without_survey, deploy=site.enrolled),
            "roll_back": partial(self._run_without_survey, deploy=site.roll_back),
            "remove": partial(self._run_without_survey, deploy=removal.remove),
            "health": self._health,
            "conformance": self._test_conformance,
            "examine": self._examine,
            "collect": self._collect,
        }

    def serve(self, lines: Iterable[str]) -> None:
        """Handle requests until the other side closes the socket."""
        with ctx_state.use(self.state):
            for line in lines:
                request = json.loads(line)
                gevent.spawn(self._handle, request)

    def _handle(self, request: Mapping[str, Any]) -> None:
        host = self._hosts[request["site"]]
        busy = self._busy.setdefault(host.name, BoundedSemaphore())
        with busy, ctx_host.use(host):  # one request per host at a time, because pyinfra keeps state on the host
            number = request["id"]
            host.connector_data[ON_STEP] = lambda step: self._send({"id": number, "step": step})
            host.connector_data[_ON_WARNING] = lambda warning: self._send({"id": number, "warning": warning})
            host.connector_data[STEP] = "the survey"
            began = time.monotonic()
            earlier_operations = set(self.state.ops[host])
            try:
                result = self._actions[request["do"]](host, **request.get("arguments", {}))
                answer: dict[str, Any] = {"ok": True, "result": result}
            except Exception as error:
                answer = {"ok": False, **self._failure_result(host, error)}
            if copies := self._retained_copies(host, earlier_operations):
                answer["notes"] = copies
            if request["do"] in FINAL_ACTIONS:
                self._disconnect(host)
            answer["seconds"] = round(time.monotonic() - began, 3)
            self._send({"id": number, **answer})

    def _send(self, message: Mapping[str, Any]) -> None:
        line = json.dumps(message, default=str) + "\n"
        with self._writing:
            self._connection.sendall(line.encode())

    # ---- actions ----

    def _detect(self, host: Host, kubectls: list[str], directories: list[str]) -> dict[str, Any]:
        self._log_in(host)
        return self._collect_facts(host, machine.parts(kubectls, directories), SURVEY_TIMEOUT_S)

    def _survey(self, host: Host) -> dict[str, Any]:
        desired = self._connect(host)
        return self._collect_facts(host, fact_sets.survey(desired), SURVEY_TIMEOUT_S, remember=True)

    def _plan(self, host: Host) -> dict[str, Any]:
        answers = self._survey(host)
        before = set(self.state.ops[host])
        # The token is a placeholder, which is unused if the site has an identity.
        site.site(join_token="-", requires_task_image=True, tests_gpu=False)  # noqa: S106
        changes = []
        for op_hash, data in self.state.ops[host].items():
            if op_hash not in before and data.operation_meta.will_change:
                lines = [str(command) for command in data.command_generator()]
                changes.append({"name": name_of(host, op_hash), "commands": lines})
        return {"answers": answers, "changes": changes}

    def _stage(self, host: Host) -> dict[str, Any]:
        answers = self._survey(host)
        desired = DesiredState.from_dict(host.data.get("fedfleet"))
        if warning := cluster_versions.upgrade_warning(desired, answers):
            host.connector_data[_ON_WARNING](warning)
        before = {"good_revision": gate.good_revision(answers, desired), "is_enrolled": gate.is_enrolled(answers)}
        return self._run(host, site.stage, requires_task_image=True) | before

    def _release(self, host: Host, token: str | None = None, rejoins: bool = False) -> dict[str, Any]:
        if not host.connector_data.get(FACT_CACHE):
            self._survey(host)
        return self._run(host, site.release, join_token=token, rejoins=rejoins, tests_gpu=False)

    def _run_without_survey(self, host: Host, deploy: Callable[..., Any], **arguments: Any) -> dict[str, Any]:
        self._connect(host)
        host.connector_data[FACT_CACHE] = {}
        return self._run(host, deploy, **arguments)

    def _health(self, host: Host, joining: bool = False) -> dict[str, Any]:
        desired = self._connect(host)
        more = fact_sets.joining(desired) if joining else []
        return self._collect_facts(host, fact_sets.health(desired) + more, SURVEY_TIMEOUT_S)

    def _test_conformance(self, host: Host) -> dict[str, Any]:
        desired = self._connect(host)
        # A server is rolled out before its agents, which need its token.
        awaits_agent = task_gpus.are_on_agents(desired.site) and not self._offers_gpus(host, desired)
        line = conformance.command(desired, checks_gpu=desired.site.gpu.test and not awaits_agent)
        timeout_s = conformance.timeout_s(desired) + 2 * conformance.GRACE_S
        host.connector_data[STEP] = "the conformance test"
        host.connector_data[ON_STEP]("cluster: run the conformance test")
        _, output = host.run_shell_command(line, _timeout=timeout_s, **privileges(host))
        verdict = conformance.read_verdict(output.stdout_lines, output.stderr_lines)
        if awaits_agent:
            remark = "gpu: not checked: no node offers a GPU yet; fix: roll out the agents, and then this site again"
            verdict = dataclasses.replace(verdict, remarks=[*verdict.remarks, remark])
        if verdict.outcome == "unavailable" and desired.site.gpu.count:
            node, _warning = placement.node_name(desired, self._survey(host))
            self._run(host, gpu_pod.run, desired=desired, node=node)
        return dataclasses.asdict(verdict)

    def _examine(self, host: Host, authorities: str = "") -> dict[str, Any]:
        desired = self._connect(host)
        began = time.time()
        answers = self._collect_facts(host, fact_sets.survey(desired), SURVEY_TIMEOUT_S)
        answers["asked_at_s"] = (began + time.time()) / 2
        addresses, proxy = tuple(desired.parsed_values["gateway"]["addresses"]), desired.proxy
        more = fact_sets.examination(desired, addresses=addresses, proxy=proxy.url, authorities=authorities)
        file = desired.site.proxy.credentials_file
        login = read_credentials(file) if file and proxy.url else proxy.login
        return answers | self._collect_facts(host, more, EXAMINATION_TIMEOUT_S, proxy_login=login)

    def _collect(self, host: Host, since: str, lines: int) -> dict[str, str]:
        desired = self._connect(host)
        texts = {}
        for name, line in collection.commands(desired, since=since, lines=lines).items():
            _, output = host.run_shell_command(f"{line} 2>&1", _timeout=SURVEY_TIMEOUT_S, **privileges(host))
            texts[name] = output.output
        return texts

    # ---- helpers ----

    def _connect(self, host: Host) -> DesiredState:
        """Log in, and return the desired state."""
        self._log_in(host)
        return DesiredState.from_dict(host.data.get("fedfleet"))

    def _log_in(self, host: Host) -> None:
        """Connect if necessary, and check that sudo needs no password."""
        client = getattr(host.connector, "client", None)
        transport = client.get_transport() if client is not None else None
        if host.connected and client is not None and (transport is None or not transport.is_active()):
            self._disconnect(host)
        if not host.connected:
            try:
                host.connect(show_errors=False, raise_exceptions=True)
            except ConnectError as error:
                message = str(error.args[0] if error.args else error)
                kind = "refused" if any(word in message for word in (*HOST_KEY, "Authentication")) else "unreachable"
                raise SiteError(kind, message.strip()) from error
            _disable_nagle(host)
        self.state.failed_hosts.discard(host)
        self.state.activate_host(host)
        if host.data.get("_sudo") and not host.connector_data.get("fedfleet_sudo"):
            ok, output = host.run_shell_command("sudo -n true", _sudo=False, _timeout=30)
            if not ok:
                raise SiteError("refused", f"{NO_SUDO} ({_last_line(output.output_lines)})")
            host.connector_data["fedfleet_sudo"] = True

    def _collect_facts(
        self, host: Host, parts: list[Part], timeout_s: int, *, remember: bool = False, proxy_login: str = ""
    ) -> dict[str, Any]:
        survey = Survey(parts)
        script, arguments = survey.command, privileges(host)
        if proxy_login:
            script = f"read -r {LOGIN_VARIABLE}\n{script}"
            arguments["_stdin"] = base64.b64encode(proxy_login.encode()).decode() + "\n"
        ok, output = host.run_shell_command(script, _timeout=timeout_s, **arguments)
        if not ok:
            raise SiteError("failed", f"the host could not be queried: {_last_line(output.output_lines)}")
        answers = survey.read(output.stdout_lines)
        if remember:
            host.connector_data[FACT_CACHE] = answers
        return {name: plain(answer) for name, answer in answers.items()}

    def _run(self, host: Host, deploy: Callable[..., Any], **arguments: Any) -> dict[str, Any]:
        """Run a deploy, executing each operation immediately. Return the number run and the names of the changes."""
        before = set(self.state.ops[host])
        host.connector_data.pop(FAILURE, None)
        deploy(**arguments)
        operations = {key: data.operation_meta for key, data in self.state.ops[host].items() if key not in before}
        names = [name_of(host, key) for key, operation in operations.items() if operation.executed]
        return {"operations": len(operations), "changed": names}

    def _offers_gpus(self, host: Host, desired: DesiredState) -> bool:
        answers = self._collect_facts(host, [(Nodes, {"kubectl": desired.kubectl})], SURVEY_TIMEOUT_S)
        nodes = gate.fact_value(answers, "Nodes") or ()
        return any(node["devices"].get(task_gpus.resource(desired.site)) for node in nodes)

    def _retained_copies(self, host: Host, earlier_operations: set[str]) -> list[str]:
        """Return the lines in which this request's operations announced a copy of an owner's file."""
        lines: set[str] = set()
        for key, data in self.state.ops[host].items():
            if key not in earlier_operations and data.operation_meta.is_complete():
                lines.update(data.operation_meta.stdout_lines)
        return sorted(line for line in lines if line.startswith(owner_files.ANNOUNCEMENT))

    def _failure_result(self, host: Host, error: Exception) -> dict[str, str]:
        """Convert an exception into a failure result. Never raises, so that every request gets a reply."""
        try:
            failure = self._classify(host, error)
        except Exception as another:
            traceback.print_exception(another)
            failure = SiteError("failed", f"{type(error).__name__}: {error}")
        return {"kind": failure.kind, "error": str(failure)}

    def _classify(self, host: Host, error: Exception) -> SiteError:
        """Classify an exception, probing the connection to tell a failed command from a lost connection."""
        if isinstance(error, SiteError):
            return error
        if isinstance(error, CONNECTION_ERRORS):
            self._disconnect(host)
            words = "timed out" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
            return SiteError("unreachable", f"the connection was lost: {words}")
        step = host.connector_data.get(STEP, "the survey")
        if not self._is_reachable(host):
            self._disconnect(host)
            return SiteError("unreachable", f"the connection was lost during {step}")
        if isinstance(error, NestedOperationError):
            meta = self.state.ops[host][error.args[0]].operation_meta
            lines = meta.stderr_lines or meta.stdout_lines if meta.is_complete() else []
            reason = host.connector_data.pop(FAILURE, None) or _last_line(lines)
            return SiteError("failed", f"{step}: {reason}")
        if not isinstance(error, PyinfraError):
            traceback.print_exception(error)
        return SiteError("failed", f"{step}: {error}")

    def _is_reachable(self, host: Host) -> bool:
        if not host.connected:
            return True  # nothing was sent yet, so the connection is not the cause
        with contextlib.suppress(*CONNECTION_ERRORS):
            return bool(host.run_shell_command("true", _timeout=PROBE_TIMEOUT_S)[0])
        return False

    def _disconnect(self, host: Host) -> None:
        client = getattr(host.connector, "client", None)
        if client is not None:
            with contextlib.suppress(Exception):
                client.close()
        host.connected = False
        host.connector_data.pop(FACT_CACHE, None)
        host.connector_data.pop("fedfleet_sudo", None)


def _last_line(lines: list[str]) -> str:
    non_empty = [line.strip() for line in lines if line.strip()]
    return non_empty[-1][:600] if non_empty else "no output"


def _disable_nagle(host: Host) -> None:
    """Disable Nagle's algorithm, which makes each command over paramiko wait 40 ms for an acknowledgement."""
    client = getattr(host.connector, "client", None)
    transport = client.get_transport() if client is not None else None
    if transport is not None and isinstance(transport.sock, socket.socket):  # not a ProxyCommand
        transport.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


def _refuse_password_prompt(prompt: str = "") -> str:
    raise SiteError("refused", NO_SUDO)


def main(path: str) -> None:
    """Connect to the process that started this one, and serve it."""
    # Otherwise pyinfra would prompt for the sudo password in the middle of a rollout.
    connectors.__dict__["getpass"] = _refuse_password_prompt
    os.umask(0o077)
    portable.raise_open_file_limit()  # each connection is an open file
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(path)
    # Use a single reader, because a second one would miss the data that the first has buffered.
    with connection.makefile("r", encoding="utf-8") as lines:
        setup = json.loads(lines.readline())
        worker = Worker(
            connection,
            [(name, data) for name, data in setup["hosts"]],
            executes=setup["executes"],
            connect_timeout_s=setup["connect_timeout_s"],
        )
        worker.serve(lines)


if __name__ == "__main__":
    main(sys.argv[1])
