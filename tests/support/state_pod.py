"""Both sides of the transfer of site state to a task pod, without the network between them."""

import json
import shutil

from edge.runner.executors.pods import state_files


class StatePod:
    """A new pod, which is kept for all its tasks.

    Attributes:
        fetched: The file names that the last task's pod downloaded.
        uploaded_bytes: The size of its uploads.
    """

    def __init__(self, scratch, scratch_mib=2048):
        shutil.rmtree(scratch, ignore_errors=True)
        scratch.mkdir()
        self.scratch = scratch
        self.scratch_mib = scratch_mib
        self.copy = state_files.PodCopy(scratch)
        self.fetched = []
        self.uploaded_bytes = 0

    def run(self, state, work, *, run="run", is_stored=True):
        """Return the result of ``work`` on the pod's store. Without ``is_stored``, the runner drops the upload."""
        inputs = {}
        entry = json.loads(json.dumps(state_files.offer(state, inputs, self.scratch_mib)))
        uploads = self.scratch.with_name("uploads")
        shutil.rmtree(uploads, ignore_errors=True)
        uploads.mkdir()
        self.fetched = []
        self.uploaded_bytes = 0

        def stream(name):
            self.fetched.append(inputs[name].name)
            with inputs[name].open("rb") as file:
                yield from iter(lambda: file.read(100_003), b"")

        def upload(name, path):
            self.uploaded_bytes += path.stat().st_size
            shutil.copy(path, uploads / name.removeprefix("state-"))

        try:
            self.copy.receive(entry, run, stream)
            result = work(self.copy.store)
            self.copy.send(entry, upload)
        finally:
            self.copy.tidy()
        if is_stored and (uploads / "state").exists():
            state_files.keep(uploads / "state", uploads, state, entry)
        shutil.rmtree(uploads)
        return result
