"""A Kubernetes API server on loopback whose pods are local processes that run the real agent.

Each pod has a mount namespace in which the site's keys and state are hidden, so it has only what the runner sends it.
Its data is at the same path as outside, and read-only.
"""

import base64
import contextlib
import http.server
import json
import os
import shlex
import signal
import subprocess
import sys
import threading

import tomli_w

from edge.home import Home
from fl.system.network import ports


def runner_keys():
    """Return the keys of ``pods.toml`` for a runner whose pods share this machine's network."""
    return {"owner": "tasks", "host": "127.0.0.1", "port": ports.free_port(), "require_network_policy": False}


def read_only_mounts(manifest, *others):
    """Return the commands that mount a pod's data as containerd 1 does, which ignores ``recursiveReadOnly``."""
    volumes = {volume["name"] for volume in manifest["spec"]["volumes"] if "secret" not in volume}
    mounts = manifest["spec"]["containers"][0]["volumeMounts"]
    paths = [mount["mountPath"] for mount in mounts if mount["name"] in volumes and mount.get("readOnly")]
    existing = sorted(shlex.quote(str(path)) for path in (*paths, *others) if path and os.path.exists(path))
    return [f"mount --rbind {path} {path} && mount -o remount,bind,ro {path}" for path in existing]


class LocalPods(http.server.ThreadingHTTPServer):
    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.folder, self.pods, self.processes, self.homes = folder, {}, {}, {}
        self.created = []
        """The manifests of all pods so far."""
        self.refusal = lambda pod: ""
        """The message with which admission control rejects a pod, if it does."""
        self.nodes = []
        folder.mkdir()
        self.kubeconfig = folder / "kubeconfig"
        named = {"name": "local"}
        config = {
            "current-context": "local",
            "clusters": [named | {"cluster": {"server": f"http://127.0.0.1:{self.server_port}"}}],
            "users": [named | {"user": {}}],
            "contexts": [named | {"context": {"cluster": "local", "user": "local"}}],
        }
        self.kubeconfig.write_text(json.dumps(config))
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def config_for(self, home, **settings):
        """Write a site's ``pods.toml``, and return its path. The site's namespace has the name of its directory.

        Local pods share this machine's network, so isolation is waived. A setting of ``None`` is left out.
        """
        settings = {key: it for key, it in ({"require_network_policy": False} | settings).items() if it is not None}
        self.homes[home.name], path = home, self.folder / f"{home.name}.toml"
        keys = {"image": "local/task@sha256:" + "a" * 64, "namespace": home.name, "owner": "tasks", "host": "127.0.0.1"}
        path.write_text(tomli_w.dumps(settings | keys | {"port": ports.free_port()}))
        return str(path)

    def start(self, namespace, secret):
        name, home = secret["metadata"]["name"], self.homes[namespace]
        (folder := self.folder / name).mkdir()
        for key, content in secret["data"].items():
            (folder / key).write_bytes(base64.b64decode(content))
        (home / "site-state").mkdir(mode=0o700, exist_ok=True)
        address = self.pods[name]["spec"]["containers"][0]["args"][1]
        agent = [sys.executable, "-m", "edge.runner.pod_agent", "--address", address]
        agent += ["--secrets", str(folder), "--work", str(folder / "work")]
        hide = [f"mount -t tmpfs none {shlex.quote(str(home / hidden))}" for hidden in ("secagg", "site-state")]
        data_dir = Home(home).site().data_dir if Home(home).site_file.exists() else None  # as if it were in the image
        mounts = [*hide, *read_only_mounts(self.pods[name], data_dir)]
        argv = ["unshare", "-rm", "sh", "-c", " && ".join([*mounts, f"exec {shlex.join(agent)}"])]
        with (folder / "log").open("wb") as log:
            env = {**os.environ, "FLWR_HOME": str(folder)}
            self.processes[name] = subprocess.Popen(
                self.command(name, argv), env=env, stdout=log, stderr=log, start_new_session=True
            )

    def command(self, name, argv):
        """Return the command that starts a pod's container."""
        return argv

    def terminate(self, name, **status):
        """Kill a pod's processes, and leave its object with a status, as the kubelet does."""
        self.pods[name]["status"] = {"phase": "Failed", **status}
        self._kill(name)

    def delete(self, name):
        self.pods.pop(name, None)
        self._kill(name)

    def _kill(self, name):
        if process := self.processes.pop(name, None):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def names(self, site):
        return [name for name in list(self.pods) if name.startswith(f"fl-task-{site}-")]

    def close(self):
        self.shutdown()
        self.server_close()
        for name in list(self.processes):
            self.delete(name)


class _Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body, parts = json.loads(self.rfile.read(int(self.headers["Content-Length"]))), self._parts()
        if parts[-1] == "selfsubjectaccessreviews":
            body["status"] = {"allowed": body["spec"]["resourceAttributes"]["namespace"] in self.server.homes}
        elif parts[-1] == "pods" and (message := self.server.refusal(body)):
            self._send({"message": message}, 403)
            return
        elif parts[-1] == "pods":
            self.server.created.append(body)
            body["metadata"]["uid"], body["status"] = "uid", {"phase": "Running"}
            self.server.pods[body["metadata"]["name"]] = body
        else:
            self.server.start(parts[-2], body)
        self._send(body)

    def do_GET(self):
        *_, parent, last = self._parts()
        if parent == "serviceaccounts":
            self._send({"metadata": {"uid": "uid"}})
        elif last == "nodes":
            self._send({"items": self.server.nodes})
        elif parent == "pods":
            self._send(self.server.pods.get(last))
        else:
            self._send({"items": [self.server.pods[name] for name in self.server.names(parent) if last == "pods"]})

    def do_DELETE(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.delete(self._parts()[-1])
        self._send({})

    def _parts(self):
        return self.path.partition("?")[0].split("/")

    def _send(self, body, status=200):
        content = json.dumps(body or {}).encode()
        self.send_response(404 if body is None else status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_):
        pass
