"""Log an error once when many simulated sites hit it. ``simulate`` installs the filter; the journal has every error."""

from __future__ import annotations

import contextlib
import logging
import traceback
from collections.abc import Iterator

from fl.data import data_warnings
from fl.system.gpu import assigned_gpu
from simulations.engine.task_errors import LOCATION, TRACEBACK

LOGGERS = ("fl.disclosure", "fl.aggregation.exchange")
"""The loggers that report a site's error: the first with its traceback, the second with its reason."""


@contextlib.contextmanager
def deduplicated_logs() -> Iterator[None]:
    """Log each distinct traceback and reason only once, including those from forked workers, and mark warnings."""
    deduplicate = _DuplicateFilter()
    loggers = [logging.getLogger(name) for name in (*LOGGERS, data_warnings.log.name)]
    for logger in loggers:
        logger.addFilter(deduplicate)
    try:
        yield
    finally:
        for logger in loggers:
            logger.removeFilter(deduplicate)


class _DuplicateFilter(logging.Filter):
    """Passes only the first record with a given traceback or reason."""

    def __init__(self) -> None:
        super().__init__()
        self._seen: set[object] = set()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether no equivalent record has been logged."""
        kind: object = (record.msg, record.args[-1]) if isinstance(record.args, tuple) and record.args else record.msg
        if record.exc_info and record.exc_info[2] is not None:
            frames = traceback.extract_tb(record.exc_info[2])
            kind = (record.exc_info[0], *((frame.filename, frame.lineno) for frame in frames))
        elif (text := record.getMessage()).startswith(TRACEBACK):  # the exception's text may differ between sites
            stack, _, last = text.rpartition("\n")
            kind = (stack, last.partition(":")[0])
        elif LOCATION in text and hasattr(record, "site"):
            kind = (record.msg, text.rpartition(LOCATION)[2])
        elif assigned_gpu.LOG_PREFIX in text:  # all sites have the same GPU
            kind = assigned_gpu.LOG_PREFIX
        if kind in self._seen:
            return False
        self._seen.add(kind)
        is_from_site = record.name == data_warnings.log.name
        if is_from_site or getattr(record, "is_run_warning", False):
            record.msg = f"warning: {record.msg}"  # Python's default handler does not show the level
        return not (is_from_site and record.getMessage().endswith(data_warnings.NO_ACCURACY))  # the run reports it
