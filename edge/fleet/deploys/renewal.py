"""Installs a daily timer that renews the certificates of K3s or MicroK8s.

They last a year, and neither distribution renews them while it runs. A renewal restarts the control plane, but no pod.
"""

from __future__ import annotations

from edge.fleet.distros.distro import Distro
from edge.fleet.operations import files, timer

TIMER = "fedfleet-certificates.timer"
TIMER_FILE = f"{timer.DIRECTORY}/{TIMER}"
SERVICE_FILE = f"{timer.DIRECTORY}/fedfleet-certificates.service"

RENEW_BEFORE_S = 60 * 86_400
"""After K3s has become willing to renew (90 or 120 days before the expiry), and before the doctor warns."""

TIMER_TEXT = """\
[Unit]
Description=Check the cluster's certificates daily

[Timer]
OnBootSec=15min
OnCalendar=03:30

[Install]
WantedBy=timers.target
"""


def service_text(distro: Distro) -> str:
    """Return the unit that renews each certificate that is due, unless the owner has stopped the cluster."""
    lines = [
        "[Unit]",
        "Description=Renew the cluster's certificates before they expire",
        "",
        "[Service]",
        "Type=oneshot",
        "TimeoutStartSec=30min",
        f"ExecCondition=systemctl is-active {' '.join(distro.units)}",
    ]
    for path, renew in distro.certificates.items():
        # The first call fails the unit without openssl or the file, which must not cause a restart every day.
        read = f"openssl x509 -noout -in {path}"
        lines.append(f"ExecStart=/bin/sh -ec '{read}; {read} -checkend {RENEW_BEFORE_S} || {renew}'")
    return "\n".join(lines) + "\n"


def install(distro: Distro) -> None:
    """Write and enable the timer."""
    files.text(name="host: write the certificate renewal", path=SERVICE_FILE, content=service_text(distro))
    files.text(name="host: write the renewal timer", path=TIMER_FILE, content=TIMER_TEXT)
    timer.enabled(name="host: enable the renewal timer", timer=TIMER)


def remove() -> None:
    """Disable and delete the timer."""
    timer.disabled(name="host: disable the renewal timer", timer=TIMER)
    files.absent(name="host: remove the renewal timer", path=TIMER_FILE)
    files.absent(name="host: remove the certificate renewal", path=SERVICE_FILE)
