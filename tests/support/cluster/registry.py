"""A real container registry for tests: Debian's docker-registry, over HTTP and without accounts."""

import contextlib
import dataclasses
import json
import subprocess
import tempfile
import time
from pathlib import Path


@dataclasses.dataclass(frozen=True)
class Registry:
    address: str
    """HOST:PORT."""
    env: dict
    """With these variables, buildah, Podman and skopeo use HTTP for this registry."""

    def trust(self, state):
        """Let the containerd of the cluster with this state directory pull from the registry."""
        directory = Path(state, "registries", self.address)
        directory.mkdir(parents=True, exist_ok=True)
        url = f"http://{self.address}"
        (directory / "hosts.toml").write_text(f'server = "{url}"\n[host."{url}"]\n')


@contextlib.contextmanager
def serve(host="127.0.0.1", port=5000, *, storage=None):
    """Run a registry in this network namespace. If ``storage`` is kept, a later push to it skips the known layers."""
    address = f"{host}:{port}"
    with tempfile.TemporaryDirectory() as scratch, Path(scratch, "log").open("w") as log:
        filesystem = {"rootdirectory": str(storage or scratch)}
        settings = Path(scratch, "config.yml")
        settings.write_text(
            json.dumps({"version": "0.1", "storage": {"filesystem": filesystem}, "http": {"addr": address}})
        )
        clients = Path(scratch, "registries.conf")
        clients.write_text(f'[[registry]]\nlocation = "{address}"\ninsecure = true\n')
        with subprocess.Popen(["docker-registry", "serve", settings], stdout=log, stderr=log) as process:
            try:
                deadline = time.monotonic() + 60
                while "listening on" not in (output := Path(log.name).read_text()):
                    assert process.poll() is None, output
                    assert time.monotonic() < deadline, output
                    time.sleep(0.05)
                yield Registry(address, {"CONTAINERS_REGISTRIES_CONF": str(clients)})
            finally:
                process.kill()
