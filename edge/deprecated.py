"""Adapters for the removed functions of ``edge`` that ``fl/deprecated.txt`` lists; see ``fl.deprecated``."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import re
import shutil
import time
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import ModuleType
from typing import Any

from edge.fleet.distros import Distro, existing, k3s, microk8s
from edge.home import Home
from edge.runner.config import Limits, RunnerArguments
from fl.errors import ConfigError
from fl.flower.wire import fleet, messages
from fl.privacy.ledger import ANSWERS
from fl.system.random_state import module_generators

HEARD, STORED, NOT_STORED = fleet.heartbeat_response(), fleet.stored(), fleet.stored(False)
Object = collections.namedtuple("Object", "session_id object_id content")


class Announced(collections.namedtuple("Announced", "message_id reply_to run_id object_ids")):
    """Use ``fl.flower.wire.fleet.ReplyHead``."""

    __slots__ = ()
    objects = property(lambda self: self.object_ids)


def announced(body: bytes) -> Announced:
    """The reply in a ``push-messages`` request. Use ``fl.flower.wire.fleet.reply``."""
    head = fleet.reply(fleet.parse("push-messages", body, fleet.METHODS))
    return Announced(head.message_id, head.reply_to, head.run_id, head.objects)


def hand_over(reply: Announced, missing: Sequence[str]) -> bytes:
    """The response that asks for a reply's objects. Use ``fl.flower.wire.fleet.request_objects``."""
    return fleet.request_objects(reply.message_id, reply.message_id, missing)


def pushed(body: bytes) -> Object:
    """The object in a ``push-object`` request. Use ``fl.flower.wire.fleet.pushed``."""
    return Object(*fleet.pushed(body))


def refusal(mail: Any, reason: str) -> tuple[bytes, dict[str, bytes]]:
    """An error reply to a message, and its objects. Use ``fl.flower.wire.fleet.error_reply``."""
    request, object_id, content = fleet.error_reply(mail.head, messages.REFUSED, reason)
    return request, {object_id: content}


def generators(modules: Iterable[ModuleType], directory: Path) -> list[str]:
    """The random generators in an app's modules. Use ``fl.system.random_state.module_generators``."""
    names = {module.__name__ for module in modules}
    return [found for found in module_generators(directory) if found.rpartition(".")[0] in names]


def ctr(distro: str) -> str:
    """The containerd client of a distribution. Use ``edge.fleet.distros.Distro.ctr``."""
    return _distro(distro, "").ctr


def kubeconfig(distro: str, given: str | None = None) -> str:
    """The kubeconfig of a distribution. Use ``edge.fleet.distros.Distro.kubeconfig``."""
    return _distro(distro, given or "").kubeconfig


def kubectl(distro: str, given: str | None = None) -> str:
    """The kubectl command of a distribution. Use ``edge.fleet.distros.Distro.kubectl_within``."""
    return _distro(distro, given or "").kubectl_within(20)


def _distro(name: str, kubeconfig: str) -> Distro:
    return {"k3s": k3s.SERVER, "microk8s": microk8s.MICROK8S}.get(name) or existing.cluster(kubeconfig)


def newest_answer(secagg: Path) -> Path | None:
    """A ledger's newest stored answer, if it is less than a day old. Use ``edge.runner.pods.state_files.pack``."""
    written_s = {path: path.stat().st_mtime for path in (secagg / ANSWERS).glob("[0-9a-f]" * 32)}
    last = max(written_s, key=written_s.__getitem__, default=None)
    return last if last and written_s[last] > time.time() - 86_400 else None


def keep_answer(brought: Path, name: object, secagg: Path) -> None:
    """Replace a ledger's stored answers with a pod's. Use ``edge.runner.pods.state_files.keep``."""
    if isinstance(name, str) and re.fullmatch("[0-9a-f]{32}", name):
        shutil.rmtree(secagg / ANSWERS, ignore_errors=True)
        with contextlib.suppress(OSError):
            (secagg / ANSWERS).mkdir(mode=0o700)
            shutil.move(brought, secagg / ANSWERS / name)


def _helm(current: Callable[[str], str], distro: str, given: str | None = None) -> str:
    return current(kubeconfig(distro, given))


def _endpoint(current: Callable[..., None], self: Any, centre: Any, outbox: Any, status: Any, *, runner: Path) -> None:
    current(self, centre, outbox, outbox._files, status, runner=runner)


def _outbox(
    current: Callable[..., None], self: Any, directory: Path, centre: Any, *, limit_bytes: int, on_message: Any
) -> None:
    from edge.connection.files import Files

    home = Home(directory.parent)
    files = Files(home.files, centre, runner=home.runner_socket)
    current(self, directory, centre, files, limit_bytes=limit_bytes, on_message=on_message)


async def _outbox_answer(_: object, self: Any, body: bytes, contents: Mapping[str, bytes]) -> None:
    self.announce(body)
    for object_id, content in contents.items():
        await self.store_object(announced(body).message_id, object_id, content)


async def _outbox_take(current: Callable[..., Any], self: Any, brought: Object) -> Any:
    return await current(self, *brought)


@dataclasses.dataclass(frozen=True, kw_only=True)
class RunnerConfig(RunnerArguments):
    """Also has the settings that are now in ``site.toml``. Use ``edge.runner.config.RunnerArguments``."""

    secret_file: Path | None = None
    policy: Path | None = None
    limits: Limits = dataclasses.field(default_factory=Limits)
    threads: int | None = None
    warm_apps: int = 3
    pods: Path | None = None
    late: bool = False

    @property
    def work(self) -> Path:
        """The runner's work directory."""
        return _home_of(self).path / "runner"


def _home_of(config: RunnerArguments) -> Home:
    home: Any = config.home  # a path in the first release
    return home if isinstance(home, Home) else Home(home)


def _checked_home(config: RunnerArguments) -> Home:
    """Return the state directory, unless the runner would ignore a policy or an isolation that the caller expects."""
    home = _home_of(config)
    if isinstance(config, RunnerConfig):
        if config.policy and config.policy.resolve() != home.policy.resolve():
            raise ConfigError(f"the runner cannot use the policy {config.policy}", hint=f"move it to {home.policy}")
        if config.pods and config.pods != home.site().pods:
            raise ConfigError(f"the runner cannot use the pods file {config.pods}", hint="set pods in site.toml")
        usual = {
            "limits": Limits(),
            "threads": None,
            "warm_apps": 3,
            "late": False,
            "secret_file": home.executor_secret,
        }
        if ignored := [name for name, value in usual.items() if getattr(config, name) not in (None, value)]:
            warnings.warn(f"the runner takes {', '.join(ignored)} from {home.path}, not RunnerConfig", stacklevel=5)
    return home


def _runner_command(current: Callable[..., list[str]], config: RunnerArguments) -> list[str]:
    return current(_checked_home(config).path, config.runtime_api, config.preload)


def _runner(current: Callable[..., None], self: Any, config: RunnerArguments, executor: Any, say: Any) -> None:
    current(self, _checked_home(config), config.runtime_api, executor, say)


def _runner_run(current: Callable[..., None], self: Any) -> None:
    current(self, prepare=self._site.preload_at == "start")


def _reply_parcel(
    current: Callable[..., None], self: Any, head: bytes, tree: bytes, context: bytes | None, failure: str, pieces: Any
) -> None:
    current(self, head, tree, context, failure, "", pieces)


def _zygote_facts(current: Callable[[None], dict[str, Any]]) -> dict[str, Any]:
    return current(None)
