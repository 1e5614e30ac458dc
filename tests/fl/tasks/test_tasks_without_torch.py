"""The server needs no torch, and code that needs it raises a clear error."""

import subprocess
import sys
import textwrap

CODE = """
    import sys

    for name in ("torch", "sklearn", "PIL", "pyarrow", "pynvml"):
        sys.modules[name] = None  # makes the import fail

    import numpy as np

    import fl.commands.task
    import fl.tasks.trainer.loop
    from fl.errors import TaskError
    from fl.tasks import Site, TrainingConfig, available, create
    from fl.tasks.trainer.loop import centralised, evaluate, initial_arrays, train
    from fl.data.partitioning import split

    assert len(available()) == 10
    split(np.arange(10) % 2, 2, "dirichlet", 1)
    tasks = {
        "digits": create("digits", {}),
        "tabular": create("tabular", {"target": "a", "columns": ["b"], "path": "x.csv"}),
        "images": create("images", {"classes": ["a", "b"], "path": "."}),
    }
    for task in tasks.values():
        for action in (
            lambda: initial_arrays(task, 1),
            lambda: train(task, {}, Site("a"), TrainingConfig(), seed=1),
            lambda: evaluate(task, {}, [], TrainingConfig()),
            lambda: centralised(task, TrainingConfig(), epochs=1, seed=1),
            task.model,
        ):
            try:
                action()
            except TaskError as error:
                assert error.message == "torch is not installed here"
                assert error.hint.startswith("pip install torch scikit-learn pillow pyarrow ")
            else:
                raise AssertionError("trained without torch")
    try:
        tasks["tabular"].labels(None)
    except TaskError as error:
        assert error.message == "pyarrow is not installed here", error
    else:
        raise AssertionError("read a table without pyarrow")
"""


def test_tasks_are_described_and_divided_without_torch_and_trained_only_with_it():
    done = subprocess.run([sys.executable, "-c", textwrap.dedent(CODE)], capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stderr


def test_importing_tasks_does_not_import_torch():
    code = "import fl.tasks.trainer.loop, fl.commands.task, sys; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], timeout=110).returncode == 0
