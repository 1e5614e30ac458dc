"""Shell text that keeps a copy of each file that the fleet did not write, before a command replaces or deletes it.

The host lists the digest and path of each file that the fleet wrote. Any other content is the owner's, including
an edit of one of the fleet's files. The comparison, the copy and the change are one command, which stops if the copy
fails. Each copy is announced on standard output, from which ``edge.fleet.worker`` passes it to the operator.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Final

from edge.fleet import tools

WRITTEN: Final = f"{tools.HOME}/written"
BACKUPS: Final = "/var/backups/fedfleet"
"""A copy has its original path below this directory, with a digest appended, so that no copy replaces another."""

ANNOUNCEMENT: Final = "kept a copy of "

_IS_LISTED: Final = f'grep -qsxF "$sum $file" {WRITTEN}'


def keep(paths: Sequence[str], *, only: Sequence[str] = ()) -> str:
    """Return shell text that copies the owner's files and links.

    Args:
        paths: Files, or directories to search. They need not exist.
        only: Arguments for ``find`` that select among the files.
    """
    # A file that equals one of the bundle's blobs is not the owner's work, even if it is not listed.
    is_ours = f'{_IS_LISTED} || [ -e "{tools.BLOBS}/$sum" ]'
    copy = 'umask 077 && mkdir -p "${copy%/*}" && cp -aT "$file" "$copy" && sync -f "${copy%/*}"'
    return _for_each_file(paths, only, f'{is_ours} || {{ {copy} && echo "{ANNOUNCEMENT}$file as $copy"; }}')


def keep_tree(root: str, *, without: Sequence[str]) -> str:
    """Return shell text that copies a distribution's directory, in which an owner's files can have any name.

    Args:
        root: The directory. It need not exist.
        without: Patterns of the paths below it that are left out.
    """
    prune = [word for pattern in without for word in ("-path", f"./{pattern}", "-prune", "-o")]
    steps = [
        f"cd {root}",
        "umask 077",
        f'copy="{BACKUPS}$PWD.$(date +%s)-$$"',
        'mkdir -p "$copy"',
        rf'find . {shlex.join(prune)} \( -type f -o -type l \) -exec cp -a --parents -t "$copy" {{}} +',
        'sync -f "$copy"',
        f'echo "{ANNOUNCEMENT}$PWD as $copy"',
    ]
    return f"{{ [ ! -d {root} ] || ({' && '.join(steps)}); }}"


def writing(paths: Sequence[str], line: str) -> str:
    """Return shell text that keeps the owner's files at ``paths``, runs ``line``, and lists the files that it wrote."""
    append = f'mkdir -p -m 755 {tools.HOME} && umask 077 && echo "$sum $file" >> {WRITTEN}'
    # A file that equals its copy is still the owner's.
    record = _for_each_file(paths, (), f'[ -e "$copy" ] || [ -L "$copy" ] || {_IS_LISTED} || {{ {append}; }}')
    return f"{keep(paths)} && {{ {line}; }} && {record}"


def _for_each_file(paths: Sequence[str], only: Sequence[str], action: str) -> str:
    """Return a loop that runs ``action`` with ``$file``, its digest ``$sum`` and the path ``$copy``."""
    find = rf"find {shlex.join([*paths, *only])} \( -type f -o -type l \) 2>/dev/null"
    digest = 'sum=$({ readlink "$file" || cat "$file"; } | sha256sum | cut -c1-64)'
    copy = f'copy="{BACKUPS}$file.$(printf %.12s "$sum")"'
    return f"{find} | while IFS= read -r file; do {digest}; {copy}; {action} || exit 1; done"
