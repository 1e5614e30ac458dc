"""A task's project of several files, for tests of ``[code]``."""

import sys

import pytest

TASK = """
import fl, torch, yaml
from .parts import net

def rows(site, scale=1.0):
    from lib.test_rows import inputs
    with open("settings/slope.yaml") as file:
        slope = yaml.safe_load(file)["slope"]
    x = inputs() * (scale - (sum(site.id.encode()) % 64 / 1000 if site else 0))
    return torch.utils.data.TensorDataset(x, slope * x)

class Slopes(fl.Task):
    def model(self):
        return net.build()
    def train_data(self, site):
        return rows(site)
    def evaluation_data(self, site):
        return rows(site, 0.9)
    def centre_data(self):
        return rows(None)
    def loss(self, model, inputs, targets):
        return torch.nn.functional.mse_loss(model(inputs), targets)
    def serving_module(self, model):
        return fl.tasks.ServingModule.from_example(model, torch.zeros(1))
"""

RUN = """
run = { rounds = 2 }
task = { name = "gradients.task:Slopes" }
training = { learning_rate = 0.3, epochs = 20 }
code = { files = ["settings"], requirements = ["pyyaml>=6"] }
"""

SENT = {
    "src/gradients/task.py": TASK,
    "src/gradients/parts/net.py": (
        "import pathlib, torch\n"
        "def build():\n"
        "    return torch.nn.Linear(int(pathlib.Path('settings/width.txt').read_text()), 1)"
    ),
    "lib/test_rows.py": "import torch\ndef inputs():\n    return torch.linspace(-1, 1, 60).reshape(-1, 1)",
    "settings/slope.yaml": "slope: 3",
    "settings/width.txt": "1",
}
FILES = SENT | {"run.toml": RUN, "patients.csv": "secret", "src/gradients/plots.py": "import seaborn"}


def write(directory, files):
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return directory


@pytest.fixture
def own_imports(monkeypatch, tmp_path):
    """Undo the imports from the test's directory."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    before = set(sys.modules)
    yield
    new = set(sys.modules) - before
    own = {name.partition(".")[0] for name in new if str(tmp_path) in str(getattr(sys.modules[name], "__spec__", ""))}
    for name in new:
        if name.partition(".")[0] in own:
            del sys.modules[name]
