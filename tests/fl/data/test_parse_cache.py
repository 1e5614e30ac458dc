import os

from fl.data.tables import parse_cache
from fl.data.tables.files import open_table


def test_an_edit_that_keeps_the_size_and_the_times_is_read(tmp_path):
    path = tmp_path / "rows.csv"
    with parse_cache.using(entries := {}):
        for value in (1.5, 2.5):
            path.write_text(f"a,b\n{value},7\n3.5,8\n")
            os.utime(path, (0, 0))
            assert open_table(path, ["a"], numbers=["a"]).numbers("a").tolist() == [value, 3.5]
        assert len(entries) == 1
        assert open_table(path, ["b"], numbers=["b"]).numbers("b").tolist() == [7, 8]
