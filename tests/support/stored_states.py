"""What each release stored: a centre, its backup and three sites, as ``centre``, ``centre.backup`` and ``sites/NAME``.

Each archive was made with the release's own commands, and its centre was killed during a run. The tables are
synthetic, and the keys and tokens give access to nothing else. Never change an archive.
"""

import json
import os
import tarfile
from pathlib import Path

FOLDER = Path(__file__).parents[1] / "vectors" / "states"
RELEASES = ("43af465", "47a502a", "9738fb56", "aa465822", "4733e675", "f28274a1")
SITES = ("berlin", "lyon", "porto")
STAND_IN = b"/srv/fl/corpus-01"
"""The directory that the archives' absolute paths start with."""
EXPIRING = {"rounding", "site-state", "app-state", "approvals", "studies", "bases", "inbox", "kept-replies", "work"}
"""A site deletes old files in these directories."""


def unpack(release, root):
    """Unpack a release's state into a directory, as if the sites had just written it there. The centre has moved."""
    with tarfile.open(FOLDER / f"{release}.tar.xz") as archive:
        archive.extractall(root, filter="tar")
    for path in (root / "sites").rglob("*"):
        if path.suffix in (".toml", ".json") and STAND_IN in path.read_bytes():
            before = path.stat()
            path.write_bytes(path.read_bytes().replace(STAND_IN, bytes(root)))
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        if EXPIRING.intersection(path.relative_to(root).parts):
            os.utime(path)
    return root


def expected(release):
    """Return what the release's own commands reported about its state."""
    return json.loads((FOLDER / "expected.json").read_text())[release]
