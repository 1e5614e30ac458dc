"""Install this clone into the current Python environment: ``install.py [EXTRA]``, by default with the extra ``dev``.

uv needs a fifth of pip's time but ignores pip's configuration, so the index settings are passed to it as environment
variables. If uv fails, pip is used.
"""

import ast
import os
import subprocess
import sys
from pathlib import Path

PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
UV_VARIABLES = {
    "index-url": ("UV_DEFAULT_INDEX", " "),
    "extra-index-url": ("UV_INDEX", " "),
    "find-links": ("UV_FIND_LINKS", ","),
    "constraint": ("UV_CONSTRAINT", " "),
    "trusted-host": ("UV_INSECURE_HOST", " "),
    "proxy": ("ALL_PROXY", " "),
    "cert": ("SSL_CERT_FILE", " "),
}
"""By pip setting, the equivalent environment variable of uv 0.12 and its separator for multiple values."""


def settings_for_uv(listed: str) -> dict[str, str]:
    """Convert the output of ``pip config list`` to uv's variables. The first occurrence of a setting wins."""
    found: dict[str, str] = {}
    for line in listed.splitlines():
        key, _, value = line.partition("=")
        variable, between = UV_VARIABLES.get(key.rpartition(".")[2], ("", ""))
        if variable:
            found.setdefault(variable, between.join(ast.literal_eval(value).split()))
    # pip picks the best version across all indexes. uv must do the same, or it would install untested versions.
    return {"UV_INDEX_STRATEGY": "unsafe-best-match", **found}


def main() -> int:
    """Install, and return the installer's exit status."""
    wanted = ["-c", "constraints.txt", "-e", f".[{sys.argv[1] if sys.argv[1:] else 'dev'}]"]
    settings = subprocess.run([*PIP, "config", "list"], capture_output=True, text=True)
    if settings.returncode:
        cause = " ".join((settings.stderr + settings.stdout).split())
        sys.stderr.write(f"install: error: pip does not work in {sys.prefix}: {cause}\n")
        sys.stderr.write("install: hint: correct pip's configuration, or run make clean install\n")
        return 2
    environment = {**settings_for_uv(settings.stdout), **os.environ, "VIRTUAL_ENV": sys.prefix}
    uv = Path(sys.executable).with_name("uv")
    has_uv = not subprocess.run([*PIP, "install", "-q", "--no-compile", "-c", "constraints.txt", "uv"]).returncode
    sys.stdout.write(
        "==> installing the packages; torch's default build for Linux includes CUDA, a download of about 3 GB\n"
    )
    sys.stdout.flush()
    if has_uv and not subprocess.run([uv, "pip", "install", *wanted], env=environment).returncode:
        return 0
    sys.stdout.write("==> uv failed; using pip, which is slower\n")
    sys.stdout.flush()
    # Compiling all 20,000 files would take a minute or two; Python compiles them on first import instead.
    return subprocess.run([*PIP, "install", "--no-compile", "--progress-bar", "on", *wanted]).returncode


if __name__ == "__main__":
    raise SystemExit(main())
