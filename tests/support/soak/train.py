"""A user's script whose result depends on its state: the rate decays, and the steps have momentum."""

import sys

import numpy as np
from fedfleet_script import rounds

table = np.loadtxt(f"{sys.argv[1]}/table.csv", delimiter=",", skiprows=1)
inputs, labels = np.column_stack([table[:, :2], np.ones(len(table))]), table[:, 2].astype(int)
training, held_out = slice(60, None), slice(60)
model = {"weight": np.zeros(3, np.float32)}
state = {"step": 0, "velocity": np.zeros(3)}


def evaluate():
    return {"labels": labels[held_out], "logits": inputs[held_out] @ model["weight"]}


for _ in rounds(model, examples=len(labels[training]), keep=[state], evaluate=evaluate):
    errors = 1 / (1 + np.exp(-inputs[training] @ model["weight"])) - labels[training]
    state["velocity"] = 0.5 * state["velocity"] + errors @ inputs[training] / len(errors)
    model["weight"] -= 0.8 ** state["step"] * state["velocity"]
    state["step"] += 1
