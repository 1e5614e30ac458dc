"""``pooled`` in a script that runs by hand, and in one that answers a site's worker."""

import dataclasses
import json
import shutil
import subprocess

import numpy as np
import pandas as pd
import pytest
import torch
from safetensors.numpy import save_file

from fl.errors import ConfigError
from fl.metrics.operating_point import OperatingPoint
from fl.policy.owner_policy import OwnerPolicy
from fl.projects.script import calls_pooled
from fl.protocol.operations import CheckData, CompareCalls, Initialise, RunQuery, SendCall
from fl.queries.pooled_values import PooledValues
from fl.runfile import RunConfig
from fl.tasks.script import command
from fl.tasks.script.pooled_calls import call_of
from fl.tasks.script.supplied.fedfleet_script import PooledCall, UsageError, load, pooled
from fl.tasks.trainer import rank_processes
from tests.fl.tasks.script.test_trainer import make_site  # noqa: F401  # a fixture
from tests.support.script_projects import old_python, script, table_of

# ruff: noqa: F811

TABLE = np.array([[1.0, 7.0], [np.nan, 7.0], [4.0, 7.0], [10.0, 7.0]])


def test_by_hand_the_values_are_those_of_numpy():
    found = pooled("a", sum=TABLE, mean_and_std=TABLE, median=TABLE, quantiles=TABLE[:, 0], q=0.25)
    assert found.sum.tolist() == [15, 28]
    assert found.mean.tolist() == [5, 7]
    assert found.std.tolist() == [np.std([1, 4, 10], ddof=1), 0]
    assert found.scale.tolist() == [found.std[0], 1]
    assert found.median.tolist() == [4, 7]
    assert (found.quantiles, found.error["quantiles"]) == (2.5, 0)
    assert pooled("b", counts=["x", None, "y", "x", "z"], classes=["y", "x"]).counts.tolist() == [1, 2]


def test_the_values_fit_their_table_tensor_or_array():
    frame = pd.DataFrame({"age": pd.array([1, None, 4, 10], "Int64"), "smoker": [True, True, False, True]})
    found = pooled("a", median=frame, quantiles=frame, q=[0.5], counts=frame[["smoker"]], classes=[0, 1])
    assert frame.fillna(found.median)["age"].tolist() == [1, 4, 4, 10]
    assert found.quantiles.loc[0.5, "age"] == 4
    assert found.counts.loc["smoker"].tolist() == [1, 3]

    windows = torch.arange(24.0, requires_grad=True).reshape(2, 3, 4)
    centred = windows - pooled("b", mean_and_std=windows, column_axis=1).mean
    assert centred.dtype == torch.float32
    assert centred.mean((0, 2)).tolist() == [0, 0, 0]
    assert pooled("c", median=TABLE.astype(np.float32)).median.dtype == np.float32
    assert pooled("d", sum=np.ma.masked_equal([1, 999, 2], 999)).sum == 3


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({}, "pooled_nothing"),
        ({"sum": 3}, "pooled_rows"),
        ({"sum": TABLE, "groups": [1, 2]}, "pooled_rows"),
        ({"sum": TABLE, "groups": [1, 2, np.nan, 3]}, "pooled_groups"),
        ({"sum": TABLE, "column_axis": 0}, "pooled_axis"),
        ({"sum": np.zeros((2, 5001))}, "pooled_columns"),
        ({"sum": pd.Series(["Kari", "Ola"])}, "pooled_numbers"),
        ({"sum": np.array(["2020-01-01"], "datetime64[D]")}, "pooled_numbers"),
        ({"sum": [1, np.inf]}, "pooled_infinite"),
        ({"quantiles": TABLE}, "pooled_q"),
        ({"quantiles": TABLE, "q": [0.5, 1]}, "pooled_q"),
        ({"counts": [1, 2]}, "pooled_classes"),
        ({"counts": [1, 2], "classes": [1, 1.0]}, "pooled_classes"),
    ],
)
def test_bad_arguments_are_refused_without_quoting_a_value(arguments, problem):
    with pytest.raises(UsageError) as caught:
        pooled("name", **arguments)
    assert caught.value.problem == problem
    assert "Kari" not in str(caught.value)


def entry(array, mean):
    """Return the stored values of ``pooled("scale", mean_and_std=array)``."""
    call = PooledCall("scale", {"mean_and_std": array}, None, None, None, -1).description()
    zeros = [0.0] * len(mean)
    return {"call": call, "values": {"mean": mean, "std": zeros}, "errors": {"mean": zeros, "std": zeros}}


def give(site, values):
    site.worker = dataclasses.replace(site.worker, task=site.worker.task.with_options({"pooled": values}))


def described(site):
    """Return the report with the call of a site that may send unmasked results."""
    return site.succeed(SendCall(sums=tuple(site.succeed(CompareCalls()).report["digests"]))).report


def calling(array):
    call = f'model["slopes"] += pooled("scale", mean_and_std={array}).mean'
    return script(before=f"from fedfleet_script import pooled; import pandas as pd; {call}")


@pytest.mark.parametrize("array", ["train[:, :3]", "train[:0, :3]", "[]"])
def test_stored_values_need_no_data_and_other_values_start_the_script_again(make_site, array):
    site = make_site(calling(array))
    for mean in ([1.0, 2.0, 3.0], [4.0, 5.0, 6.0]):
        give(site, {"scale": entry(np.ones((1, 3)), mean)})
        assert site.succeed(Initialise()).arrays["slopes"].tolist() == mean
    assert site.starts == 2


@pytest.mark.guarantee
def test_a_script_never_falls_back_on_its_own_values_or_uses_those_of_other_columns(make_site):
    site = make_site(calling('pd.DataFrame(train[:, :3], columns=["a", "Kari", "c"])'))
    assert "the model has no values of that name" in site.failure(Initialise())
    give(site, {"scale": entry(pd.DataFrame(np.ones((1, 3)), columns=["a", "b", "c"]), [1.0, 2.0, 3.0])})
    reason = site.failure(Initialise())
    assert "other statistics, columns or classes" in reason
    assert "Kari" not in reason


@pytest.mark.guarantee
def test_a_check_has_no_names_and_the_owners_minimums_and_noise_apply(make_site, tmp_path):
    site = make_site(calling('pd.DataFrame(train[:, :3], columns=["a", "Kari", "c"]), groups=np.arange(40) % 4'))
    assert site.succeed(CheckData()).report["pooled"] is True
    digests = site.succeed(CompareCalls()).report["digests"]
    assert site.succeed(SendCall(sums=tuple(digests[:2]))).report == {"differs": "columns", "name": "scale"}
    query = RunQuery(query=PooledValues(call=call_of(described(site)["call"])).to_options())
    release = site.succeed(query).release
    assert (release.request, release.rows) == ("query pooled values", 40)

    site.worker = dataclasses.replace(site.worker, policy=None, home=tmp_path)
    for table, key in [
        ("data.min_rows = 41\ndata.min_cell = 1", "data.min_rows"),
        ("data.min_cell = 5", "data.min_cell"),
        ("data.min_cell = 1\nprivacy = { required = true, epsilon = 1.0 }", "privacy"),
    ]:
        (tmp_path / "policy.toml").write_text(f'version = 3\nsecagg.unmasked = "allow"\n{table}\n')
        for operation in (query, CompareCalls(), SendCall(sums=tuple(digests))):
            assert key in site.ask(operation).failure.reason
        assert "pooled" not in site.ask(CheckData()).report
    assert OwnerPolicy.read(tmp_path).needs_noise


@pytest.mark.guarantee
def test_without_a_permission_a_site_neither_sends_a_digest_nor_confirms_a_right_guess(make_site):
    site = make_site(calling('pd.DataFrame(train[:, :3], columns=["a", "Kari", "c"])'))
    digests = tuple(site.succeed(CompareCalls()).report["digests"])
    site.worker = dataclasses.replace(site.worker, policy=OwnerPolicy())
    assert "secagg.unmasked" in site.ask(CompareCalls()).failure.reason
    assert site.succeed(SendCall(sums=digests)).report == {"differs": "name", "name": ""}


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        (script(inside='import fedfleet_script; fedfleet_script.pooled("a", sum=train)'), "after its loop has begun"),
        (script(before='from fedfleet_script import pooled; [pooled("a", sum=train) for _ in "12"]'), "of its own"),
    ],
    ids=["late", "twice"],
)
def test_a_late_or_repeated_call_is_refused(make_site, source, problem):
    site = make_site(source)
    give(site, "own")
    assert problem in site.failure()


def test_classes_of_an_array_without_rows_are_no_malformed_message(make_site):
    site = make_site(script(before='from fedfleet_script import pooled; pooled("a", counts=[], classes=[])'))
    assert "an array without rows" in site.failure(CheckData())


RANKS = """\
import os, sys
import numpy as np, torch
from fedfleet_script import pooled, rounds
rows = np.load(sys.argv[2] + "/table.npy")
rank = int(os.environ["RANK"])
mean = pooled("scale", mean_and_std=ROWS).mean
torch.distributed.init_process_group("gloo")
for epoch in rounds({"mean": mean}, examples=len(rows)):
    pass
"""


@pytest.mark.extended
def test_ranks_wait_in_a_call_together_and_count_the_sites_rows_once(make_site):
    site = make_site(RANKS.replace("ROWS", "np.roll(rows, rank, 0)"), torchrun=True)
    with rank_processes.allowed(2):
        query = PooledValues(call=call_of(described(site)["call"]))
        numbers = site.succeed(RunQuery(query=query.to_options())).arrays[query.kind].astype(np.int64)
        mean = [it.mean for it in query.decode(numbers, {})["mean_and_std"].distributions.values()]
        give(site, {"scale": entry(table_of("north"), mean)})
        model = site.succeed(Initialise()).arrays
    assert query.examples(numbers)[0] == 45
    np.testing.assert_allclose(model["mean"], table_of("north").mean(0), rtol=1e-6)


@pytest.mark.extended
def test_ranks_with_different_data_are_refused(make_site):
    site = make_site(RANKS.replace("ROWS", "rows[rank::2]"), torchrun=True)
    give(site, "own")
    with rank_processes.allowed(2):
        assert "ranks pass different data" in site.failure(Initialise())


def test_load_returns_the_values_and_the_threshold(tmp_path):
    header = OperatingPoint(threshold=-1.0, probability=0.27, metric="sensitivity", target=0.85).as_header()
    header["fedfleet.task"] = json.dumps({"pooled": {"scale": entry(TABLE, [1.5, None])}})
    save_file({"w": np.ones(1, np.float32)}, tmp_path / "model.safetensors", header)
    loaded = load({"w": np.zeros(1)}, tmp_path / "model.safetensors")
    np.testing.assert_array_equal(loaded["scale"].mean, [1.5, np.nan])
    assert (loaded.threshold, loaded.probability) == (-1.0, 0.27)


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("from fedfleet_script import pooled as statistics", True),
        ("import fedfleet_script as fs\nfs.pooled('a', sum=x)", True),
        ("from fedfleet_script import *\npooled('a', sum=x)", True),
        ("import fedfleet_script\ndef pooled(outputs): return outputs.pooled\npooled(x)", False),
    ],
)
def test_only_a_project_that_names_the_function_is_asked_for_its_calls(source, is_found):
    assert calls_pooled({"train.py": b"import helpers", "helpers.py": source.encode()}) is is_found


def test_a_run_file_cannot_set_the_values():
    with pytest.raises(ConfigError, match="pooled"):
        RunConfig.from_dict({"task": {"name": "train.py", "pooled": "own"}})


@pytest.mark.extended
@pytest.mark.download
def test_the_one_file_pools_with_python_3_8(tmp_path):
    shutil.copy(command.SUPPLIED / "fedfleet_script.py", tmp_path)
    code = "from fedfleet_script import pooled; print(pooled('a', median=[[1, 2], [3, None]]).median.tolist())"
    done = subprocess.run([old_python("3.8"), "-c", code], cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout == "[2.0, 2.0]\n"
