"""``python -m edge.console HOME``: the console as ``fl site run`` starts it, without the command line's imports."""

from __future__ import annotations

import contextlib
import logging
import sys
from pathlib import Path

from edge.console import server
from edge.home import Home
from fl.errors import FLError

if __name__ == "__main__":
    try:
        with contextlib.suppress(KeyboardInterrupt):
            server.serve(Home(Path(sys.argv[1])))
    except FLError as error:
        logging.getLogger("edge.console").error("%s", error.message_with_hint)
        sys.exit(error.exit_status)
