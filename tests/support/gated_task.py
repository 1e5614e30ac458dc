"""The digits task with a gate at each site. It is bundled with a run, so it imports no test code."""

import time

from fl.tasks.builtin.digits import Digits


class Gated(Digits):
    def train_data(self, site):
        folder = site.data_dir.parent / "gate"
        began = time.monotonic()
        while time.monotonic() < began + float((folder / "pause").read_text()):
            time.sleep(0.1)
        number = len(list(folder.glob("passed-*"))) + 1
        (folder / f"reached-{number}").touch()
        while number > int((folder / "limit").read_text()):
            time.sleep(0.02)
        while True:
            try:
                (folder / f"passed-{number}").touch(exist_ok=False)
            except FileExistsError:  # another execution of the same message, which the count must show
                number += 1
            else:
                return super().train_data(site)
