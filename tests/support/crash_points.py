"""Finds each instant between two writes of an action, and kills a process there.

A point is any change of a file below a folder, and either side of a commit that wrote. They come from Python's audit
events and SQLAlchemy's, so a new write needs no new test.
"""

import itertools
import os
import shutil
import signal
import sys
import traceback
from pathlib import Path

import sqlalchemy as sa
from sqlalchemy.orm import Session

from tests.support.rounds.killed import in_child

ROOT = Path(__file__).parents[2]
CHANGES = {"os.rename", "os.remove", "os.mkdir", "os.rmdir", "os.link", "os.symlink", "os.chmod", "os.truncate"}


def kill_at(point, folder, note):
    """Let this process kill itself at its n-th point, which it first describes in the file ``note``."""
    count = itertools.count(1)
    root = os.path.realpath(folder)
    wrote = []
    write = os.write

    def reached(what, before=lambda: None):
        if next(count) == point:
            before()
            frames = [frame for frame in traceback.extract_stack() if frame.filename.startswith(str(ROOT))]
            frames = [frame for frame in frames if "/site-packages/" not in frame.filename]
            note.write_text(f"{what}\n{''.join(traceback.format_list(frames[-8:-2]))}")
            os.kill(os.getpid(), signal.SIGKILL)

    def is_inside(target):
        path = f"/proc/self/fd/{target}" if isinstance(target, int) else os.fsdecode(target)
        return not os.path.isabs(path) or os.path.realpath(path).startswith(root + os.sep)  # relative to a descriptor

    def on_audit(event, arguments):
        is_change = event in CHANGES or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT))
        if is_change and is_inside(arguments[0]) and not (event == "os.mkdir" and os.path.isdir(arguments[0])):
            reached(f"{event} {arguments[0]}")

    def torn_write(descriptor, data):
        if is_inside(descriptor):
            reached("within a write", lambda: write(descriptor, data[: len(data) // 2]))
        return write(descriptor, data)

    def on_statement(connection, cursor, statement, *_):
        if statement.lstrip().startswith(("INSERT", "UPDATE", "DELETE")):
            wrote.append(connection)

    def after_commit(_):
        if wrote:
            wrote.clear()
            reached("after a commit")

    os.write = torn_write
    sys.addaudithook(on_audit)
    sa.event.listen(sa.Engine, "before_cursor_execute", on_statement)
    sa.event.listen(sa.Engine, "commit", lambda connection: connection in wrote and reached("before a commit"))
    sa.event.listen(Session, "after_commit", after_commit, insert=True)


def crashes(folder, action, *, after_reset=lambda: None):
    """Yield a description of each point of an action, with the folder as a kill there leaves it.

    ``action`` runs in a child, and gets a function that it calls when its preparation is over. Each child starts from
    the folder's present content, and the last one is not killed.
    """
    saved, note = folder.with_name("before"), folder.with_name("point")
    shutil.rmtree(saved, ignore_errors=True)
    shutil.copytree(folder, saved, symlinks=True, ignore=shutil.ignore_patterns("*.sock"))
    for point in itertools.count(1):
        shutil.rmtree(folder)
        shutil.copytree(saved, folder, symlinks=True)
        note.unlink(missing_ok=True)
        after_reset()
        child = in_child(lambda point=point: action(lambda: kill_at(point, folder, note)))
        child.join()
        if not note.exists():
            assert child.exitcode == 0, "the action failed by itself"
            return
        yield f"point {point}: {note.read_text()}"
