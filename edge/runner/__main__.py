"""``python -m edge.runner``: the base process; it forks the runner and serves it. Started by the site's supervisor."""

from __future__ import annotations

import functools
import os
import signal
import sys
from pathlib import Path

from edge.runner.warm import threads

# Before NumPy is loaded, which starts a thread for each core otherwise.
given = threads.hold_back()
# An app that asks at its import whether there is a GPU is answered by the driver's management library; the driver
# itself, once asked, could not be used after a fork.
os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
# Each task's tensors are fresh memory: torch asks for huge pages for those of 2 MB and more, where the kernel has them.
if os.path.isdir("/sys/kernel/mm/transparent_hugepage"):
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")

from edge.home import SiteFile  # noqa: E402
from edge.runner.config import Limits, RunnerArguments, parse  # noqa: E402
from edge.runner.warm.channel import Channel  # noqa: E402
from edge.runner.warm.executor import Executor  # noqa: E402
from edge.runner.warm.zygote import serve_beside  # noqa: E402
from edge.runner.warm.zygotes import ZygoteGoneError, Zygotes  # noqa: E402
from fl import console  # noqa: E402
from fl.errors import FLError  # noqa: E402


def main() -> int:
    """Run until the runner ends, or somebody ends us; both are a failure, and started again."""
    try:
        arguments = parse(sys.argv[1:])
        site = arguments.home.site()
        if site.pods is not None:
            return _run_in_pods(arguments, site, site.pods)
    except FLError as err:
        console.report_error(err)
        return err.exit_status
    serve_beside(functools.partial(_run, arguments, site), given)
    return 1


def _run_in_pods(arguments: RunnerArguments, site: SiteFile, pods: Path) -> int:
    """Run tasks in pods of a cluster: nothing is forked, so this process needs no torch, and tasks no access to it."""
    from edge.runner.pods.cluster import Cluster
    from edge.runner.pods.config import PodConfig
    from edge.runner.pods.executor import PodExecutor
    from edge.runner.runner import Runner

    config, home = PodConfig.from_file(pods), arguments.home.path
    executor = PodExecutor(
        Cluster(config.namespace),
        config,
        Limits.of(site),
        site.threads,
        site=site.id,
        home=home,
        work=home / "pods",
        say=console.say,
    )
    # Asked politely to end: the pod that waits goes at once.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        Runner(arguments.home, arguments.runtime_api, executor, console.say).run(prepare=True)
    except KeyboardInterrupt:
        return 143
    finally:
        executor.close()


def _run(arguments: RunnerArguments, site: SiteFile, base: Channel) -> None:
    from edge.runner.runner import Runner  # after the fork: with it comes a web framework, which no task needs

    zygotes = Zygotes(base, arguments.preload, site.warm_apps, console.say)
    executor = Executor(
        zygotes, base, Limits.of(site), threads.wanted(given, site.threads), folders=arguments.home.path / "runs"
    )
    try:
        Runner(arguments.home, arguments.runtime_api, executor, console.say).run(prepare=site.preload_at == "start")
    except FLError as err:
        console.report_error(err)
        sys.exit(err.exit_status)
    except ZygoteGoneError as err:
        console.say(f"runner: {err}")
        sys.exit(1)


if __name__ == "__main__":
    sys.exit(main())
