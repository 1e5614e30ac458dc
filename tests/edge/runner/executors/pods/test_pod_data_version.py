"""With task pods, only a pod can tell whether a stored reply still matches the data."""

import contextlib

import numpy as np
import pytest

from fl.tasks.builtin.digits import Digits
from tests.edge.runner.state.test_stored_reply import train
from tests.support.local_pods import LocalPods
from tests.support.runner import sites

pytestmark = pytest.mark.extended


def test_a_kept_reply_is_repeated_only_while_a_pod_finds_the_same_files(tmp_path, monkeypatch):
    (data := tmp_path / "data").mkdir()
    Digits().write_shard(None, np.arange(100), data)
    with contextlib.closing(LocalPods(tmp_path / "pods")) as pods, sites(tmp_path) as make_site:
        monkeypatch.setenv("KUBECONFIG", str(pods.kubeconfig))
        site = make_site(pods=pods.config_for(tmp_path / "site-0"), data_dir=str(data))
        (site.home / "secagg").mkdir(exist_ok=True)
        first = train(site, "run", sleep_s=3)
        assert isinstance(first, float)
        assert train(site, "run", sleep_s=3) == first
        (data / "notes.txt").write_text("changed")
        again = train(site, "run", sleep_s=3)
        assert isinstance(again, float)
        assert again != first
