"""Divide scikit-learn's handwritten digits (Alpaydin and Kaynak, UCI) among three clinics."""

from pathlib import Path

import numpy as np
from sklearn.datasets import load_digits

SHARES = {"north": 0.5, "south": 0.3, "west": 0.2}


def main(directory):
    digits = load_digits()
    images = (digits.images / 16).astype(np.float32)
    generator = np.random.default_rng(0)
    clinics = generator.choice(list(SHARES), len(images), p=list(SHARES.values()))
    is_test = generator.random(len(images)) < 0.2
    for clinic in SHARES:
        folder = Path(directory, "clinics", clinic)
        folder.mkdir(parents=True, exist_ok=True)
        for name, in_part in (("train", ~is_test), ("test", is_test)):
            chosen = in_part & (clinics == clinic)
            np.savez(folder / f"{name}.npz", images=images[chosen], labels=digits.target[chosen].astype(np.int64))


if __name__ == "__main__":
    main(Path(__file__).parent)
