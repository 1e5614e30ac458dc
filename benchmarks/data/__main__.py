"""Benchmarks of reading a site's tables and images, and of loader workers.

python -m benchmarks.data [--quick] [--json] [NAME …]
"""

from benchmarks.data.images import pictures
from benchmarks.data.tables import tables
from benchmarks.data.workers import loader_workers
from benchmarks.support.report import main

if __name__ == "__main__":
    main(__doc__, [tables, pictures, loader_workers])
