"""``python -m edge.upgrade HOME``: the child process in which ``fl site run`` upgrades, under the inherited lock."""

from __future__ import annotations

import sys
from pathlib import Path

from edge import upgrade
from edge.home import Home
from fl.errors import FLError

if __name__ == "__main__":
    try:
        upgrade.run(Home(Path(sys.argv[1])), print)
    except FLError as error:
        sys.exit(error.message)
