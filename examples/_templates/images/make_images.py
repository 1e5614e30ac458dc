"""Write surfaces/: 240 synthetic images of a surface that is clean, scratched or stained."""

from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw


def main(directory: Path) -> None:
    generator = np.random.default_rng(1)
    for name in ("clean", "scratched", "stained"):
        (directory / "surfaces" / name).mkdir(parents=True, exist_ok=True)
        for number in range(80):
            image = Image.fromarray(generator.normal(generator.uniform(140, 180), 12, (32, 32)).astype(np.uint8))
            start, end, size = generator.integers([0, 0, 4], [22, 22, 10]).tolist()
            if name == "scratched":
                ImageDraw.Draw(image).line((start, 2, end, 29), fill=80)
            if name == "stained":
                ImageDraw.Draw(image).ellipse((start, end, start + size, end + size), fill=80)
            image.save(directory / "surfaces" / name / f"{number:02}.png")


if __name__ == "__main__":
    main(Path(__file__).parent)
