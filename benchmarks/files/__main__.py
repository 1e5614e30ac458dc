"""The CPU time of ``fl sim run`` on three sites' generated files, against a plain script that reads them once.

python -m benchmarks.files [--quick] [--json] [NAME …]

All processes count, with their imports, on one thread each. The rows that end in ``beyond_limit`` lower a cache's
bound, because filling a quarter of the machine's memory would take many minutes. The first run installs xgboost.
"""

from benchmarks.files.analyses import gbdt, glm, table_one
from benchmarks.files.training import image_files, table_files, task_beyond_limit, task_files
from benchmarks.support.report import main

if __name__ == "__main__":
    main(__doc__, [image_files, task_files, task_beyond_limit, table_files, gbdt, table_one, glm])
