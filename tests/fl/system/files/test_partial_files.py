"""The temporary file of a killed writer is removed, but not while its writer may still be at work."""

import subprocess
import sys
import time

from fl.system.files.partial_files import ABANDONED_AFTER_S, remove_abandoned

KILLED_WRITER = """
import os, pathlib, sys
from fl.system.files import open_atomic
with open_atomic(pathlib.Path(sys.argv[1])):
    os._exit(0)
"""


def test_only_an_abandoned_temporary_file_is_removed(tmp_path):
    kept = {tmp_path / name for name in ("status.json", "download.part", ".upload.part")}
    for path in kept:
        path.touch()
    subprocess.run([sys.executable, "-c", KILLED_WRITER, tmp_path / "status.json"], check=True)
    remove_abandoned(tmp_path, ["."], time.time())
    assert set(tmp_path.iterdir()) > kept
    remove_abandoned(tmp_path, ["missing", "."], time.time() + 2 * ABANDONED_AFTER_S)
    assert set(tmp_path.iterdir()) == kept
