"""Sites with studies and a log, for tests and screenshots of the owner's console."""

import contextlib
import dataclasses
import json
import os
import time
import tomllib
from pathlib import Path

from fastapi import FastAPI

from edge.console import app
from edge.home import Home
from edge.owner import admission, egress
from edge.owner.approvals import store
from edge.site_file import ConsoleSettings
from edge.spool import studies
from fl.errors import NotNowError
from fl.policy.loader import Policy
from fl.policy.templates import PRESETS
from fl.projects import manifest, script
from fl.protocol.operations import Ping
from fl.protocol.release import Release
from fl.protocol.study import Study
from tests.support.approvals import a_request, task_bundle
from tests.support.egress import make_home

EXAMPLE = Path(__file__).parents[2] / "examples/study"
READ_ONLY_PAGES = ("/activity", "/results", "/datasets", "/policy", "/privacy", "/egress")
MARKUP = "\"'><img src=x onerror=alert(1)>\u202egpj\u2066{{7*7}}" + "W" * 60
CLAIMS = dict.fromkeys(("run", "project", "submitter", "purpose"), MARKUP)
RECORD = "Erika Mustermann"
"""A value that a task's failure quotes."""


def hospital(folder: Path) -> Home:
    """A strict site with Berlin's patients of the study tutorial."""
    home = make_home(folder / "site", PRESETS["strict"])
    header, *rows = (EXAMPLE / "patients.csv").read_text().splitlines()
    table = folder.resolve() / "patients.csv"
    table.write_text("\n".join([header, *(row for row in rows if row.startswith("berlin,"))]))
    columns = json.dumps(header.split(",")[1:])
    home.datasets.write_text(
        f'[datasets.surgery]\npath = "{table}"\ndescription = "Bowel surgery registry"\ncolumns = {columns}\n'
    )
    return home


def console_of(home: Home) -> FastAPI:
    return app.create(home, ConsoleSettings())


def submit(home, **options):
    """Pass a request through admission, and return its study."""
    known = {entry.id for entry in store.entries(home)}
    with contextlib.suppress(NotNowError):
        admission.admit(home, home.site(), Policy.from_file(home.policy), a_request(dataset="surgery", **options))
    return next(entry for entry in store.entries(home) if entry.id not in known)


def submit_tutorial(home: Home) -> store.Entry:
    tables = tomllib.loads((EXAMPLE / "study.toml").read_text())
    del tables["task"]["path"]
    purpose = "Compare complications and survival after open, laparoscopic and robotic bowel surgery"
    claims = {"run": "surgery-1", "project": "outcomes", "purpose": purpose}
    ping = Ping().request(round=0, attempt=1, seed=1)
    return submit(home, request=ping, task=tables["task"], tables=tables, **claims)


SCRIPT = """import argparse
import pandas as pd
import torch
import fedfleet_script as fed

parser = argparse.ArgumentParser()
parser.add_argument("--data")
parser.add_argument("--epochs", type=int)
options = parser.parse_args()
table = pd.read_csv(options.data + "/patients.csv")
features = torch.tensor(table[["age", "bmi"]].values).float()
model = torch.nn.Linear(2, 1)
for epoch in fed.epochs(model, options.epochs):
    model(features).square().mean().backward()
"""
LEAKING_SCRIPT = SCRIPT + "print(table.to_dict())\n"


def script_request(source):
    """Return the ``task`` and the ``bundle`` of a request that runs ``train.py``."""
    task = script.normalised({"name": "train.py", "arguments": "--data {data} --epochs {epochs}"})
    project = manifest.Manifest(files=("train.py",), script=script.as_table(task["name"], script.command_of(task)))
    return {"task": task, "bundle": task_bundle({"train.py": source.encode(), manifest.FILE: project.encode()})}


def reply(home, study_id, study, *, protection="masked", **fields):
    request = dataclasses.replace(a_request(), study=study)
    release = Release(request="fit", protection=protection, columns=("age", "smoker"), rows=240)
    egress.record(home, request, dataset="surgery", release=release, bytes_sent=2048, study_id=study_id, **fields)


def report_running(home, study, **fields):
    """Write the files of a link that is connected, and works for a study."""
    studies.store(home, 1, study)
    status = {"version": 1, "site": "berlin", "pid": os.getpid(), "state": "connected", "waits_for": "", "run_id": 1}
    status["at_s"] = time.time() + 3600  # nothing renews it
    home.status.write_text(json.dumps(status | fields))


def add_markup(home):
    """Put markup wherever the log and the status have text from the centre."""
    study = Study(**CLAIMS)
    reply(home, "", study, texts=[MARKUP], selections=[MARKUP], figures=[f"{MARKUP} = 1"], protection="plain")
    reply(home, "", study, refusal=MARKUP)
    egress.record_decision(home, "rejected", study, columns=[MARKUP], settings=[MARKUP], reason=MARKUP)
    failure = {"reason": f"cannot convert {RECORD!r}", "at_s": time.time(), "run_id": 1}
    report_running(home, study, message=MARKUP, waits_for=f"the centre: {MARKUP}", failed=[failure])


def remove_last_entry(home):
    path = home.egress / "000001.jsonl"
    path.write_bytes(b"".join(path.read_bytes().splitlines(keepends=True)[:-1]))
