"""Assertions on errors that do not depend on their wording."""

import contextlib
import re

import pytest


@contextlib.contextmanager
def raises_error(kind, code=None, *, key=None, values=()):
    """Like ``pytest.raises``, and check the error's code and key, where given.

    ``values`` are the names and numbers that the message must quote, each in full and in this order.
    """
    with pytest.raises(kind) as caught:
        yield caught
    error = caught.value
    assert code in (None, error.code), f"the code is {error.code}, not {code}: {error}"
    assert key in (None, error.key), f"the key is {error.key}, not {key}: {error}"
    pattern = ".*".join(rf"(?<![\w.-]){re.escape(str(value))}(?![.-]?\w)" for value in values)
    assert re.search(pattern, error.message), f"the message does not quote {values}: {error}"
