"""A task's place in its run, from which the pod executor counts rounds and finds the moments between them."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from edge.request import SiteRequest
from fl.errors import ConfigError
from fl.flower.node import STAGE_RECORD
from fl.flower.wire import messages
from fl.protocol import operations, pod_room

_STAGE_RECORDS = (STAGE_RECORD, "secaggplus_configs")
"""The records that name the stage in a Flower app's messages: of fedfleet's protocol, and of Flower's SecAgg+."""
_FIRST_STAGES = ("", "advertise", "setup")
_TRAINING_STAGES = ("", "mask", "collect_masked_vectors")
_KEY_STAGES = ("advertise", "share", "agree", "unmask", "forget", "setup", "share_keys")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunStep:
    """A task's place in its run."""

    run: str
    """The run's name, which survives a resume, or Flower's run id if the centre sends no name."""
    round: int | None = None
    """The round of a run file. For a Flower app, each message that trains counts as a round."""
    starts_round: bool = False
    """Whether it is the first message of a training round, so that no secure aggregation session is open."""
    trains: bool = False
    evaluates: bool = False
    """Whether it is a run file's unmasked evaluation."""
    is_secure: bool = False
    """Whether it is a stage of secure aggregation."""
    needs_data: bool = True
    """False for a stage of secure aggregation that only handles keys, and so needs neither a GPU nor loaded data."""
    is_ping: bool = False
    """Whether it is a ping, which reads no data."""
    asks_requirements: bool = False
    """Whether it is a ping that the runner answers, with the bundle's unmet requirements."""
    is_trial: bool = False
    """Whether it is a trial, which gets a process and directories of its own."""
    is_builtin: bool = False
    """Whether only installed fedfleet code runs."""
    is_cpu_only: bool = False
    """Whether it runs built-in code that never uses a GPU, such as a data check or a query without a model."""
    awaits_room: bool = False
    """Whether its run waits if the site postpones it; see ``fl.protocol.pod_room``."""

    @classmethod
    def of(cls, request: SiteRequest, message_id: str, configs: Mapping[str, bytes]) -> RunStep:
        """Classify an admitted message, given its serialised ``ConfigRecord`` objects."""
        if request.job:
            stage, number = request.job.request.stage, request.job.request.round
        else:
            records = (messages.config_record(message_id, configs, name) for name in _STAGE_RECORDS)
            stage, number = next((str(record.get("stage", "")) for record in records if record), ""), None
        is_training_round = request.message_type.partition(".")[0] == "train" and number != 0
        operation = _operation(request)
        record = messages.config_record(message_id, configs, "request") if request.job else None
        return cls(
            run=request.study.run or str(request.run_id),
            round=number,
            starts_round=is_training_round and stage in _FIRST_STAGES,
            trains=is_training_round and stage in _TRAINING_STAGES,
            awaits_room=bool(record and record.get(pod_room.AWAITS_ROOM)),
            is_trial=isinstance(operation, operations.Trial),
            evaluates=isinstance(operation, operations.Evaluate) and not stage,
            is_secure=bool(stage),
            is_ping=isinstance(operation, operations.Ping),
            asks_requirements=isinstance(operation, operations.Ping) and operation.with_requirements,
            is_builtin=request.is_builtin,
            is_cpu_only=request.is_builtin and _runs_no_model(operation),
            needs_data=stage not in _KEY_STAGES or bool(request.job and operations.computes(request.job.request)),
        )


def _operation(request: SiteRequest) -> operations.Operation | None:
    try:
        return operations.operation_of(request.job.request) if request.job else None
    except (ConfigError, TypeError, ValueError):  # the task reports an invalid request
        return None


def _runs_no_model(operation: operations.Operation | None) -> bool:
    match operation:
        case operations.RunQuery(query=query):
            return isinstance(query, Mapping) and "model" not in query
        case operations.CheckData() | operations.CountClasses() | operations.Initialise() | operations.FetchBase():
            return True
        case operations.Preparation():
            return True
    return False
