import itertools
import os

import common
import numpy as np
import pandas
from common import case, x, y
from fedfleet_script import fit

os.environ["KERAS_BACKEND"] = case.backend
import keras

keras.utils.set_random_seed(1)
layers = keras.layers
scaler = layers.Normalization()
scaler.adapt(x)
net = keras.Sequential(
    [keras.Input((3,)), scaler, layers.Dense(8, use_bias=False), layers.BatchNormalization(), layers.Dense(2)]
)
rate = keras.optimizers.schedules.CosineDecay(0.1, 25) if case.schedule == "by step" else 0.1
optimiser = {
    "adam": lambda: keras.optimizers.Adam(rate),
    "accumulating": lambda: keras.optimizers.SGD(rate, momentum=0.9, gradient_accumulation_steps=3),
    "averaging": lambda: keras.optimizers.SGD(rate, use_ema=True, ema_momentum=0.7),
}[case.optimiser]()
loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
net.compile(optimiser, loss, metrics=["accuracy"], steps_per_execution=case.steps_per_execution)


class Batches(keras.utils.PyDataset):
    def __init__(self):
        super().__init__()
        self.shift = 0
        self.order = np.arange(40)

    def __len__(self):
        return 4

    def __getitem__(self, index):
        start = 8 * index + self.shift
        return x[self.order[start : start + 8]], y[self.order[start : start + 8]]

    def on_epoch_end(self):
        self.shift = (self.shift + 1) % 8
        self.order[:] = self.order * 7 % 40


class Shrinking(keras.callbacks.Callback):
    def on_train_begin(self, logs):
        self.losses = []

    def on_epoch_end(self, epoch, logs):
        self.losses.append(logs["loss"])
        kernel = self.model.layers[-1].kernel
        kernel.assign(kernel * (1 - sum(self.losses) / 20))


def generate():
    for start in itertools.cycle(range(0, 35, 5)):
        yield x[start : start + 5], y[start : start + 5]


batches = 0


def count(batch, logs):
    global batches
    batches += 1


def show(epoch, logs):
    common.step(epoch, batches, logs["loss"], logs["val_loss"], optimiser.learning_rate.numpy() if rate == 0.1 else 0)


callbacks = [keras.callbacks.LambdaCallback(on_train_batch_begin=count, on_epoch_end=show)]
if case.callback == "shrinking":
    callbacks.append(Shrinking())
if case.schedule == "plateau":
    callbacks.append(keras.callbacks.ReduceLROnPlateau("val_loss", factor=0.5, patience=2, min_delta=1e9))
if case.schedule == "by epoch":
    callbacks.append(keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate / (1 + epoch)))
data = {
    "arrays": {"x": x, "y": y, "batch_size": 5},
    "arrays by steps": {"x": x, "y": y, "batch_size": 5, "steps_per_epoch": 2},
    "generator": {"x": generate(), "steps_per_epoch": 4},
    "dataset": {"x": Batches()},
}[case.data]
held_x = pandas.DataFrame(common.held_x) if case.shuffles else common.held_x
options = {
    "epochs": common.EPOCHS,
    "shuffle": case.data != "generator" and case.shuffles,
    "verbose": 0,
    "callbacks": callbacks,
}
fit(net, **data, **options, validation_data=(held_x, common.held_y), examples=40)
common.finish([array for array in net.get_weights() if array.dtype.kind == "f"], net.predict(common.held_x, verbose=0))
