"""Loaders of NIfTI volumes: random patches for training, and whole volumes for validation."""

from lesions.config import CONFIG
from monai import transforms
from monai.data import DataLoader, Dataset

KEYS = ("image", "label")


def list_cases(directory):
    images = sorted((directory / "images").glob("*.nii.gz"))
    return [{"image": image, "label": directory / "labels" / image.name} for image in images]


def preprocessing():
    low, high = CONFIG["data"]["window_hu"]
    return [
        transforms.LoadImaged(KEYS, ensure_channel_first=True),
        transforms.ScaleIntensityRanged("image", low, high, b_min=0.0, b_max=1.0, clip=True),
    ]


def training_loader(directory):
    settings = CONFIG["data"]
    augmentation = [
        transforms.RandCropByPosNegLabeld(KEYS, "label", settings["patch_size"], num_samples=2),
        transforms.RandFlipd(KEYS, prob=0.5, spatial_axis=0),
    ]
    dataset = Dataset(list_cases(directory / "train"), transforms.Compose(preprocessing() + augmentation))
    return DataLoader(dataset, batch_size=settings["batch_size"], shuffle=True, num_workers=settings["num_workers"])


def validation_loader(directory):
    dataset = Dataset(list_cases(directory / "val"), transforms.Compose(preprocessing()))
    return DataLoader(dataset, batch_size=1, num_workers=CONFIG["data"]["num_workers"])
