"""The fleet tutorial's commands, and the parts of them that the test replaces."""

import shlex

from tests.support import walkthrough

PAGE = "docs/tutorials/roll-out-a-fleet.md"
CENTRE = "fl.example.org:8443"
HOSTS = ("ubuntu@192.0.2.10", "ubuntu@192.0.2.20", "ubuntu@192.0.2.30")
DATA = "/srv/sepsis"
REQUEST = "berlin --fingerprint 3f9c-01d2-88ab-42ee-7c10"
KUBECTL = "kubectl -n fl-system"

BLOCKS = {
    "install": ("python3 -m venv",),  # make install does this instead
    "create centre": ("fl server init", CENTRE),
    "start centre": ("fl server up",),
    "data": ("install -d", f"{DATA}/patients.csv"),
    "init": ("fl init fleet", *HOSTS),
    "bundle": ("fl fleet bundle build",),
    "apply": ("fl fleet apply",),
    "approve site": ("fl server site approve", REQUEST),
    "check": ("fl run check",),
    "run": ("fl run start",),
    "show study": (KUBECTL, "study show"),
    "approve study": (KUBECTL, "STUDY"),
    "list models": ("fl model list",),
    "export": ("fl model export", "MODEL"),
}
"""The start of each block in the page's order, and the other text that the test relies on."""


class Tutorial:
    """Reads the whole page and saves its files, so that a changed page fails before the host is touched."""

    def __init__(self, directory):
        reader = walkthrough.Walkthrough(PAGE, directory)
        self._scripts = {}
        for name, (start, *parts) in BLOCKS.items():
            self._scripts[name] = reader.take(start).strip()
            for part in parts:
                assert part in self._scripts[name], f"{start} in {PAGE} no longer has {part}"
        reader.finish()

    def script(self, name, substitutions=None, options=()):
        """Return a block, with further options for its last command."""
        return f"{walkthrough.substitute(self._scripts[name], substitutions)} {shlex.join(options)}".strip()
