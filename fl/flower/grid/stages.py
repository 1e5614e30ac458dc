"""Finds the stage of secure aggregation in a message, because the gateway orders a site's queue by it."""

from __future__ import annotations

import functools
import json

from flwr.app import Message

from fl.errors import ConfigError
from fl.flower.node import STAGE_RECORD
from fl.journal.live import STAGE_NAMES
from fl.protocol.operations import Train, operation_of
from fl.protocol.port import Request

_STAGES = (*STAGE_NAMES, "forget")


def stage_of(message: Message) -> tuple[str, bool]:
    """Return a message's stage, or an empty string, and whether the stage belongs to a query instead of training."""
    configs = message.content.config_records
    stage = configs[STAGE_RECORD].get("stage") if STAGE_RECORD in configs else None
    if stage in _STAGES:
        return str(stage), False
    job = configs["request"].get("job") if "request" in configs else None
    return _of_job(job) if isinstance(job, str) else ("", False)


@functools.lru_cache(maxsize=1)  # a request has the same job for most sites
def _of_job(job: str) -> tuple[str, bool]:
    try:
        request = Request(**json.loads(job)["request"])
        if request.stage not in _STAGES:
            return "", False
        return request.stage, not isinstance(operation_of(request), Train)
    except (ValueError, TypeError, KeyError, ConfigError):  # a Flower app's own record of that name
        return "", False
