"""``python -m edge.runner.pod_agent``: the entry point of task pods, which must never move; see ``pods.agent``."""

import sys

from edge.runner.executors.pods.agent import main

if __name__ == "__main__":
    sys.exit(main())
