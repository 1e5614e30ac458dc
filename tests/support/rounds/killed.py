"""Servers that are killed at a chosen instant."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from fl.arrays import ArrayFile
from fl.journal.checkpoint import model_path
from tests.support.rounds.secure_simulator import SecureSimulator

FORK = multiprocessing.get_context("fork")


def kill_at(step: int) -> None:
    """Let this process kill itself before its n-th durable step; a write is torn in half first."""
    taken = 0

    def counted(function: Callable[..., Any], *, torn: bool = False) -> Callable[..., Any]:
        def wrapper(*arguments: Any, **named: Any) -> Any:
            nonlocal taken
            taken += 1
            if taken == step:
                if torn:
                    descriptor, data = arguments
                    function(descriptor, data[: len(data) // 2])
                os.kill(os.getpid(), signal.SIGKILL)
            return function(*arguments, **named)

        return wrapper

    os.write = counted(os.write, torn=True)
    os.fsync = counted(os.fsync)
    for name in ("rename", "replace", "unlink", "mkdir", "rmdir"):
        setattr(Path, name, counted(getattr(Path, name)))


def in_child(function: Callable[[], None]) -> multiprocessing.process.BaseProcess:
    child = FORK.Process(target=function)
    gc.collect()  # before the fork: a child that frees an earlier test's gRPC channel waits for a missing thread
    child.start()
    return child


def model_after(directory: Path, number: int) -> np.ndarray:
    with ArrayFile(model_path(directory, number)) as file:
        return file.vector_P.copy()


class Killed(BaseException):
    """A simulated server crash at a point where no write is in progress."""


class Fragile(SecureSimulator):
    """Kills the server in a stage of round 2, after this many sites have replied."""

    stage: str
    answers: int = 1

    def replies(self, timeout_s):
        for reply in super().replies(timeout_s):
            if (reply.request.round, reply.request.stage) == (2, self.stage):
                if self.answers == 0:
                    raise Killed
                self.answers -= 1
            yield reply
