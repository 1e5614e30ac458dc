"""Reads a site's data for a check, without a trace in the request's reply."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from fl.data import data_warnings
from fl.tasks.data import fingerprints


@contextlib.contextmanager
def unreported() -> Iterator[None]:
    """Keep warnings about the data, and its fingerprint, out of the reply to a request that releases no statistic."""
    token = data_warnings.active_collectors.set(([],))
    try:
        with fingerprints.record():
            yield
    finally:
        data_warnings.active_collectors.reset(token)
