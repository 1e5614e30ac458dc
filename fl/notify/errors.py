"""Errors of notification delivery, shared by the webhook and e-mail senders."""

from __future__ import annotations

import re

from fl.errors import FLError
from fl.notify.messages import one_line


class DeliveryRejectedError(FLError):
    """A webhook or a mail server responded, but rejected the notification."""


def describe_error(err: Exception) -> str:
    """Describe a connection error in one line, without the errno and C source location.

    Example:
        >>> describe_error(ConnectionRefusedError(111, "Connection refused"))
        'Connection refused'
    """
    text = re.sub(r"\[Errno -?\d+\] | \(_ssl\.c:\d+\)", "", str(err))
    return one_line(text)[:200] or type(err).__name__
