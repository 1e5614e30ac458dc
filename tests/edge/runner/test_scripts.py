"""A real runner executes what existing training scripts do: parse arguments, open files and start threads."""

import pytest

from fl.flower import records, signing
from fl.projects import manifest
from fl.protocol.operations import Initialise
from tests.simulations.test_threaded_libraries import READERS

SOURCE = """
import argparse, numpy, torch
import fl
{at_import}

class Script(fl.Task):
    def model(self):
        {in_model}
        return torch.nn.Linear(2, 1)
    def train_data(self, site):
        return [([float(row)], [0.0]) for row in range(20)]
    evaluation_data = train_data
"""


def initialise(site, in_model, at_import=""):
    files = {"script.py": SOURCE.format(at_import=at_import, in_model=in_model).encode(), "rows.csv": b"1,2\n" * 2000}
    bundle = signing.task_bundle({**files, manifest.FILE: manifest.Manifest(files=tuple(files)).encode()})
    request = Initialise().request(round=0, attempt=1, seed=1)
    job = records.RunFileJob(request=request, task={"name": "script:Script"}, training={})
    message = site.ask(bundle, records.encode_job(job, None))
    assert not message.has_error(), message.error
    return records.decode_reply("", request, message.content)


def test_a_task_sees_no_arguments_and_a_file_that_was_not_sent_names_code_files(make_site):
    site = make_site(preload=("torch",))
    parse = "argparse.ArgumentParser().parse_args()"
    assert initialise(site, parse, parse).failure is None
    for read in ("open", "numpy.loadtxt"):
        reason = initialise(site, f"{read}('jane.txt')").failure.reason
        assert "code.files" in reason
        assert "jane" not in reason
        assert "code.files" not in initialise(site, f"{read}('/data/jane.txt')").failure.reason


@pytest.mark.extended
@pytest.mark.parametrize("library", ["polars", "jax"])
def test_a_library_with_threads_works_in_every_request(make_site, library):
    site = make_site(preload=("torch",))
    for at_import in ("", "table('rows.csv')"):
        for _ in range(3):
            assert initialise(site, "table('rows.csv')", READERS[library] + at_import).failure is None
