"""A script with a validation set and a test set that overfits, and the same study by hand."""

import numpy as np
from sklearn.metrics import roc_auc_score

from tests.support.task_projects import write

SITES = ("north", "south", "west")
EXTERNAL = "abroad"
INPUTS = 40
RATE = 2.0
ROWS = {"train": 60, "validation": 300, "test": 400}

SCRIPT = f"""\
import pathlib, sys
import numpy as np
from fedfleet_script import rounds, setting

def read(name):
    table = np.load(pathlib.Path(sys.argv[1], name + ".npy"))
    return table[:, :-1], table[:, -1]

X, y = read("train")
model = {{"weights": np.zeros({INPUTS})}}

def measure(name):
    print("measuring", name, setting("only_tests"))
    inputs, labels = read(name)
    return {{"labels": labels, "logits": inputs @ model["weights"], "groups": np.arange(len(labels)) // 2}}

for epoch in rounds(
    model, examples=len(X), evaluate=lambda: measure("validation"), test=lambda: measure("test"), alone=1
):
    model["weights"] -= {RATE} * X.T @ (1 / (1 + np.exp(-X @ model["weights"])) - y) / len(y)
"""

RUN = f"""
[run]
rounds = 30
[task]
name = "train.py"
arguments = "{{data}}"
[evaluation]
metrics = ["auroc"]
patience = 3
threshold_for = {{ sensitivity = 0.85 }}
external_sites = ["{EXTERNAL}"]
[baseline]
"""


def table(site, part):
    generator = np.random.default_rng([*site.encode(), *part.encode()])
    count = 0 if (site, part) == (EXTERNAL, "train") else ROWS[part]
    inputs = generator.normal(size=(count, INPUTS))
    return np.column_stack([inputs, inputs[:, :3].sum(1) + generator.logistic(size=count) > 0])


def write_project(directory, script=SCRIPT, run=RUN):
    for site in (*SITES, EXTERNAL):
        (directory / "sites" / site).mkdir(parents=True)
        for part in ROWS:
            np.save(directory / "sites" / site / part, table(site, part))
    return write(directory, {"train.py": script, "run.toml": run}) / "run.toml"


def scores(weights, sites, part):
    rows = np.vstack([table(site, part) for site in sites])
    return rows[:, :-1] @ weights, rows[:, -1]


def train(sites, rounds=30, patience=3):
    """Return the best round by the validation loss, and its weights. One step on equal sites is a pooled one."""
    rows = np.vstack([table(site, "train") for site in sites])
    weights = np.zeros(INPUTS)
    history = []
    for number in range(1, rounds + 1):
        errors = 1 / (1 + np.exp(-rows[:, :-1] @ weights)) - rows[:, -1]
        weights = weights - RATE * rows[:, :-1].T @ errors / len(rows)
        logits, labels = scores(weights, sites, "validation")
        history.append((np.mean(np.logaddexp(0, logits) - labels * logits), number, weights))
        if number - min(history)[1] >= patience:
            break
    return min(history)[1:]


def exact_threshold(weights, sites, sensitivity=0.85):
    logits, labels = scores(weights, sites, "validation")
    positives = np.sort(logits[labels == 1])[::-1]
    return positives[int(np.ceil(round(sensitivity * len(positives), 6))) - 1]


def metrics(weights, threshold, sites, part="test"):
    logits, labels = scores(weights, sites, part)
    said = logits >= threshold
    return {
        "sensitivity": said[labels == 1].mean(),
        "specificity": 1 - said[labels == 0].mean(),
        "positive_predictive_value": labels[said].mean(),
        "negative_predictive_value": 1 - labels[~said].mean(),
        "accuracy": (said == labels).mean(),
        "auroc": roc_auc_score(labels, logits),
        "loss": np.mean(np.logaddexp(0, logits) - labels * logits),
    }
