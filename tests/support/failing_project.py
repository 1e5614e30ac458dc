"""A custom task in several modules, which raises an exception that quotes a record where ``fails_in`` says."""

RECORD = "IDA LOVELACE"

_DATA = """\
def read():
    return {}["ida lovelace".upper()]  # look up

class Volumes:
    def __init__(self, fails_in):
        self.fails_in = fails_in
    def __len__(self):
        return 16
    def __getitem__(self, index):
        import torch
        if self.fails_in == "own loader, import":
            import absent  # import
        if self.fails_in == "own loader, wrapped":
            try:
                read()
            except KeyError as err:
                raise RuntimeError("applying a transform") from err
        if self.fails_in in ("workers", "own loader") and index == 7:
            read()
        if self.fails_in == "second rank" and torch.distributed.get_rank() == 1:
            read()
        return torch.ones(1), index % 2
"""

_TASK = """\
import concurrent.futures, dataclasses, fl
from scans import data

@dataclasses.dataclass(frozen=True)
class Scans(fl.Task):
    fails_in: str = ""
    def __post_init__(self):
        if self.fails_in == "constructor":
            data.read()
    def model(self):
        import torch
        return torch.nn.Linear(1, 2, bias=False)
    def train_data(self, site):
        if self.fails_in == "data":
            data.read()
        if self.fails_in == "pool":
            with concurrent.futures.ProcessPoolExecutor(1) as pool:
                pool.submit(data.read).result()
        import torch
        volumes = data.Volumes(self.fails_in)
        loader = torch.utils.data.DataLoader(volumes, batch_size=4, num_workers=1)
        if self.fails_in.startswith("own loader"):
            list(loader)
        return loader if self.fails_in == "workers" else volumes
    evaluation_data = train_data
"""

FILES = {
    "scans/__init__.py": "",
    "scans/data.py": _DATA,
    "scans/task.py": _TASK,
    "scans/needs_library.py": "import absent\n",
    "scans/script.py": "import argparse\nargparse.ArgumentParser().parse_args(['--unknown'])\n",
}


def line_of(comment):
    """Return the location of the line in ``data.py`` that has this comment, as an error shows it."""
    line = _DATA.partition(f"# {comment}")[0].count("\n") + 1
    return f"(at scans/data.py:{line})"
