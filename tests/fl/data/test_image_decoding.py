"""Real-world image files decode like clean ones, or raise an error that names the cause."""

import logging
import struct
import unicodedata
import zlib

import numpy as np
import pytest
from PIL import Image

from fl.data.images import dicom
from fl.data.images.decoding import decode
from fl.errors import ConfigError, TaskError
from fl.tasks import Site, create
from tests.support.images import saved, scan

SIZE = 16
GREY = np.random.default_rng(5).integers(0, 256, (SIZE, SIZE)).astype(np.uint8)
COLOUR = np.random.default_rng(6).integers(0, 256, (SIZE, SIZE, 3)).astype(np.uint8)
CLASSES = ["gutartig", "bösartig"]


def grey(path, **options):
    return decode(path, SIZE, 1, **options)[0]


def refused(action):
    with pytest.raises(TaskError) as caught:
        action()
    assert caught.value.public
    return f"{caught.value.message}; {caught.value.hint}"


# ---- values ----


@pytest.mark.parametrize(
    ("name", "values", "window"),
    [
        ("a.png", GREY.astype(np.uint16) * 257, None),
        ("a.tif", GREY.astype(np.uint16) * 257, None),
        ("twelve bits.png", GREY.astype(np.uint16) * 16, [0, 4080]),
        ("one.tiff", GREY.astype(np.float32) / 255, None),
        ("hounsfield.tif", GREY.astype(np.float32) * 4 - 500, [-500, 520]),
        ("signed.tif", GREY.astype(np.int32) * 4 - 500, [-500, 520]),
        ("eight bits.png", GREY, [0, 4095]),
    ],
)
def test_any_bit_depth_decodes_like_the_8_bit_image(tmp_path, name, values, window):
    assert np.array_equal(grey(saved(tmp_path / name, values), window=window), GREY)


@pytest.mark.parametrize("kind", [np.float32, np.int32])
def test_values_without_a_defined_window_are_refused_with_their_range(tmp_path, kind):
    path = saved(tmp_path / "a.tif", np.arange(-5, 251).reshape(16, 16).astype(kind))
    assert "from -5 to 250" in refused(lambda: decode(path, SIZE, 1))
    assert "task.window = [LOW, HIGH]" in refused(lambda: decode(path, SIZE, 1))


@pytest.mark.parametrize("name", ["a.png", "a.tif", "a.webp"])
def test_exif_orientation_is_applied(tmp_path, name):
    turned = {3: COLOUR[::-1, ::-1], 6: np.rot90(COLOUR, 1), 8: np.rot90(COLOUR, -1), 2: COLOUR[:, ::-1]}
    for orientation, values in turned.items():
        exif = Image.Exif()
        exif[0x0112] = orientation
        path = saved(
            tmp_path / name, np.ascontiguousarray(values), exif=exif, **{"lossless": True} if "webp" in name else {}
        )
        assert np.array_equal(decode(path, SIZE, 3), COLOUR.transpose(2, 0, 1)), orientation


def test_transparent_pixels_show_the_configured_background(tmp_path):
    alpha = np.full((SIZE, SIZE, 1), 255, np.uint8)
    opaque = saved(tmp_path / "opaque.png", np.concatenate([COLOUR, alpha], axis=2))
    assert np.array_equal(decode(opaque, SIZE, 3, ground="white"), COLOUR.transpose(2, 0, 1))
    alpha[:8] = 0
    rgba = saved(tmp_path / "half.png", np.concatenate([COLOUR, alpha], axis=2))
    palette = tmp_path / "palette.gif"
    Image.open(rgba).save(palette)
    both = saved(tmp_path / "grey.png", np.concatenate([GREY[..., None], alpha], axis=2))
    for path in (rgba, palette, both):
        assert not decode(path, SIZE, 3)[:, :8].any()
        assert (decode(path, SIZE, 3, ground="white")[:, :8] == 255).all()
        assert decode(path, SIZE, 3)[:, 8:].any()


def png_header(width, height):
    chunk = b"IHDR" + struct.pack(">IIBBBBB", width, height, 8, 0, 0, 0, 0)
    return (
        b"\x89PNG\r\n\x1a\n"
        + struct.pack(">I", 13)
        + chunk
        + struct.pack(">I", zlib.crc32(chunk))
        + b"\0\0\0\x09IDAT"
        + bytes(13)
    )


@pytest.mark.parametrize("limit", [Image.MAX_IMAGE_PIXELS, None])
def test_a_ten_gigapixel_image_is_refused_before_it_is_decoded(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", limit)
    path = tmp_path / "slide.png"
    path.write_bytes(png_header(100_000, 100_000))
    assert "slide.png has more than 178 million pixels; split it into tiles" in refused(lambda: decode(path, 8, 3))


# ---- folders ----


def folders(root, names=CLASSES, number=5):
    """Write the same number of distinct images for each class."""
    for label, name in enumerate(names):
        for place in range(number):
            saved(root / name / f"{place}.png", np.full((8, 8), 20 * place + 100 * label, np.uint8))
    return root


def values(root, **options):
    """Return a site's images and classes, for training and for evaluation."""
    task = create("images", {"classes": CLASSES, "size": 8, "channels": 1, **options})
    site = Site("a", data_dir=root)
    return [[(image[0, 0, 0].item(), label) for image, label in data]
            for data in (task.train_data(site), task.evaluation_data(site))]  # fmt: skip


def test_os_specific_names_and_system_files_do_not_change_the_listing(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    clean = values(folders(tmp_path / "clean"))
    for name, names in {
        "from a Mac": [unicodedata.normalize("NFD", name) for name in CLASSES],
        "from Windows": ["Gutartig", "BÖSARTIG"],
        "with a space at the end": ["gutartig ", "bösartig"],
        "zip/in a folder of its own": CLASSES,
    }.items():
        folders(tmp_path / name, names)
        assert values((tmp_path / name).parent if "zip" in name else tmp_path / name) == clean, name
    assert "skipped" not in caplog.text

    mixed = folders(tmp_path / "mixed")
    for leftover in ("__MACOSX/gutartig/._1.png", "gutartig/._1.png", "gutartig/@eaDir/1.png/SYNOPHOTO_THUMB_M.png",
                     "bösartig/Thumbs.db", ".DS_Store", "#recycle/old.png", "$RECYCLE.BIN/a.png"):  # fmt: skip
        (mixed / leftover).parent.mkdir(parents=True, exist_ok=True)
        (mixed / leftover).write_text("not an image")
    (mixed / "gutartig" / "befunde.docx").write_text("text")
    assert values(mixed) == clean
    assert "10 images; skipped: 4 system file(s), 1 .docx" in caplog.text


def test_images_may_be_nested_and_a_shard_keeps_their_paths(tmp_path):
    root = folders(tmp_path / "site")
    saved(root / "gutartig" / "P1" / "left" / "0.png", GREY)
    task = create("images", {"classes": CLASSES, "size": 8})
    assert task.labels(root).tolist() == [0] * 6 + [1] * 5
    (tmp_path / "shard").mkdir()
    task.write_shard(root, np.array([0, 5]), tmp_path / "shard")
    found = [str(path.relative_to(tmp_path / "shard")) for path in (tmp_path / "shard").rglob("*.png")]
    assert sorted(found) == ["gutartig/0.png", "gutartig/P1/left/0.png"]


def test_class_folders_ignore_case_unless_the_run_file_distinguishes_them(tmp_path):
    for name in ("Ill", "ill"):
        saved(tmp_path / "site" / name / "0.png", GREY)
    one = create("images", {"classes": ["well", "ill"]})
    assert one.labels(tmp_path / "site").tolist() == [1, 1]
    (tmp_path / "shard").mkdir()
    one.write_shard(tmp_path / "site", np.array([0, 1]), tmp_path / "shard")
    assert len(one.labels(tmp_path / "shard")) == 2
    assert create("images", {"classes": ["Ill", "ill"]}).labels(tmp_path / "site").tolist() == [0, 1]


def test_the_error_for_a_site_without_images_lists_the_skipped_files(tmp_path):
    (tmp_path / "gutartig").mkdir()
    (tmp_path / "gutartig" / "IMG_0001.HEIC").write_text("of a telephone")
    assert "where 1 .heic were skipped" in refused(lambda: values(tmp_path))


# ---- people ----


@pytest.mark.parametrize(
    ("group", "name"),
    [("folder", "P{person}/{visit}.png"), ("^P[0-9]+", "P{person}_{visit}.png"), ("_(.+)[.]", "{visit}_{person}.png")],
)
def test_a_patients_images_stay_together_in_every_split(tmp_path, group, name):
    for person in range(10):
        for visit in range(4):  # the left eye is ill, the right one well
            place = CLASSES[visit % 2] + "/" + name.format(person=person, visit=visit)
            saved(tmp_path / place, np.full((8, 8), 20 * person, np.uint8))
    training, evaluation = ({value for value, _ in part} for part in values(tmp_path, group=group))
    assert (len(training), len(evaluation), len(training | evaluation)) == (8, 2, 10)
    people = create("images", {"classes": CLASSES, "group": group}).example_groups(tmp_path)
    assert [np.sum(people == person) for person in np.unique(people)] == [4] * 10


def test_an_image_without_a_patient_and_invalid_options_are_refused(tmp_path):
    root = folders(tmp_path)
    assert "0.png is not in a patient's folder" in refused(lambda: values(root, group="folder"))
    assert "0.png has no '^P' in its name" in refused(lambda: values(root, group="^P"))
    for options, words in [
        ({"group": "("}, "not a regular expression"),
        ({"window": [5, 5]}, "must be a lower and a higher value"),
        ({"window": [1]}, "must be a lower and a higher value"),
        ({"ground": "green"}, "not an allowed value"),
    ]:
        with pytest.raises(ConfigError, match=words):
            create("images", {"classes": CLASSES, **options})


# ---- DICOM ----


DEEP = GREY.astype(np.uint16) * 16


@pytest.mark.parametrize(
    ("pixels", "tags", "window"),
    [
        (GREY, {}, None),
        (DEEP, {"BitsStored": 12, "HighBit": 11}, [0, 4080]),
        (DEEP, {"WindowCenter": 2040.5, "WindowWidth": 4081}, None),
        (DEEP, {"WindowCenter": 2040, "WindowWidth": 4080, "VOILUTFunction": "LINEAR_EXACT"}, None),
        (DEEP, {"RescaleIntercept": -1000, "RescaleSlope": 1, "WindowCenter": 1040.5, "WindowWidth": 4081}, None),
        (DEEP, {"RescaleIntercept": -1000, "RescaleSlope": 1}, [-1000, 3080]),
        (DEEP.astype(np.int16) - 1000, {"WindowCenter": 1040.5, "WindowWidth": 4081}, None),
        (255 - GREY, {"PhotometricInterpretation": "MONOCHROME1"}, None),
    ],
)
def test_the_dicom_greyscale_pipeline_is_applied(tmp_path, pixels, tags, window):
    found = grey(scan(tmp_path / "a.dcm", pixels, **tags), window=window).astype(int)
    assert np.abs(found - GREY).max() <= (0 if pixels.dtype == np.uint8 else 1)


def test_dicom_files_are_detected_without_a_suffix_and_may_be_in_colour(tmp_path):
    for name in ("IM0001", "1.2.840.10008.17"):
        path = scan(tmp_path / "gutartig" / name, COLOUR)
        assert np.array_equal(decode(path, SIZE, 3), COLOUR.transpose(2, 0, 1))
    assert create("images", {"classes": CLASSES}).labels(tmp_path).tolist() == [0, 0]


def test_unreadable_dicom_files_raise_specific_errors(tmp_path, monkeypatch):
    pytest.importorskip("pydicom")
    from pydicom.uid import JPEGLSLossless

    def says(**tags):
        return refused(lambda: decode(scan(tmp_path / "gutartig" / "a.dcm", GREY, **tags), SIZE, 1))

    assert "a.dcm has 40 frames; set task.frames" in says(NumberOfFrames=40)
    assert "more than 178 million pixels" in says(Rows=60_000, Columns=60_000)
    from pydicom.encaps import encapsulate

    compressed = says(syntax=JPEGLSLossless, content=encapsulate([b"\xff\xd8" + bytes(30)]))
    assert "which is JPEG-LS Lossless Image Compression" in compressed
    assert "pip install pylibjpeg" in compressed
    (tmp_path / "gutartig" / "a.dcm").write_bytes(bytes(128) + b"DICM")
    assert "a DICOM file without an image" in refused(lambda: decode(tmp_path / "gutartig" / "a.dcm", SIZE, 1))

    monkeypatch.setattr(dicom.importlib.util, "find_spec", lambda name: None if name == "pydicom" else name)
    missing = refused(lambda: values(tmp_path))
    assert "a.dcm is a DICOM file, and pydicom is not installed here; pip install pydicom" in missing
