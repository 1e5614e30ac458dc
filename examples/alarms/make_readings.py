"""Writes synthetic readings of pumps at four plants, and windows of a further pump to predict on."""

from pathlib import Path

import numpy as np

PLANTS = {"bergen": (12, 0.0), "graz": (12, 0.6), "porto": (8, -0.5), "tampere": (12, 0.3)}
"""The number of pumps, and how far the plant's load is from the usual one."""
EXTERNAL = "tampere"
LENGTH = 24
LEVELS = np.array([2.5, 65.0, 4200.0])  # vibration in mm/s, temperature in °C, pressure in hPa
SWINGS = np.array([0.4, 6.0, 350.0])


def windows(random: np.random.Generator, load: float, wear: np.ndarray) -> np.ndarray:
    """Return one window for each degree of wear. A worn bearing adds a fast vibration, and some heat."""
    count = len(wear)
    steps = np.arange(LENGTH)
    cycle = np.sin(2 * np.pi * steps / LENGTH + random.uniform(0, 2 * np.pi, (count, 1)))
    level = load + random.normal(0, 0.4, (count, 1))
    readings = np.stack([level + cycle, level + 0.5 * cycle, level - cycle], axis=2)
    readings += random.normal(0, 0.25, readings.shape)
    readings[:, :, 0] += wear[:, None] * np.sin(2 * np.pi * steps / 3)
    readings[:, :, 1] += 0.5 * wear[:, None]
    return (LEVELS + SWINGS * readings).astype(np.float32)


def write(file: Path, random: np.random.Generator, plant: str, per_pump: int, faulty_share: float) -> None:
    num_pumps, load = PLANTS[plant]
    is_faulty = random.random(num_pumps * per_pump) < faulty_share
    pumps = np.repeat(np.arange(num_pumps), per_pump)
    wear = is_faulty * random.uniform(0.1, 0.9, len(pumps))
    np.savez(file, windows=windows(random, load, wear), is_faulty=is_faulty, pumps=pumps)


def main() -> None:
    root = Path(__file__).parent
    random = np.random.default_rng(1)
    for plant in PLANTS:
        directory = root / "plants" / plant
        directory.mkdir(parents=True, exist_ok=True)
        has_history = plant != EXTERNAL
        write(directory / "spring.npz", random, plant, 10 * has_history, 0.0)
        write(directory / "summer.npz", random, plant, 40 * has_history, 0.0)
        write(directory / "autumn.npz", random, plant, 100, 0.15)
    np.save(root / "today.npy", windows(random, 0.0, np.array([0, 0, 0.9, 0])))
    print(f"wrote {len(PLANTS)} plants to {root / 'plants'}")


if __name__ == "__main__":
    main()
