"""``python -m fl.flower.wire.executor SCRIPT ARGUMENT…`` runs Flower's ``flower-superexec`` with its patches."""

import runpy
import sys

from fl.flower.wire import task_token
from fl.flower.wire.retries import retry_cut_connections

if __name__ == "__main__":
    retry_cut_connections()
    task_token.hide()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
