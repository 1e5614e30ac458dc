"""Which of a script's imports a parent may carry out."""

import pytest

from fl.tasks.script import shared_imports
from tests.support.task_projects import write

NUMPY_ONLY = ("import numpy",)


def find(directory, source, **modules):
    write(directory, {"train.py": source, **{f"{name.replace('__', '/', 1)}.py": it for name, it in modules.items()}})
    return shared_imports.find(directory, "train.py")


def test_the_first_imports_are_shared_in_their_order(tmp_path):
    source = '"""Doc."""\nimport os, numpy as np\nRATE = 0.1\nfrom fedfleet_script import rounds\nfrom torch import nn'
    assert find(tmp_path, source).statements == ("import os", "import numpy", "from torch import nn")


@pytest.mark.parametrize(
    "line",
    [
        "os.environ['OMP_NUM_THREADS'] = '2'",
        "sys.path.insert(0, 'vendor')",
        "sys.path += ['vendor']",
        "numpy.random.seed(1)",
        "import comet_ml",
        "if sys.argv: pass",
        "def f(seed=seed_all()): pass",
        "@register\ndef f(): pass",
        "class Settings:\n    values = load()",
    ],
)
def test_an_import_after_a_line_that_could_prepare_it_is_not_shared(tmp_path, line):
    assert find(tmp_path, f"import numpy\n{line}\nimport torch").statements == NUMPY_ONLY
    assert find(tmp_path, "import own, torch", own=f"import numpy\n{line}").statements == NUMPY_ONLY
    assert find(tmp_path, f"{line}\nimport torch") is None


def test_the_projects_modules_are_followed_but_not_shared(tmp_path):
    layers = "from . import net\nimport torch\nclass Net(torch.nn.Module):\n    def forward(self): run()\n"
    layers += "if __name__ == '__main__': run()"
    modules = {"models____init__": "import numpy", "models__net": "from .layers import Net", "models__layers": layers}
    found = find(tmp_path, "from models import net\nimport pandas, yaml", pandas="", **modules)
    assert found.statements == ("import numpy", "import torch", "import yaml")


@pytest.mark.parametrize(
    ("line", "is_shared"),
    [
        ("rank = os.environ['RANK'] == os.environ.get('SIZE')", True),
        ("os.environ['TORCHDYNAMO_DISABLE'] = '1'", False),
        ("os.environ.update(settings)", False),
        ("from os import environ as variables", False),
    ],
)
def test_what_an_optimiser_imports_is_shared_unless_a_variable_may_be_set_first(tmp_path, line, is_shared):
    found = find(tmp_path, "import torch, own\ntorch.optim.SGD", own=line)
    assert found.late_modules == ("torch._dynamo",) * is_shared
