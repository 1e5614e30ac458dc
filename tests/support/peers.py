"""Other projects' inference clients and servers, each in its own cached environment, because their pins conflict."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import numpy as np

REQUIREMENTS = {
    "kserve": ("kserve==0.21.0",),
    # With httptools, MLServer uses the same fast HTTP parser as fedfleet's server.
    "mlserver": ("mlserver==1.7.1", "httptools", "onnxruntime==1.32.0", f"numpy=={np.__version__}"),
}
ENVIRONMENT = {**os.environ, "ORT_DISABLE_TELEMETRY": "1"}


def python(peer):
    """Return the interpreter of a peer's environment, which is installed on first use."""
    cache = Path(os.environ.get("FEDFLEET_CACHE") or Path.home() / ".cache/fedfleet") / "peers"
    cache.mkdir(parents=True, exist_ok=True)
    interpreter, stamp = cache / peer / "bin/python", cache / peer / "installed"
    wanted = " ".join((sys.version, *REQUIREMENTS[peer]))
    with (cache / f"{peer}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (interpreter.exists() and stamp.exists() and stamp.read_text() == wanted):
            subprocess.run([sys.executable, "-m", "venv", "--clear", "--without-pip", cache / peer], check=True)
            install = [sys.executable, "-m", "pip", "--python", interpreter, "install", "--quiet", "--no-compile"]
            subprocess.run([*install, *REQUIREMENTS[peer]], check=True, timeout=900, stdout=sys.stderr.fileno())
            stamp.write_text(wanted)
    return interpreter
