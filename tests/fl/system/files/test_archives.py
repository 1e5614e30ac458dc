"""The archives of the centre's and the sites' backups."""

import io
import subprocess

import numpy as np
import pytest

from fl.errors import ConfigError
from fl.system.files import archives

WEIGHTS = np.random.default_rng(0).standard_normal(1 << 19, dtype=np.float32).tobytes()
TEXT = b'{"event": "round_committed"}\n' * 100_000


def pack(**files):
    stream = io.BytesIO()
    with archives.packing(stream) as tar:
        for name, content in files.items():
            archives.add_bytes(tar, name, content)
    return stream.getvalue()


def test_weights_are_stored_and_text_is_compressed():
    assert len(WEIGHTS) * 0.98 < len(pack(before=TEXT, weights=WEIGHTS, after=TEXT)) < len(WEIGHTS) * 1.25


def test_the_systems_tar_unpacks_an_archive(tmp_path):
    files = {"before": TEXT, "empty": b"", "weights": WEIGHTS, "after": TEXT}
    subprocess.run(["tar", "-xzf", "-", "-C", tmp_path], input=pack(**files), check=True)
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == files


@pytest.mark.parametrize("flaw", ["changed", "truncated"])
def test_damage_in_stored_weights_is_noticed(tmp_path, flaw):
    content = bytearray(pack(weights=WEIGHTS))
    if flaw == "changed":
        content[len(content) // 3] ^= 1
    else:
        del content[-10:]
    with pytest.raises(ConfigError), archives.unpacking(io.BytesIO(content), "damaged") as tar:
        archives.extract(tar, tmp_path, "archive", hint="")
