"""``python -m tests.support.link.killed_link STEP ARGUMENTS…`` runs a link that is killed at a step of a release."""

import os
import pkgutil
import signal
import sys

from edge.link import process

KILL_POINTS = {
    "before the download": ("edge.serving.controller.Controller.staging", 1),
    "during the download": ("fl.link.files.PartialFile.write", 4),
    "before the digest is verified": ("fl.link.files.PartialFile.finish", 1),
    "before the installation": ("edge.serving.controller.Controller.install", 1),
    "before the file is moved": ("edge.serving.storage.ModelVolume.commit", 1),
    "before the rollout state is stored": ("edge.serving.rollout.Rollout.install", 1),
}
"""By step, a method and the number of the call at which the link is killed."""


def _run_until_killed(step, arguments):
    name, last_call = KILL_POINTS[step]
    owner, _, attribute = name.rpartition(".")
    cls, calls = pkgutil.resolve_name(owner), []
    method = getattr(cls, attribute)

    def killing(*args, **kwargs):
        calls.append(name)
        if len(calls) == last_call:
            os.kill(os.getpid(), signal.SIGKILL)
        return method(*args, **kwargs)

    setattr(cls, attribute, killing)
    return process.main(arguments)


if __name__ == "__main__":
    sys.exit(_run_until_killed(sys.argv[1], sys.argv[2:]))
