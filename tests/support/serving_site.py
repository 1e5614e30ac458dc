"""A site's rollout controller with real model servers in threads, and a clock that the test advances."""

import contextlib
import hashlib
import json
import os
import time
from types import SimpleNamespace

from edge.home import Home
from edge.serving import owner
from edge.serving.controller import Controller
from edge.site_file import ServingSettings, SiteFile
from fl.policy.loader import Policy
from fl.policy.site_tables import ServingPolicy
from fl.serving.release import Limits, Release
from fl.system.network import ports
from tests.support import model_server
from tests.support.artifacts import ROW, tabular_artifact

KEY, OTHER_KEY = "a1" * 32, "b2" * 32
ALIAS = "production"


def artifact(directory, number, *, project="default", alias=ALIAS, shadow_s=0.0, limits=None, **options):
    """Write a model whose bias depends on its number, and return its release and file."""
    path = tabular_artifact(directory / f"{number}.onnx", **{"bias": -3.0 + number / 1000, **options})
    data = path.read_bytes()
    release = Release(
        project=project,
        alias=alias,
        number=number,
        digest=hashlib.sha256(data).hexdigest(),
        size_bytes=len(data),
        shadow_s=shadow_s,
        limits=Limits(**(limits or {})),
    )
    return release, path


class ServingSite(contextlib.ExitStack):
    """A site whose servers run elsewhere, as on Kubernetes. ``start_server`` adds one."""

    def __init__(self, directory, models_dir=None):
        super().__init__()
        self.directory, self.home, self.port = directory, Home(directory / "site"), ports.free_port()
        self.home.path.mkdir(exist_ok=True)
        address = f"127.0.0.1:{self.port}"
        serving = ServingSettings(servers=address, models_dir=models_dir)
        self.site = SiteFile(id="berlin", gateways=("127.0.0.1:1",), serving=serving)
        self.home.site_file.write_text(f'id = "berlin"\ngateways = ["127.0.0.1:1"]\nserving.servers = "{address}"\n')
        self.root, self.now_s, self.servers = self.home.models(self.site), 0.0, {}
        self.allow()
        self.restart()

    def allow(self, models=(ALIAS,), keys=(KEY,), share_metrics=True):
        self.policy = Policy(serving=ServingPolicy(models=models, keys=keys, share_metrics=share_metrics))

    def restart(self):
        """Replace the controller without any shutdown, as a kill of the link does."""
        self.controller = Controller(self.home, self.site, lambda: self.policy, clock=lambda: self.now_s)

    def start_server(self, host="127.0.0.1"):
        """Start a replica. Only ``tick`` makes it read the model directory again."""
        stack = self.enter_context(contextlib.ExitStack())
        server = stack.enter_context(model_server.running(models=self.root, status_host=host, status_port=self.port))
        server.refresh, server.repository.refresh = server.repository.refresh, lambda: None
        self.servers[host] = server, stack
        return server

    def stop_server(self, host="127.0.0.1"):
        self.servers.pop(host)[1].close()

    def tick(self, times=1, elapsed_s=1.0):
        """Let the servers and the controller take turns, and return the first model of the report."""
        for _ in range(times):
            self.now_s += elapsed_s
            self._refresh()
            self.controller.tick()
            self._refresh()
        return self.served

    @property
    def served(self):
        return next(iter(self.controller.report()), None)

    def install(self, number, *, key=KEY, **options):
        release, path = artifact(self.directory, number, **options)
        self.controller.install(release, path, key=key)
        return release

    def release(self, number, **options):
        """Install a release, and tick until it could be active."""
        release = self.install(number, **options)
        self.tick(2)
        return release

    def post(self, columns=ROW, times=1, host="127.0.0.1", alias=ALIAS):
        """Send requests, and return the last response."""
        server = self.servers[host][0]
        model = server.repository.models.get(alias)
        counters = model.shadow.counters if model and model.shadow and model.shadow.state == "ready" else None
        for _ in range(times):
            copies = counters and counters.shadow_requests
            response = server.http.post(f"/v2/models/{alias}/infer", json=model_server.request(columns))
            if counters and response.is_success:
                model_server.until(lambda copies=copies: counters.shadow_requests > copies)
        return response

    def answering(self, **options):
        """Return the version that answers a valid request, or None."""
        response = self.post(**options)
        return int(response.json()["model_version"]) if response.is_success else None

    def answer_commands(self, monkeypatch):
        """Appear as a running site to the owner's commands, and tick while one of them waits."""
        link = {"version": 1, "site": "berlin", "state": "away", "pid": os.getpid(), "at_s": time.time()}
        self.home.status.write_text(json.dumps(link))
        monkeypatch.setattr(owner, "time", SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: self.tick()))

    def files(self):
        return sorted(int(path.parent.name) for path in self.root.glob(f"{ALIAS}/*/model.onnx"))

    def _refresh(self):
        for server, _ in self.servers.values():
            server.refresh()
