"""Write clinics/: synthetic scans of three clinics, each with a mask of its lesion. The clinics' scanners differ."""

from pathlib import Path

import numpy as np
from PIL import Image

SIZE = 32
CLINICS = {"bergen": (60, 0.2), "graz": (80, 0.3), "ulm": (40, 0.4)}
"""The number of scans, and the brightness of healthy tissue."""


def main(directory: Path) -> None:
    generator = np.random.default_rng(1)
    rows, columns = np.mgrid[:SIZE, :SIZE]
    for clinic, (count, brightness) in CLINICS.items():
        for number in range(count):
            (row, column), (height, width) = generator.uniform(8, SIZE - 8, 2), generator.uniform(3, 8, 2)
            mask = ((rows - row) / height) ** 2 + ((columns - column) / width) ** 2 < 1
            scan = brightness + 0.25 * mask + generator.normal(0, 0.08, mask.shape)
            for folder, pixels in {"images": scan.clip(0, 1), "masks": mask}.items():
                path = directory / "clinics" / clinic / folder / f"{number:02}.png"
                path.parent.mkdir(parents=True, exist_ok=True)
                Image.fromarray((255 * pixels).astype(np.uint8)).save(path)


if __name__ == "__main__":
    main(Path(__file__).parent)
