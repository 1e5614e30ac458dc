"""The manual's recipe for a torchvision detector, in an environment whose torch matches torchvision."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

pytestmark = [pytest.mark.extended, pytest.mark.download]

PAGE = Path(__file__).parents[3] / "docs/how-to/train-a-detector.md"
VERSION = "0.28"

SMALL = """

class Small(Detector):
    def model(self):
        backbone = torch.nn.Sequential(torch.nn.Conv2d(3, 8, 7, 4, 3), torch.nn.ReLU())
        backbone.out_channels = 8
        anchors = detection.rpn.AnchorGenerator(((12,),), ((1.0,),))
        head = detection.faster_rcnn.TwoMLPHead(8 * 7 * 7, 32)
        predictor = detection.faster_rcnn.FastRCNNPredictor(32, 2)
        options = {"min_size": 32, "max_size": 32, "box_batch_size_per_image": 16}
        options |= {"rpn_anchor_generator": anchors, "box_head": head, "box_predictor": predictor}
        return detection.FasterRCNN(backbone, **options)
"""

PROGRAM = """
import json, pathlib, site, sys
site.addsitedir(sys.argv[1])
import numpy as np, pytest, torch
from PIL import Image
import fl
from detector import Detector, Small

generator = np.random.default_rng(0)
for name in "ab":
    directory = pathlib.Path("sites", name)
    directory.mkdir(parents=True)
    entries = []
    for number in range(30):
        x, y = generator.integers(0, 20, 2).tolist()
        pixels = generator.integers(0, 60, (32, 32, 3), np.uint8)
        pixels[y : y + 12, x : x + 12] = 255
        Image.fromarray(pixels).save(directory / f"{number}.png")
        entries.append({"file": f"{number}.png", "boxes": [[x, y, x + 12, y + 12]], "labels": [1]})
    (directory / "boxes.json").write_text(json.dumps(entries))

settings = {"evaluation.metrics": ["box_recall"], "evaluation.best_by": "box_recall", "engine.mode": "sequential"}
settings |= {"training.batch_size": 4, "training.learning_rate": 0.02, "training.momentum": 0.9}
result = fl.simulate(Small(), data="sites", rounds=6, overrides=settings)
assert result.metrics["box_recall"] > 0.8, result.metrics
assert not result.warnings, result.warnings
with pytest.raises(fl.errors.InputError):
    result.export("model.onnx", example=torch.zeros(3, 32, 32))

task = Detector()
model = task.model()
examples = torch.utils.data.Subset(task.train_data(fl.Site("b", directory)), [0, 1])
assert task.fit(model, examples, fl.TrainingConfig(learning_rate=0.001), 0)["loss"] > 0
with pytest.raises(fl.errors.TaskError, match="torchvision detector"):
    task.loss(model, *examples[0])
"""


@pytest.fixture
def python():
    cache = Path(os.environ.get("FEDFLEET_CACHE") or Path.home() / ".cache/fedfleet")
    prefix = cache / f"torchvision-{VERSION}-{sys.implementation.cache_tag}"
    if not (prefix / "complete").exists():
        if not shutil.which("micromamba"):
            pytest.skip("installing torchvision needs micromamba")
        packages = [f"python={sysconfig.get_python_version()}", f"torchvision={VERSION}.*=cpu*", "nomkl"]
        command = ["micromamba", "create", "-qy", "-p", prefix, "--override-channels", "-c", "conda-forge"]
        subprocess.run([*command, *packages], check=True)
        (prefix / "complete").touch()
    return prefix / "bin/python"


def test_the_recipe_learns_to_find_boxes(python, tmp_path):
    recipe = re.search(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[1]
    (tmp_path / "detector.py").write_text(recipe + SMALL)
    command = [python, "-c", PROGRAM, sysconfig.get_path("purelib")]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr[-3000:]
