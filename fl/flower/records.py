"""Encodes and decodes requests and replies as Flower records, with as few array copies as possible.

A request is ``{"model": ArrayRecord, "request": ConfigRecord}``, and a reply is ``{"update": ArrayRecord, "metrics":
MetricRecord, "reply": ConfigRecord}``. The metric record contains ``num-examples``, as Flower's strategies expect.

SuperLink needs a few milliseconds per object of a message, regardless of its size, and Flower creates two objects per
array. A model is therefore sent in *packs*: flat arrays of shape ``(n,)`` that each concatenate whole arrays up to
``PACK_BYTES``, or hold one larger array. The model's layout (ordered names and shapes) is sent in the request or reply.
Replies with individually named arrays, as other apps send them, are also accepted.
"""

from __future__ import annotations

import dataclasses
import io
import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from fl.arrays import F32, Arrays, Layout
from fl.causes import site_cause
from fl.config import load
from fl.config.names import printable
from fl.config.task_specs import spec_of
from fl.errors import ConfigError, FLError
from fl.protocol.pod_room import AWAITS_ROOM
from fl.protocol.port import Failure, Reply, Request
from fl.protocol.rounding import Rounding
from fl.protocol.site_state import StateRef

NUM_EXAMPLES = "num-examples"
LAYOUT, ROUNDING, STATE = "layout", "rounding", "state"
FILES, FILE = "files", "file"
"""In a request: arrays are sent as files. In a reply: the kind of its attachment."""
BRIEF = "brief"
"""In a request: the reply may be the single record ``reply``. Each record costs four calls, however small."""
SPLIT, DATA = "split", "data"
"""In a request: the train/evaluation split method. In a reply: see ``read_data``."""
_SPLIT_CATEGORIES = "split_categories"
"""In a request: this option of ``tabular``. It is outside the job, because stored replies' keys must not change."""
_MIN_CELL = "min_cell"
_NUM_ROUNDS = "num_rounds"
_SENT_BASE = "sent_base"
_KEEP_LOADED = "keep_loaded"
MAX_WARNING_LENGTH = 500
PACK_BYTES = 4 << 20
"""Maximum size of a pack of several arrays, which is Flower's chunk size."""


class MalformedRecordError(FLError):
    """A message is not in fedfleet's format."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunFileJob:
    """A request, with the tables of the run file that the site needs to handle it."""

    request: Request
    task: dict[str, Any]
    training: dict[str, Any]


@dataclasses.dataclass(frozen=True, slots=True)
class Packed:
    """A model in packs, encoded once for all sites."""

    layout: str
    """Names and shapes in order, as JSON."""
    packs: ArrayRecord


def encode_job(
    job: RunFileJob,
    model: Packed | None,
    payload: bytes = b"",
    *,
    files: bool = False,
    rounding: Rounding | None = None,
    split: str = "hash",
    state: StateRef | None = None,
    min_cell: int | None = None,
    num_rounds: int = 0,
    keep_loaded: bool | None = None,
    sent_base: str = "",
    awaits_room: bool = False,
) -> RecordDict:
    """Encode a job as the content of a message.

    Args:
        job: The request and its configuration.
        model: The model, if it is sent inside the message.
        payload: The secure aggregation message for this site.
        files: Whether arrays are sent as files (``fl.flower.grid.files``), in both directions.
        rounding: How to round the update.
        split: The train/evaluation split method.
        state: The version of its state that the site must use, if the run has site state.
        min_cell: The output control of an analysis, for approvals.
        num_rounds: The run's number of rounds.
        keep_loaded: The run file's ``run.keep_loaded``.
        sent_base: The description of the base model that the run sends, if any.
        awaits_room: Whether the run waits for a site that postpones the task.
    """
    fields = dataclasses.asdict(job)
    split_categories = fields["task"].pop(_SPLIT_CATEGORIES, None) if spec_of(job.task).has_split_categories else None
    request = ConfigRecord({"job": json.dumps(fields), SPLIT: split})
    if split_categories:
        request[_SPLIT_CATEGORIES] = json.dumps(split_categories)
    if min_cell:
        request[_MIN_CELL] = min_cell
    if num_rounds:
        request[_NUM_ROUNDS] = num_rounds
    if keep_loaded is not None:
        request[_KEEP_LOADED] = keep_loaded
    if awaits_room:
        request[AWAITS_ROOM] = True
    if sent_base:
        request[_SENT_BASE] = sent_base
    if files:
        request[FILES] = request[BRIEF] = True
    if rounding:
        request[ROUNDING] = json.dumps(dataclasses.asdict(rounding))
    if state:
        request[STATE] = json.dumps(dataclasses.asdict(state))
    content = RecordDict({"request": request})
    if model is not None:
        request[LAYOUT], content["model"] = model.layout, model.packs
    if payload:
        content["secagg"] = ConfigRecord({"payload": payload})
    return content


def decode_job(content: RecordDict) -> tuple[RunFileJob, Arrays | None, bytes]:
    """Return a message's job, its model if any, and its secure aggregation payload.

    Raises:
        MalformedRecordError: If it is not a fedfleet request.
    """
    try:
        fields = json.loads(str(content.config_records["request"]["job"]))
        if split_categories := content.config_records["request"].get(_SPLIT_CATEGORIES):
            fields["task"][_SPLIT_CATEGORIES] = json.loads(str(split_categories))
        job = RunFileJob(request=Request(**fields["request"]), task=fields["task"], training=fields["training"])
        layout = read_layout(content, "request")
    except (KeyError, TypeError, ValueError) as err:
        raise MalformedRecordError(f"not a request of fedfleet: {err!r}") from err
    model = content.array_records.get("model")
    return job, None if model is None else _arrays(model, layout), _payload(content)


def request_content(request: ConfigRecord) -> RecordDict:
    """Return the content of a message without its arrays, for the functions that read a request's settings."""
    return RecordDict({"request": request})


def read_split(content: RecordDict) -> str:
    """The split method that a request asks for."""
    return str(content.config_records["request"].get(SPLIT, "hash"))


def read_min_cell(content: RecordDict) -> int | None:
    """The run's ``analysis.min_cell``; ``None`` for other kinds of run."""
    min_cell = content.config_records["request"].get(_MIN_CELL)
    return min_cell if isinstance(min_cell, int) else None


def read_keep_loaded(content: RecordDict) -> bool | None:
    """Return the run file's ``run.keep_loaded``."""
    keep_loaded = content.config_records["request"].get(_KEEP_LOADED)
    return keep_loaded if isinstance(keep_loaded, bool) else None


def read_sent_base(content: RecordDict) -> str:
    """Return the description of the base model that the run sends; empty if there is none."""
    return str(content.config_records["request"].get(_SENT_BASE, ""))


def read_num_rounds(content: RecordDict) -> int:
    """The run's number of rounds; 0 for a kind of run without rounds."""
    num_rounds = content.config_records["request"].get(_NUM_ROUNDS)
    return num_rounds if isinstance(num_rounds, int) else 0


def read_rounding(content: RecordDict) -> Rounding | None:
    """Return the requested rounding of the update, or ``None`` if it is absent or unsupported."""
    try:
        return load(Rounding, json.loads(str(content.config_records["request"][ROUNDING])))
    except (KeyError, ValueError, ConfigError):
        return None


def read_state_ref(content: RecordDict) -> StateRef | None:
    """Return the version of the site's state that a request refers to; ``None`` if the run has no site state.

    Raises:
        MalformedRecordError: If the reference is invalid, because ignoring it would silently reset the state.
    """
    request = content.config_records["request"]
    try:
        return load(StateRef, json.loads(str(request[STATE]))) if STATE in request else None
    except (TypeError, ValueError, AttributeError, ConfigError) as err:
        raise MalformedRecordError(f"the reference to the site's state is invalid: {err}") from err


def accepts_files(content: RecordDict) -> bool:
    """Return whether the centre that sent a request accepts arrays as files."""
    request = content.config_records.get("request")
    return bool(request is not None and request.get(FILES))


def wants_brief(content: RecordDict) -> bool:
    """Return whether the centre that sent a request accepts a single-record reply."""
    return accepts_files(content) and BRIEF in content.config_records["request"]


def encode_reply(reply: Reply, file: str = "", *, brief: bool = False) -> RecordDict:
    """Encode a site's reply as the content of a message.

    Args:
        reply: The reply.
        file: The kind of attachment, if the update or masked vector is sent as a file.
        brief: Whether to put everything except arrays into one record.
    """
    fields: dict[str, str] = {"report": json.dumps(dict(reply.report))}
    fields[DATA] = json.dumps([reply.fingerprint, reply.warnings])
    if reply.failure:
        fields |= {"failure_code": reply.failure.code, "failure_reason": reply.failure.reason}
    if cause := reply.failure.cause if reply.failure else reply.refusal_cause:
        fields["cause"] = cause.value
    if file:
        fields[FILE] = file
    packed = None if reply.arrays is None or file else pack(reply.arrays)
    if packed is not None:
        fields[LAYOUT] = packed.layout
    content = RecordDict({"reply": ConfigRecord(dict(fields))})
    metrics = {**reply.metrics, NUM_EXAMPLES: reply.num_examples}
    if brief:
        content.config_records["reply"].update(
            {BRIEF: json.dumps([metrics, dict(reply.sums)]), "payload": reply.payload}
        )
    else:
        content["metrics"] = MetricRecord(dict(metrics))
        if reply.sums:
            content["sums"] = MetricRecord(dict(reply.sums))
    if packed is not None:
        content["update"] = packed.packs
    if reply.payload and not brief:
        content["secagg"] = ConfigRecord({"payload": reply.payload})
    if isinstance(reply.vector, np.ndarray) and not file:
        content["vector"] = ArrayRecord({"vector": encode_array(reply.vector)})
    return content


def decode_reply(
    site: str,
    request: Request,
    content: RecordDict,
    *,
    update: Arrays | None = None,
    vector: Iterable[bytes] | None = None,
) -> Reply:
    """Decode a reply. A malformed message becomes a reply with a failure.

    Args:
        site: The replying site.
        request: The request that it answers.
        content: The message's records.
        update: The update, if it was received separately.
        vector: The masked vector, if it was received separately.
    """
    try:
        fields = reply_fields(content)
        if BRIEF in fields:
            metric_tables = json.loads(str(fields[BRIEF]))
        else:
            metric_tables = content.metric_records["metrics"], content.metric_records.get("sums", {})
        metrics, sums = (
            {str(name): float(np.asarray(value)) for name, value in dict(table).items()} for table in metric_tables
        )
        num_examples = int(metrics.pop(NUM_EXAMPLES))
        report: Mapping[str, Any] = json.loads(str(fields["report"]))
        fingerprint, warned = read_data(fields)
        warnings = tuple(printable(str(warning), MAX_WARNING_LENGTH) for warning in warned)
        if update is None and isinstance(record := content.get("update"), ArrayRecord):
            update = _arrays(record, read_layout(content, "reply"))
        if vector is None and isinstance(record := content.get("vector"), ArrayRecord):
            vector = without_header([record["vector"].data])
        cause = site_cause(fields.get("cause"))
        failure = None
        if "failure_code" in fields:
            failure = Failure(code=str(fields["failure_code"]), reason=str(fields["failure_reason"]), cause=cause)
    except (KeyError, TypeError, ValueError, OverflowError, RecursionError, MalformedRecordError) as err:
        return malformed(site, request, err)
    return Reply(
        site=site,
        request=request,
        num_examples=num_examples,
        metrics=metrics,
        sums=sums,
        arrays=update,
        report=report,
        payload=_payload(content),
        vector=vector,
        failure=failure,
        refusal_cause=None if failure else cause,
        warnings=warnings,
        fingerprint=printable(str(fingerprint), 256),
    )


def read_data(fields: Mapping[str, Any]) -> tuple[Any, Any]:
    """Return the unvalidated fingerprint of a site's data and its warnings.

    They end the list in a reply's record. Whatever precedes them in a stored reply is ignored.
    """
    *_, fingerprint, warnings = json.loads(str(fields.get(DATA, '["", []]')))
    return fingerprint, warnings


def reply_fields(content: RecordDict) -> ConfigRecord:
    """Return a reply's main record, without the copy of all records that Flower's ``config_records`` makes.

    Raises:
        KeyError: If there is no such record.
    """
    if not isinstance(record := content.get("reply"), ConfigRecord):
        raise KeyError("reply")
    return record


def malformed(site: str, request: Request, err: Exception) -> Reply:
    """Return the failure that replaces an undecodable reply."""
    failure = Failure(code="malformed", reason=f"not a reply of fedfleet: {err!r}"[:256])
    return Reply(site=site, request=request, failure=failure)


def without_header(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the chunks of a serialised array, without the ``.npy`` header.

    Raises:
        ValueError: If there is no valid header.
    """
    pieces = iter(pieces)
    first = next(pieces, b"")
    head = io.BytesIO(first[:4096])
    np.lib.format.read_magic(head)
    np.lib.format.read_array_header_1_0(head)
    yield first[head.tell() :]
    yield from pieces


def _payload(content: RecordDict) -> bytes:
    record = content.get("secagg", content.get("reply"))
    payload = record.get("payload") if isinstance(record, ConfigRecord) else None
    return payload if isinstance(payload, bytes) else b""


def pack(arrays: Arrays, release: Callable[[], None] = lambda: None) -> Packed:
    """Encode a model in packs, copying each array once.

    Args:
        arrays: The model.
        release: Called after each pack, to free the memory of the copied arrays.
    """
    layout, packs = Layout.of(arrays), ArrayRecord()
    for number, names in enumerate(pack_names(layout)):
        flat = [np.ascontiguousarray(arrays[name], np.dtype("<f4")).reshape(-1) for name in names]
        packs[str(number)] = _encode(np.dtype("<f4"), (sum(part.size for part in flat),), flat)
        del flat
        release()
    return Packed(json.dumps(layout.entries), packs)


def pack_names(layout: Layout) -> list[list[str]]:
    """Return the names of the arrays in each pack, in order."""
    packs: list[list[str]] = []
    free_bytes = 0
    for name, shape in layout.entries:
        size = 4 * math.prod(shape)
        if not packs or size > free_bytes:
            packs.append([])
            free_bytes = PACK_BYTES
        packs[-1].append(name)
        free_bytes -= size
    return packs


def unpack(layout: Layout, names: Sequence[str], flat_n: F32) -> dict[str, F32]:
    """Split a pack into its arrays, as views.

    Raises:
        MalformedRecordError: If the pack's size does not match the layout.
    """
    shapes = dict(layout.entries)
    part = Layout(tuple((name, shapes[name]) for name in names))
    if flat_n.shape != (part.size,):
        raise MalformedRecordError(f"a pack has shape {list(flat_n.shape)}, its layout says [{part.size}]")
    return part.split(flat_n)


def read_layout(content: RecordDict, record: str) -> Layout | None:
    """Return the layout in a request or reply, or ``None`` if it has none.

    Raises:
        ValueError: If the layout is invalid.
    """
    written = content.config_records[record].get(LAYOUT)
    if written is None:
        return None
    entries = [(str(name), tuple(int(size) for size in shape)) for name, shape in json.loads(str(written))]
    if len(dict(entries)) != len(entries) or any(size < 0 for _, shape in entries for size in shape):
        raise ValueError("the layout has a duplicate name or a negative size")
    return Layout(tuple(entries))


def _arrays(record: ArrayRecord, layout: Layout | None) -> dict[str, F32]:
    if layout is None:
        return decode_arrays(record)
    packs, found = pack_names(layout), {}
    if list(record) != [str(number) for number in range(len(packs))]:
        raise MalformedRecordError(f"{len(record)} packs, the layout says {len(packs)}")
    for names, (number, array) in zip(packs, record.items(), strict=True):
        found.update(unpack(layout, names, decode_array(number, array)))
    return found


def encode_arrays(arrays: Arrays) -> ArrayRecord:
    """Encode named arrays as a record, copying each once."""
    return ArrayRecord({name: encode_array(array) for name, array in arrays.items()})


def decode_arrays(record: ArrayRecord) -> dict[str, F32]:
    """Decode a record into named read-only arrays that share its memory.

    Raises:
        MalformedRecordError: If an array is not float32 in NumPy's format.
    """
    return {name: decode_array(name, array) for name, array in record.items()}


def encode_array(array: npt.NDArray[Any]) -> Array:
    """Encode one array as a little-endian Flower ``Array``, copying it once."""
    array = np.asarray(array, dtype=array.dtype.newbyteorder("<"), order="C")
    return _encode(array.dtype, array.shape, [array])


def _encode(dtype: np.dtype[Any], shape: tuple[int, ...], parts: Sequence[npt.NDArray[Any]]) -> Array:
    head = io.BytesIO()
    facts = {"descr": np.lib.format.dtype_to_descr(dtype), "fortran_order": False, "shape": shape}
    np.lib.format.write_array_header_1_0(head, facts)
    # Flower's own constructor goes through np.save and copies three times.
    data = b"".join([head.getbuffer(), *(part.reshape(-1).view(np.uint8).data for part in parts)])
    return Array(str(dtype), shape, "numpy.ndarray", data)


def decode_array(name: str, array: Array) -> F32:
    """Decode one array as a read-only view of the record's memory.

    Raises:
        MalformedRecordError: If it is not float32 in NumPy's format.
    """
    head = io.BytesIO(memoryview(array.data)[:4096])
    try:
        if np.lib.format.read_magic(head) != (1, 0):
            raise ValueError("unknown version")
        shape, fortran, dtype = np.lib.format.read_array_header_1_0(head)
        if fortran and len(shape) > 1:
            raise ValueError("Fortran order")
        if dtype != np.dtype("<f4"):
            raise ValueError(f"{dtype}, expected float32")
        return np.frombuffer(array.data, dtype, offset=head.tell()).reshape(shape)
    except ValueError as err:
        raise MalformedRecordError(f"array {name}: {err}") from err
