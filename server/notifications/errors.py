"""The public names of ``fl._notify.errors``."""

from __future__ import annotations

from fl._notify.errors import DeliveryRejectedError as DeliveryRejectedError
from fl._notify.errors import describe_error as describe_error
