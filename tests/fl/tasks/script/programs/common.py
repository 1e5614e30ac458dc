"""What the programs of the contract's test share. Each prints its steps, and alone saves its model and its loss."""

import argparse
import json

import numpy as np

parser = argparse.ArgumentParser()
parser.add_argument("--data")
parser.add_argument("--case", type=json.loads)
arguments = parser.parse_args()
case = argparse.Namespace(**arguments.case)

EPOCHS = 4
table = np.load(f"{arguments.data}/table.npy").astype("float32")
x = table[5:, :3]
y = (table[5:, 3] > 0).astype("int64")
held_x = table[:11, :3]
held_y = (table[:11, 3] > 0).astype("int64")


def step(*facts):
    print("step:", *(f"{float(fact):.4g}" for fact in facts), flush=True)


def finish(arrays, logits):
    logits = np.asarray(logits, "float64")
    losses = np.logaddexp.reduce(logits, axis=1) - logits[np.arange(len(held_y)), held_y]
    np.savez("alone", *arrays)
    print("held out:", losses.mean(), (logits.argmax(1) == held_y).mean())
