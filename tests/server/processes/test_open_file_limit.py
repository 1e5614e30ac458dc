import resource
import subprocess

from fl.system.machine import portable


def test_the_centres_processes_may_open_as_many_files_as_the_hard_limit_allows():
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit - 1, hard_limit))
    try:
        portable.raise_open_file_limit()
        assert int(subprocess.check_output(["sh", "-c", "ulimit -Sn"])) == hard_limit
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft_limit, hard_limit))
