"""Records with a marker in every field that no message may carry, and a custom task whose errors quote them."""

MARKER = "zqmarkerqz"
HEAD = "name,born,age,crp,ill\n"
OWN_TASK = """
from dataclasses import dataclass
from torch import nn
from fl.errors import TaskError
from fl.tasks import Task

@dataclass(frozen=True)
class Own(Task):
    how: str = ""
    def model(self):
        return nn.Linear(2, 2)
    def train_data(self, site):
        record = next(site.data_dir.iterdir()).read_text()
        if self.how == "own":
            raise TaskError(f"a record that fits nobody: {record}", hint=record)
        if self.how == "public":
            raise TaskError(f"a record that fits nobody: {record}", public="a record fits nobody")
        if self.how == "key":
            return {}[record]
        raise type("Odd", (Exception,), {})(record)
    evaluation_data = train_data
"""

ROW = f"{MARKER}1,{{born}},{{age}},{{crp}},{{ill}}\n"
