"""Restoring file modes after the kubelet has applied another ``fsGroup``."""

from fl.system.files import read_secret
from fl.system.files.modes import restore_modes


def test_keys_are_private_again_and_nothing_behind_a_link_changes(tmp_path):
    keys = tmp_path / "home/keys"
    shared = tmp_path / "shared"
    for directory in (keys, shared):
        directory.mkdir(parents=True)
        directory.chmod(0o2770)
        (directory / "key").write_text("secret")
        (directory / "key").chmod(0o660)
    (keys / "directory").symlink_to(shared)
    (keys / "file").symlink_to(shared / "key")
    restore_modes(keys.parent)
    assert read_secret(keys / "key") == "secret"
    assert [path.stat().st_mode & 0o777 for path in (keys, shared, shared / "key")] == [0o700, 0o770, 0o660]
    assert restore_modes(keys.parent) == []
