"""A 3-D U-Net that scores each voxel as background or lesion, and its loss."""

from lesions.config import CONFIG
from monai.losses import DiceCELoss
from monai.networks.nets import UNet


def build_network():
    return UNet(spatial_dims=3, in_channels=1, out_channels=2, **CONFIG["network"])


def build_loss():
    return DiceCELoss(include_background=False, to_onehot_y=True, softmax=True)
