"""``make install`` passes pip's index settings to uv."""

import runpy
from pathlib import Path

SCRIPT = Path(__file__).parents[1] / ".ci/install.py"


def test_uv_takes_packages_from_where_pip_does():
    listed = (
        ":env:.find-links='/mine'\n"
        "global.extra-index-url='https://one.test/simple\\nhttps://two.test/simple'\n"
        "global.find-links='/all /others'\n"
        "global.timeout='60'\n"
    )
    assert runpy.run_path(str(SCRIPT))["settings_for_uv"](listed) == {
        "UV_INDEX_STRATEGY": "unsafe-best-match",
        "UV_FIND_LINKS": "/mine",
        "UV_INDEX": "https://one.test/simple https://two.test/simple",
    }
