"""Other projects that tests and benchmarks compare with, each in its own cached environment, because pins conflict."""

import fcntl
import os
import subprocess
import sys
import sysconfig
from pathlib import Path

REQUIREMENTS = {
    "kserve": ("kserve==0.21.0",),
    "mlserver": ("--no-deps", *Path(__file__).with_name("mlserver.txt").read_text().splitlines()[2:]),
    "flare": ("nvflare==2.9.0", "bitsandbytes==0.51.0"),
    "simulators": ("flwr[simulation]==1.41.0", "pfl==0.6.0"),
    "opacus": ("opacus==1.6.0",),
    "xgboost": ("--no-deps", "xgboost-cpu==3.2.0"),
    "keras": ("keras==3.16.0",),
    "podman-compose": ("podman-compose==1.6.0",),
    "appfl": (
        "--no-deps",
        *("appfl==1.12.0", "omegaconf==2.3.0", "antlr4-python3-runtime==4.9.3", "opacus==1.6.0", "opt-einsum==3.4.0"),
    ),
}
SHARING = ("flare", "simulators", "opacus", "appfl", "keras", "xgboost")
"""These fall back on this environment's packages, which ``constraints.txt`` pins, so that both sides use one torch."""
ENVIRONMENT = {**os.environ, "ORT_DISABLE_TELEMETRY": "1"}


class MissingPeerError(Exception):
    """A peer cannot be installed."""


def _folder(peer):
    return Path(os.environ.get("FEDFLEET_CACHE") or Path.home() / ".cache/fedfleet") / "peers" / peer


def _packages(peer):
    return Path(sysconfig.get_path("purelib", "venv", {"base": str(_folder(peer))}))


def _stamp(peer):
    return " ".join((sys.version, *REQUIREMENTS[peer], *([sys.prefix] if peer in SHARING else [])))


def is_installed(peer):
    stamp = _folder(peer) / "installed"
    return (_folder(peer) / "bin/python").exists() and stamp.exists() and stamp.read_text() == _stamp(peer)


def python(peer):
    """Return the interpreter of a peer's environment, which is installed on first use, or raise with pip's reason."""
    folder = _folder(peer)
    folder.parent.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not is_installed(peer):
            print(f"installing {peer} into {folder}", file=sys.stderr, flush=True)
            subprocess.run([sys.executable, "-m", "venv", "--clear", "--without-pip", folder], check=True)
            if peer in SHARING:
                (_packages(peer) / "zz-shared.pth").write_text(sysconfig.get_path("purelib") + "\n")
            install = [sys.executable, "-m", "pip", "--python", folder / "bin/python", "install", "-q", "--no-compile"]
            try:
                done = subprocess.run([*install, *REQUIREMENTS[peer]], capture_output=True, text=True, timeout=900)
            except subprocess.TimeoutExpired:
                raise MissingPeerError(f"cannot install the peer {peer}: pip took over 15 minutes") from None
            if done.returncode:
                errors = [line for line in done.stderr.splitlines() if line.startswith("ERROR")]
                raise MissingPeerError(f"cannot install the peer {peer}: {' '.join(errors) or done.stderr[-500:]}")
            (folder / "installed").write_text(_stamp(peer))
    return folder / "bin/python"


def make_importable(peer):
    """Let this process import a peer, after its own packages."""
    python(peer)
    if str(_packages(peer)) not in sys.path:
        sys.path.append(str(_packages(peer)))
