"""Resumable, verified upload of a bundle file to a host, with OpenSSH for SSH hosts. Used by ``operations.files``.

pyinfra's own upload has no timeout, cannot resume, and takes four times as long as ``scp``.
"""

from __future__ import annotations

import base64
import functools
import os
import shlex
import time
from pathlib import Path
from typing import IO, Any

import gevent
from gevent import subprocess
from pyinfra.api.exceptions import PyinfraError
from pyinfra.api.host import Host
from pyinfra.api.state import State

from edge.fleet import tools

STALL_S = 60
"""A transfer is aborted after making no progress for this long."""

FAILURE = "fedfleet_failure"
"""Key in ``host.connector_data`` for a transfer's error message, which pyinfra would otherwise discard."""

CHECK_TIMEOUT_S = 900

HASH = "if command -v openssl >/dev/null; then openssl sha256 -r; else sha256sum; fi"
"""Digest of standard input; OpenSSL's is four times as fast on CPUs with SHA instructions."""


SMALL_BYTES = 48 << 10
"""Files up to this size are sent in a command line, to avoid opening another connection."""

AES_COUNT = "grep -cwm1 aes /proc/cpuinfo 2>/dev/null || true"
"""Prints 1 if the CPU has AES instructions."""


class TransferError(PyinfraError):
    """An upload failed or arrived damaged."""


def send(state: State, host: Host, source: str, sha256: str, size_bytes: int) -> bool:
    """Send a file into the host's blobs.

    Args:
        state: The pyinfra state.
        host: The destination.
        source: Path of the local file.
        sha256: Its digest, which is also its name on the host.
        size_bytes: Its size.

    Returns:
        True once the complete file is on the host and its digest is verified.

    Raises:
        TransferError: If the connection stalls or breaks, or the digest does not match.
    """
    try:
        _send(host, source, sha256, size_bytes)
    except TransferError as error:
        host.connector_data[FAILURE] = str(error)
        raise
    return True


def _send(host: Host, source: str, sha256: str, size_bytes: int) -> None:
    target = f"{tools.BLOBS}/{sha256}"
    part = f"{target}.part"
    if size_bytes <= SMALL_BYTES:
        text = base64.b64encode(Path(source).read_bytes()).decode()
        # Write through cat, because its error message gives the cause and that of base64 does not.
        _shell(host, f"echo {text} | base64 -d | cat > {part}")
        return _verify_and_rename(host, part, target, sha256)
    has_aes, size = _shell(host, f"{AES_COUNT}; stat -c %s {part} 2>/dev/null || echo 0")[-2:]
    offset = int(size)
    if offset > size_bytes:
        _shell(host, f"rm -f {part}")
        offset = 0
    if offset < size_bytes:
        if type(host.connector).__name__ == "SSHConnector":
            _over_ssh(host, Path(source), part, offset, has_aes=int(has_aes) > 0)
        elif not host.put_file(source, part, **privileges(host)):
            raise TransferError(f"could not upload {source}")
    return _verify_and_rename(host, part, target, sha256)


def _verify_and_rename(host: Host, part: str, target: str, sha256: str) -> None:
    """Verify the uploaded file's digest and move it into place."""
    digest_matches = f'[ "$({{ {HASH}; }} < {part} | cut -c1-64)" = {sha256} ]'
    # Delete a file with the wrong digest, so that it is not resumed.
    check = f"{digest_matches} && sync {part} && mv {part} {target}"
    output = _shell(host, f"{{ {check}; }} || {{ rm -f {part}; echo mismatch; }}", timeout_s=CHECK_TIMEOUT_S)
    if output and output[-1] == "mismatch":
        raise TransferError(f"{Path(target).name} arrived damaged: its digest is not {sha256[:12]}")


def ssh_command(host: Host) -> list[str]:
    """The ``ssh`` command of a host, from the data that pyinfra connects with."""
    data = host.data
    argv = ["ssh", "-T", "-o", "BatchMode=yes"]
    if config := data.get("ssh_config_file"):
        argv += ["-F", config]
    for option, value in (
        ("UserKnownHostsFile", data.get("ssh_known_hosts_file")),
        ("StrictHostKeyChecking", data.get("ssh_strict_host_key_checking")),
    ):
        if value:
            argv += ["-o", f"{option}={value}"]
    for flag, value in (("-p", data.get("ssh_port")), ("-l", data.get("ssh_user")), ("-i", data.get("ssh_key"))):
        if value:
            argv += [flag, str(value)]
    return [*argv, "--", data.get("ssh_hostname") or host.name]


@functools.cache
def _faster_cipher(*argv: str) -> tuple[str, ...]:
    """Return SSH options that prefer AES-GCM among the ciphers that the configuration allows.

    OpenSSH prefers ChaCha20, which costs several times as much when both CPUs have AES instructions.
    """
    if subprocess.run(["sh", "-c", AES_COUNT], capture_output=True, check=False).stdout.strip() != b"1":
        return ()
    found = subprocess.run([argv[0], "-G", *argv[1:]], capture_output=True, text=True, check=False).stdout
    allowed = next((line.split()[1] for line in found.splitlines() if line.startswith("ciphers ")), "")
    ciphers = sorted(filter(None, allowed.split(",")), key=lambda name: "-gcm@" not in name)
    return ("-o", f"Ciphers={','.join(ciphers)}") if ciphers else ()


def _over_ssh(host: Host, source: Path, part: str, offset: int, *, has_aes: bool) -> None:
    """Append the rest of a file, from ``offset``, to the partial file on the host."""
    program, *argv = ssh_command(host)
    if has_aes:
        argv = [*_faster_cipher(program, *argv), *argv]
    sudo = "sudo -n " if host.data.get("_sudo") else ""
    line = f"cat >> {part}"
    with source.open("rb") as file:
        file.seek(offset)
        process = subprocess.Popen(
            [program, *argv, f"{sudo}sh -c {shlex.quote(line)}"],
            stdin=file,  # no byte goes through Python
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        try:
            _watch(process, file, source.name)
            _, err = process.communicate()
        finally:
            if process.poll() is None:
                process.kill()
                process.wait()
    if process.returncode != 0:
        errors = err.decode(errors="replace").strip().splitlines()
        raise TransferError(
            f"{source.name} was interrupted: {errors[-1] if errors else f'ssh status {process.returncode}'}"
        )


def _watch(process: Any, file: IO[bytes], name: str) -> None:
    """Wait for ssh to exit, or raise if it stalls. It shares our file descriptor, so the offset shows its progress."""
    position, moved_s = -1, time.monotonic()
    while process.poll() is None:
        now = os.lseek(file.fileno(), 0, os.SEEK_CUR)
        if now != position:
            position, moved_s = now, time.monotonic()
        elif time.monotonic() - moved_s > STALL_S:
            raise TransferError(f"{name}: no progress for {STALL_S} s")
        gevent.sleep(0.02)


def _shell(host: Host, line: str, *, timeout_s: int = 60) -> list[str]:
    ok, output = host.run_shell_command(line, _timeout=timeout_s, **privileges(host))
    if not ok:
        raise TransferError(output.output.strip().splitlines()[-1] if output.output.strip() else f"{line} failed")
    lines: list[str] = output.stdout_lines
    return lines or [""]


def privileges(host: Host) -> dict[str, Any]:
    return {"_sudo": True} if host.data.get("_sudo") else {}
