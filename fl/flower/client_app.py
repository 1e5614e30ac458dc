"""The ClientApp of every run file: decodes a Flower message, passes it to ``fl.worker.worker``, encodes the reply."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
from functools import partial

from flwr.app import ConfigRecord, Context, Message
from flwr.clientapp import ClientApp

from fl import disclosure
from fl.analyses import Analysis
from fl.config import load
from fl.errors import ConfigError
from fl.flower import records
from fl.flower.error_location import allows_locations
from fl.flower.grid import files
from fl.flower.node import fingerprint_key, run_of, run_secret, secure_site_of, site_of, store_release
from fl.flower.node_config import NodeConfig
from fl.flower.wire.messages import file_named, with_file
from fl.protocol.operations import computes, privacy_terms
from fl.protocol.port import Failure, Reply, Request
from fl.protocol.release import Release
from fl.protocol.sent_base import needs_base
from fl.runfile import options
from fl.system.current_task.task_times import timed
from fl.system.files.hashes import algorithm_of
from fl.tasks import registry
from fl.tasks.base import Site, Task
from fl.tasks.interface import loaded_parts
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.keep_loaded.run import LoadedRun, for_request
from fl.tasks.registry.naming import check_deployable
from fl.tasks.registry.unloaded import UnloadedTask
from fl.tasks.trainer import rank_processes
from fl.tasks.weights import sent_base
from fl.worker.version_slot import Order
from fl.worker.worker import Worker

app = ClientApp()

_FAILED = "fedfleet.failed"
"""In ``context.state`` from a failed request until a masked reply. The stage ``advertise`` then checks a custom task
too, because a secure sum tolerates more sites that refuse at its start than sites that drop out later."""


@app.train()
@app.evaluate()
@app.query()
def handle(message: Message, context: Context) -> Message:
    """Handle one message. An error becomes a reply with a failure."""
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(name)s: %(message)s")
    with _reporting_version(message, context):
        reply = _answer(message, context)
    _remember_failure(context, reply)
    store_release(context, message.metadata.message_id, reply.release or Release(request="invalid request"))
    return _encode_reply(reply, message)


def _remember_failure(context: Context, reply: Reply) -> None:
    if reply.failure and computes(reply.request):
        context.state[_FAILED] = ConfigRecord()
    elif reply.request.stage == "mask":
        context.state.pop(_FAILED, None)


def _encode_reply(reply: Reply, message: Message) -> Message:
    """Return the Flower message for a reply. Its arrays go into a file if the centre accepts that."""
    digest = kind = ""
    if records.accepts_files(message.content):
        model_digest = file_named(message.metadata.group_id)
        digest, kind = files.write_attachment(reply, algorithm=algorithm_of(model_digest))
    content = records.encode_reply(reply, kind, brief=records.wants_brief(message.content))
    answer = Message(content, reply_to=message)
    answer.metadata.group_id = with_file(message.metadata.group_id, digest)
    return answer


def _reporting_version(message: Message, context: Context) -> contextlib.AbstractContextManager[None]:
    """Report the version of the site's data, if the runner has asked for it."""
    store = files.state_store()
    if store is None or (order := Order.read(store)) is None:
        return contextlib.nullcontext()
    from fl.worker import data_version  # imports the table readers, which other tasks do not need

    return data_version.reporting(store, order, site_of(context), records.read_split(message.content))


def _answer(message: Message, context: Context) -> Reply:
    """Decode the request, load its task, and have the worker answer."""
    site = site_of(context)
    placeholder = Request(phase="evaluate", round=0, attempt=0, seed=0)  # for the reply if none can be decoded
    try:
        job, arrays, payload = records.decode_job(message.content)
        state = records.read_state_ref(message.content)
        if file_named(message.metadata.group_id):
            arrays = files.attached_model()
    except records.MalformedRecordError as err:
        return Reply(site=site.id, request=placeholder, failure=Failure(code="malformed", reason=err.message))

    split = records.read_split(message.content)
    site = dataclasses.replace(
        site,
        split=split,
        _run_secret=run_secret(context, job.task, split),
        num_rounds=records.read_num_rounds(message.content),
    )
    try:
        with timed("loading"):
            task, loaded = _load_task(job, site, context)
        training = load(TrainingConfig, job.training, table="training")
    except (Exception, SystemExit) as err:  # a module that parses the command line at import exits
        may_locate = privacy_terms(job.request) is None and allows_locations(context)
        if isinstance(err, SystemExit) and not may_locate:
            raise
        # A ConfigError only quotes the run file, which the centre has. Any other error may contain site data.
        reason = err.message if isinstance(err, ConfigError) else disclosure.redact_error(err)
        if may_locate:
            reason = disclosure.with_location(reason, err)
        failure = Failure(code="task_failed", reason=reason, cause=disclosure.public_cause(err))
        return Reply(site=site.id, request=job.request, failure=failure)

    worker = _worker_for(message, context, task, training, site)
    ranks = NodeConfig.read(context.node_config).ranks
    with (
        rank_processes.allowed(1 if ranks is None else ranks),
        loaded_parts.using(loaded),
        sent_base.admitting(files.attached_base()),
    ):
        return worker.answer(job.request, arrays, payload, state)


def _worker_for(message: Message, context: Context, task: Task, training: TrainingConfig, site: Site) -> Worker:
    rounder = files.rounder(records.read_rounding(message.content))
    return Worker(
        task,
        training,
        site,
        secure_site_of(context),
        rounder=lambda request: rounder,
        fingerprint_key=partial(fingerprint_key, context),
        run=run_of(context),
        store=files.state_store(),
        keeps_history=True,
        write_vector=files.vector_writer() if records.accepts_files(message.content) else None,
    )


def _load_task(job: records.RunFileJob, site: Site, context: Context) -> tuple[Task, LoadedRun | None]:
    """Return a job's task, and what the process keeps for it."""
    name = job.task["name"]
    is_custom = ":" in name

    def create() -> Task:
        task = registry.create(name, options(job.task))
        check_deployable(task)
        return task

    if sent_base.digest_of(job.task):
        if not needs_base(job.request):  # a custom task's constructor may read the base
            task = UnloadedTask() if is_custom else create()
            return task, None
        folder = files.attached_base()
        if folder is None:
            raise ConfigError("run.send_base needs a fedfleet site, but this is a plain SuperNode")
        job = dataclasses.replace(job, task=sent_base.with_folder(job.task, folder))
    if not computes(job.request):  # importing a custom task can take long, and a stage of keys does not need it
        is_checked = not is_custom or (job.request.stage == "advertise" and _FAILED in context.state)
        task = create() if is_checked else UnloadedTask()
        return task, None
    key = context.run_id, repr(job.task), job.training.get("device"), site, site.num_rounds
    loaded = for_request(key, create)
    if isinstance(loaded.task, Analysis):  # an analysis caches its rows in ``fl.analyses.query``
        return loaded.task, None
    return loaded.task, loaded
