"""Reads a site's identity and settings from Flower's ``Context``, for the ClientApp and the mods.

The keys of ``node_config`` are ``site`` (its id), ``data-dir`` (its data), ``partition-id`` and ``num-partitions`` (for
simulated sites without their own data), ``secagg-dir`` (its secure aggregation keys, see ``fl.worker.secagg``),
``task-rename`` (its column names, see ``fl.data.column_mapping``), ``data-access`` (see ``fl.data.access``),
``fedfleet-ranks`` (the processes of data-parallel training; 0 is one for each GPU), ``run-name`` (the centre's name
for the run) and ``fedfleet-run-secret`` (see ``edge.runner.state.run_secrets``).
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import cast

from flwr.app import ConfigRecord, Context

from fl.config import load, to_dict
from fl.data.access import DataAccess
from fl.data.column_mapping import SiteTask
from fl.errors import ConfigError
from fl.protocol.release import Release
from fl.secagg.storage import IDENTITY
from fl.system.standalone.fedfleet_generators import subkey
from fl.tasks.base import Site
from fl.tasks.runtime.work_directory import NODE_CONFIG_KEY as WORK_DIR
from fl.worker.secagg import SecureSite

RECORD, RELEASE = "secagg", "fedfleet.release"
KEPT = "fedfleet.kept"
"""The record of ``context.state`` with a training's outcome between attempts: ``fl.flower.secagg.stored_training``."""
STAGE_RECORD, STEP = "fedfleet.secagg", "step"
"""A message's record for secure aggregation, and its key that is the same for all attempts at one of an app's rounds.
They are here because the runner reads them, and importing ``fl.flower.secagg`` loads the server side."""

INTERPRETER = "fedfleet-interpreter"
"""The key of ``node_config`` with the interpreter of a script's environment."""
RUN_SECRET = "fedfleet-run-secret"  # noqa: S105  # a key's name
PUBLIC_SEEDS = "fedfleet-public-seeds"
"""The key of ``node_config`` that is true if the site's ``site.toml`` has ``public_seeds``."""


def site_of(context: Context) -> Site:
    """Return the site that the node's ``node_config`` describes."""
    config = context.node_config
    data_dir = config.get("data-dir")
    access = DataAccess.decode(str(config["data-access"])) if "data-access" in config else DataAccess()
    return Site(
        id=str(config.get("site", f"node-{context.node_id}")),
        data_dir=Path(str(data_dir)) if data_dir else None,
        partition_id=int(config.get("partition-id", 0)),
        num_partitions=int(config.get("num-partitions", 1)),
        task=SiteTask.decode(str(config["task-rename"])) if "task-rename" in config else SiteTask(),
        access=access,
        work_dir=Path(str(config[WORK_DIR])) if config.get(WORK_DIR) else None,
        _interpreter=str(config.get(INTERPRETER, "")),
    )


def run_of(context: Context) -> str:
    """Return the run's name if the runner has passed it, and otherwise Flower's id of the run."""
    return str(context.node_config.get("run-name") or context.run_id)


def secure_site_of(context: Context) -> SecureSite | None:
    """Return the site's secure aggregation state, or ``None`` if ``secagg-dir`` is not set."""
    if not (directory := context.node_config.get("secagg-dir")):
        return None
    context.state.setdefault(RECORD, ConfigRecord())  # the site keeps it between the messages of a run
    memory = cast(MutableMapping[str, bytes], context.state.config_records[RECORD])
    return SecureSite(Path(str(directory)), memory, has_public_rounding=context.node_config.get(PUBLIC_SEEDS) is True)


def fingerprint_key(context: Context) -> bytes:
    """The secret for fingerprints of the site's data, derived from its identity key; empty if the node has none."""
    return _from_identity(context, b"fedfleet data fingerprint")


def run_secret(context: Context, task: Mapping[str, object], split: str) -> bytes:
    """Return the secret behind the random numbers of a run file's task; empty if its seeds are public.

    A plain SuperNode has no runner to pass one, and derives it from its identity key.
    """
    secret = b""
    if RUN_SECRET in context.node_config:
        secret = bytes.fromhex(str(context.node_config[RUN_SECRET]))
    elif ":" in str(task.get("name")):
        secret = _from_identity(context, b"fedfleet random generators")
    return secret and subkey(secret, json.dumps(task, sort_keys=True, default=repr), split)


def _from_identity(context: Context, purpose: bytes) -> bytes:
    directory = context.node_config.get("secagg-dir")
    if not directory or not (key := Path(str(directory), IDENTITY)).is_file():
        return b""
    return hmac.digest(key.read_bytes(), purpose, "sha256")


def store_release(context: Context, message_id: str, release: Release | None) -> None:
    """Pass the description of a reply to the runner in ``context.state``, which stays at the site."""
    if release is None:
        context.state.pop(RELEASE, None)
    else:
        context.state[RELEASE] = ConfigRecord({"message": message_id, "release": json.dumps(to_dict(release))})


def read_release(context: Context, message_id: str) -> Release | None:
    """Return what ``store_release`` stored for this message; ``None`` if there is nothing valid."""
    record = context.state.config_records.get(RELEASE)
    if record is None or record.get("message") != message_id:
        return None
    try:
        return load(Release, json.loads(str(record["release"])))
    except (KeyError, ValueError, TypeError, AttributeError, ConfigError):  # an app can write anything to its context
        return None
