"""Write plants/: synthetic hourly readings of a pump at each of three plants, as temperature, load and vibration."""

from pathlib import Path

import numpy as np

HOURS = {"bergen": 9000, "graz": 15000, "ulm": 6000}


def main(directory: Path) -> None:
    generator = np.random.default_rng(1)
    for plant, hours in HOURS.items():
        daily = np.sin(2 * np.pi * (np.arange(hours) / 24 + generator.random()))
        load = generator.uniform(0.8, 1.2) * daily + generator.normal(0, 0.5, hours)
        temperature = np.convolve(load, [0, 0, 0, 0.4, 0.3, 0.2, 0.1])[:hours]  # follows the load with a delay
        readings = np.stack([temperature, load, np.abs(load)], 1) + generator.normal(0, 0.05, (hours, 3))
        (directory / "plants" / plant).mkdir(parents=True, exist_ok=True)
        np.save(directory / "plants" / plant / "pump.npy", readings.astype("float32"))


if __name__ == "__main__":
    main(Path())
