"""``python -m edge.runner``, started by ``fl site run``: the base process, which forks the runner and serves it."""

from __future__ import annotations

import functools
import os
import sys
import tempfile
from pathlib import Path

from edge.runner.executors.warm import threads

# Must run before NumPy is imported, which would otherwise start one thread per core.
original_threads = threads.limit_to_one()
# Each task allocates its tensors in new memory, so let torch request huge pages for tensors of 2 MB or more.
if os.path.isdir("/sys/kernel/mm/transparent_hugepage"):
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")

from edge.runner.config import Limits, RunnerArguments, parse  # noqa: E402
from edge.runner.executors.warm.channel import Channel  # noqa: E402
from edge.runner.executors.warm.executor import ForkExecutor  # noqa: E402
from edge.runner.executors.warm.place import Place  # noqa: E402
from edge.runner.executors.warm.zygote import fork_and_serve  # noqa: E402
from edge.runner.executors.warm.zygotes import ZygoteGoneError, Zygotes  # noqa: E402
from edge.runner.wheelhouse.supply import Supply  # noqa: E402
from edge.site_file import SiteFile  # noqa: E402
from fl import console  # noqa: E402
from fl.errors import FLError  # noqa: E402
from fl.system.files import state_directory  # noqa: E402
from fl.system.gpu import nvml_check  # noqa: E402
from fl.system.processes import interrupts, liveness  # noqa: E402


def main() -> int:
    """Run until the runner exits or this process is stopped. Both count as a failure, and the site restarts it."""
    state_directory.skip_bytecode()
    tempfile.tempdir = None  # a fork server has cached its own
    try:
        arguments = parse(sys.argv[1:])
        site = arguments.home.site()
        if site.pods is not None:
            return _run_in_pods(arguments, site, site.pods)
    except FLError as err:
        console.report_error(err)
        return err.exit_status
    nvml_check.enable()
    fork_and_serve(functools.partial(_run, arguments, site), original_threads)
    return 1


def _run_in_pods(arguments: RunnerArguments, site: SiteFile, pods: Path) -> int:
    """Run tasks in Kubernetes pods. Nothing is forked, so this process needs no torch and tasks cannot access it."""
    from edge.runner.conformance import pods as conformance
    from edge.runner.executors.pods.cluster import Cluster
    from edge.runner.executors.pods.config import PodConfig
    from edge.runner.executors.pods.executor import PodExecutor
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
        wheelhouse=site.wheelhouse,
        wheelhouse_mib=site.wheelhouse_mib,
        work_mib=site.work_mib,
    )
    conformance.serve(arguments.home, executor, config)
    try:
        with interrupts.until_terminated():  # so that an idle pod is deleted immediately
            Runner(arguments.home, executor, console.say).run(prepare=True)
    except KeyboardInterrupt:
        return 143
    finally:
        executor.close()


def _run(arguments: RunnerArguments, site: SiteFile, base: Channel) -> None:
    liveness.expect_main_loop()
    from edge.runner.runner import Runner  # after the fork, because tasks do not need its imports

    zygotes = Zygotes(base, arguments.preload, site.warm_apps, console.say)
    executor = ForkExecutor(
        zygotes,
        base,
        Limits.of(site),
        threads.thread_count(original_threads, site.threads),
        supply=Supply(site.wheelhouse, arguments.home.path / "runner" / "packages", site.wheelhouse_mib),
        folders=arguments.home.path / "runs",
        place=Place(home=arguments.home.path, temporary_mib=site.temporary_mib),
        idle_s=site.idle_s,
    )
    try:
        Runner(arguments.home, executor, console.say).run(prepare=site.preload_at == "start")
    except FLError as err:
        console.report_error(err)
        sys.exit(err.exit_status)
    except ZygoteGoneError as err:
        console.say(f"runner: {err}")
        sys.exit(1)


if __name__ == "__main__":
    sys.exit(main())
