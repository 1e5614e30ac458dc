import pytest

from tests.support import members
from tests.support.site_backups import Sites


@pytest.fixture
def sites(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "400")
    centre = members.make_centre(tmp_path / "server")
    centre.refresh()
    with members.running_gateway(centre) as port:
        yield Sites(centre, port, tmp_path, capsys)
