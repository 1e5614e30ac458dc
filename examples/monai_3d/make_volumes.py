"""Write synthetic CT volumes with one lesion each: public/ for pretraining, and hospitals/ with noisier scanners."""

from pathlib import Path

import nibabel
import numpy as np

SIZE = 24
VALIDATION_VOLUMES = 12
SCANNERS = {
    "public": (16, 40, 5),
    "hospitals/basel": (12, 30, 40),
    "hospitals/ghent": (16, 50, 45),
    "hospitals/oslo": (20, 70, 50),
}
"""The number of training volumes, and the mean and standard deviation of healthy tissue in Hounsfield units."""


def write_case(directory, number, generator, tissue_hu, noise_hu):
    voxels = np.moveaxis(np.indices((SIZE, SIZE, SIZE)), 0, -1)
    centre = generator.uniform(8, SIZE - 8, 3)
    radii = generator.uniform(4, 7, 3)
    label = np.linalg.norm((voxels - centre) / radii, axis=-1) < 1
    image = generator.normal(tissue_hu, noise_hu, label.shape) + 70 * label
    for folder, volume in {"images": image, "labels": label}.items():
        path = directory / folder / f"case_{number:02}.nii.gz"
        path.parent.mkdir(parents=True, exist_ok=True)
        nibabel.save(nibabel.Nifti1Image(volume.astype(np.int16), np.eye(4)), path)


def main(directory):
    generator = np.random.default_rng(1)
    for name, (count, tissue_hu, noise_hu) in SCANNERS.items():
        for number in range(count + VALIDATION_VOLUMES):
            part = "train" if number < count else "val"
            write_case(directory / name / part, number, generator, tissue_hu, noise_hu)


if __name__ == "__main__":
    main(Path(__file__).parent)
