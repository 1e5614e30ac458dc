"""Images keep their content, or a refusal or warning names the setting that preserves it."""

import json
import re

import numpy as np
import pytest
from PIL import Image
from PIL.TiffImagePlugin import AppendingTiffWriter

from fl import cli
from fl.data import data_warnings
from fl.data.images import checks, decoding
from fl.data.images.decoding import load
from fl.errors import ConfigError, FaultError, TaskError
from fl.tasks import Site, create
from tests.support.images import examples, levels_of, pages, png16, saved, scan, tiff

SIZE = 16
TWELVE = np.random.default_rng(1).integers(0, 4096, (SIZE, SIZE, 3)).astype(np.uint16)
GREY = TWELVE[..., 0]
HOUNSFIELD = {"Modality": "CT", "RescaleSlope": 1, "RescaleIntercept": -1024}


def images(**options):
    return create("images", {"classes": ["ill", "well"], "size": SIZE, "channels": 1, "width": 8, **options})


def warned(root, **options):
    """The warnings of merely listing a site's data. Their public forms name no file."""
    with data_warnings.collect() as found:
        images(**options).evaluation_data(Site("a", root))
    for warning in found:
        assert not re.search(rf"{re.escape(root.name)}|\.(png|tif|dcm|gif)", warning.public)
        assert "task." in warning.public
    return [warning.message for warning in found]


def refused(root, **options):
    """The fault of listing a site's data, which is only a warning where records are hidden."""
    with pytest.raises(FaultError) as caught:
        warned(root, **options)
    with data_warnings.hiding_records(is_hidden=True):
        assert warned(root, **options) == [caught.value.message_with_hint]
    return caught.value.message_with_hint


def at_centre(root, **options):
    return levels_of(images(centre=str(root), **options).centre_data())


def close(found, expected):
    return np.allclose(found, expected, rtol=0, atol=1e-3)


# ---- bit depth ----


def head_ct(root, **tags):
    """Six slices of air and brain; those of the class ill have a bleed of +45 HU."""
    for number in range(6):
        units = np.random.default_rng(number).normal(30, 3, (SIZE, SIZE))
        units[:3] = -1000
        units[6:10, 6:10] += 45 * (number < 3)
        scan(root / ("ill" if number < 3 else "well") / f"{number}.dcm", (units + 1024).astype(np.int16), **tags)
    return root


def test_ct_without_a_window_keeps_the_bleed_and_warns_until_a_window_is_set(tmp_path):
    root = head_ct(tmp_path, **HOUNSFIELD)
    inputs = [inputs[0].numpy() for inputs, _ in images(centre=str(root)).centre_data()]
    assert len({values.tobytes() for values in inputs}) == 6
    assert (inputs[0] - inputs[5])[6:10, 6:10].mean() == pytest.approx(45 * 2 / 65535, rel=0.1)
    [warning] = warned(root)
    assert "CT images have no window" in warning
    assert "task.window" in warning
    assert warned(root, window=[0, 80]) == warned(root, window="auto") == []
    inputs = [inputs[0].numpy() for inputs, _ in images(centre=str(root), window=[0, 80]).centre_data()]
    assert (inputs[0] - inputs[5])[6:10, 6:10].mean() == pytest.approx(45 * 2 / 80, rel=0.1)


@pytest.mark.parametrize(
    ("tags", "words"),
    [
        ({**HOUNSFIELD, "BitsStored": 12, "HighBit": 11}, "CT images have no window"),
        ({**HOUNSFIELD, "WindowCenter": 0, "WindowWidth": 0}, "CT images have no window"),
        ({**HOUNSFIELD, "WindowCenter": 32768, "WindowWidth": 65536}, "no contrast within their own window"),
        ({"Modality": "MR"}, "small part of their value range"),
        ({**HOUNSFIELD, "WindowCenter": [40, 400], "WindowWidth": [80, 2000]}, None),
    ],
)
def test_dicom_files_warn_unless_their_own_window_shows_them(tmp_path, tags, words):
    assert [words in warning for warning in warned(head_ct(tmp_path, **tags))] == ([True] if words else [])


@pytest.mark.parametrize("bits", [10, 12, 14])
@pytest.mark.parametrize("name", ["a.png", "a.tif", "colour.png"])
def test_few_bits_in_a_16_bit_file_keep_every_level_and_warn(tmp_path, bits, name):
    values = np.random.default_rng(bits).integers(0, 2**bits, (SIZE, SIZE)).astype(np.uint16)
    values[0, :8] = 65535  # a burnt-in label
    path = tmp_path / "ill" / name
    png16(path, np.dstack([values] * 3)) if "colour" in name else saved(path, values)
    assert close(load(path, SIZE, 1)[0], values / 257)
    [warning] = warned(tmp_path)
    assert "task.window" in warning
    assert warned(tmp_path, window=[0, 2**bits - 1]) == []


def test_images_that_use_their_range_raise_no_warning(tmp_path):
    saved(tmp_path / "ill" / "full.png", GREY * 16)
    saved(tmp_path / "ill" / "blank.png", GREY * 0)
    saved(tmp_path / "ill" / "sparse.png", np.pad(GREY * 16, 200))
    saved(tmp_path / "well" / "float.tif", GREY / np.float32(4095))
    saved(tmp_path / "well" / "dark.jpg", (GREY // 400).astype(np.uint8))
    scan(tmp_path / "well" / "mr.dcm", GREY, BitsStored=12, HighBit=11, Modality="MR")
    assert warned(tmp_path) == []


def test_a_window_beside_the_values_and_tiny_floats_warn(tmp_path):
    saved(tmp_path / "ill" / "a.tif", GREY / np.float32(1e7))
    assert "small part of their value range" in warned(tmp_path)[0]
    assert "no contrast within task.window" in warned(tmp_path, window=[100, 200])[0]
    assert warned(tmp_path, window="auto") == []


@pytest.mark.parametrize(
    "layout", [{}, {"order": ">"}, {"deflate": True}, {"order": ">", "deflate": True}, {"planar": True}, "png", "ppm"]
)
def test_16_bit_colour_keeps_its_low_bits(tmp_path, layout):
    if layout == "ppm":
        (path := tmp_path / "a.ppm").write_bytes(b"P6 16 16 65535\n" + TWELVE.astype(">u2").tobytes())
    else:
        path = png16(tmp_path / "a.png", TWELVE) if layout == "png" else tiff(tmp_path / "a.tif", TWELVE, **layout)
    assert close(load(path, SIZE, 3), TWELVE.transpose(2, 0, 1) / 257)
    assert close(load(path, SIZE, 1, window=(0, 4095))[0], TWELVE @ [0.299, 0.587, 0.114] * 255 / 4095)


@pytest.mark.parametrize("channels", [1, 3])
def test_16_bit_transparency_shows_the_background(tmp_path, channels):
    opacity = np.full((SIZE, SIZE), 65535, np.uint16)
    opacity[:8] = 0
    found = load(png16(tmp_path / "a.png", np.dstack([TWELVE[..., :channels], opacity])), SIZE, 3, ground="white")
    assert close(found[:, :8], 255)
    assert close(found[0, 8:], GREY[8:] / 257)


def test_colour_whose_low_bits_cannot_be_read_warns(tmp_path):
    tiff(tmp_path / "ill" / "a.tif", TWELVE, planar=True, deflate=True)
    assert "only their high 8 bits" in warned(tmp_path, window=[0, 4095])[0]


@pytest.mark.parametrize("kind", [np.int16, np.int32, np.float32])
@pytest.mark.parametrize("deflate", [False, True])
def test_big_endian_tiff_has_its_values(tmp_path, kind, deflate):
    path = tiff(tmp_path / "a.tif", GREY[..., None].astype(kind) - 1000, order=">", deflate=deflate)
    assert close(load(path, SIZE, 1, window=(-1000, 3095))[0], GREY / 4095 * 255)


def test_tiff_tags_define_depth_sign_and_polarity(tmp_path):
    values, expected = GREY[..., None], GREY / 4095 * 255
    assert close(load(tiff(tmp_path / "a.tif", values, packed12=True), SIZE, 1), expected)
    assert close(load(tiff(tmp_path / "a.tif", values, photometric=0), SIZE, 1, window=(0, 4095)), 255 - expected)
    wide = tiff(tmp_path / "a.tif", values.astype(np.uint32) << 20)
    assert close(load(wide, SIZE, 1, window=(0, 4095 << 20)), expected)


def test_the_automatic_window_spans_the_finite_values_of_each_image_alone(tmp_path):
    values = np.linspace(-3e-9, 5e-9, SIZE * SIZE, dtype=np.float32).reshape(SIZE, SIZE)
    expected = np.arange(256.0).reshape(SIZE, SIZE)
    values[3, :2], expected[3, :2] = (np.nan, np.inf), (0, 255)
    saved(tmp_path / "ill" / "a.tif", values)
    saved(tmp_path / "ill" / "b.tif", np.full((SIZE, SIZE), 1e9, np.float32))
    (first, _), (blank, _) = images(centre=str(tmp_path), window="auto").centre_data()
    assert close((first[0] + 1) * 127.5, expected)
    assert (blank == -1).all()


def test_an_image_that_a_run_would_refuse_is_reported_when_listing(tmp_path):
    saved(tmp_path / "ill" / "a.tif", GREY.astype(np.float32))
    assert "task.window" in warned(tmp_path)[0]


# ---- DICOM ----


def test_rescale_sign_and_stored_bits_give_the_real_values(tmp_path):
    signed = (GREY.astype(np.int16) - 2048) & 0x0FFF  # two's complement in 12 bits, not sign-extended
    twelve, expected = {"BitsStored": 12, "HighBit": 11}, GREY / 4095 * 255
    for pixels, tags, window in [
        (signed, twelve, None),
        (signed, {**twelve, "RescaleSlope": 0.5, "RescaleIntercept": 24}, (-1000, 1047.5)),
        (4095 - GREY, {**twelve, "RescaleSlope": -1, "RescaleIntercept": 0}, None),
        (4095 - GREY, {**twelve, "PhotometricInterpretation": "MONOCHROME1"}, None),
        (GREY, {"RescaleIntercept": -1024}, (-1024, 3071)),
        (GREY, {**twelve, "RescaleSlope": None, "RescaleIntercept": None, "WindowCenter": None}, None),
    ]:
        assert close(load(scan(tmp_path / "a.dcm", pixels, **tags), SIZE, 1, window=window), expected), tags
    assert close(load(scan(tmp_path / "a.dcm", TWELVE, **twelve), SIZE, 3), TWELVE.transpose(2, 0, 1) / 4095 * 255)


@pytest.mark.parametrize("function", ["LINEAR", "LINEAR_EXACT", "SIGMOID"])
def test_window_functions_agree_with_pydicom(tmp_path, function):
    path = scan(tmp_path / "a.dcm", GREY, WindowCenter=2000, WindowWidth=900, VOILUTFunction=function)
    import pydicom

    assert close(load(path, SIZE, 1), pydicom.pixels.apply_windowing(GREY, pydicom.dcmread(path)) / 257)


@pytest.mark.parametrize("photometric", ["MONOCHROME1", "MONOCHROME2"])
def test_padding_is_black_and_outside_the_automatic_window(tmp_path, photometric):
    pixels = GREY.copy()
    pixels[0], pixels[1], pixels[2, :2] = 60000, 60100, (0, 4095)
    path = scan(tmp_path / "a.dcm", pixels, PhotometricInterpretation=photometric)
    import pydicom

    data = pydicom.dcmread(path)
    data.add_new("PixelPaddingValue", "US", 60000)
    data.add_new("PixelPaddingRangeLimit", "US", 60100)
    data.save_as(path)
    found, expected = load(path, SIZE, 1, window="auto")[0], pixels[2:] / 4095 * 255
    assert not found[:2].any()
    assert close(found[2:], 255 - expected if photometric == "MONOCHROME1" else expected)


@pytest.mark.parametrize("syntax", ["1.2.840.10008.1.2", "1.2.840.10008.1.2.1", "1.2.840.10008.1.2.1.99"])
def test_each_frame_of_an_enhanced_file_has_its_own_rescale(tmp_path, syntax):
    pydicom = pytest.importorskip("pydicom")

    def item(**tags):
        made = pydicom.Dataset()
        made.update(tags)
        return made

    frames = np.stack([np.full((160, 160), level, np.uint16) for level in (10, 20, 30)])
    window = item(WindowCenter=127.5, WindowWidth=255, VOILUTFunction="LINEAR_EXACT")
    rescales = [item(PixelValueTransformationSequence=[item(RescaleSlope=n, RescaleIntercept=1)]) for n in (1, 2, 3)]
    scan(
        tmp_path / "ill" / "a.dcm",
        frames[0],
        syntax=pydicom.uid.UID(syntax),
        content=frames.tobytes(),
        NumberOfFrames=3,
        SharedFunctionalGroupsSequence=[item(FrameVOILUTSequence=[window])],
        PerFrameFunctionalGroupsSequence=rescales,
    )
    assert at_centre(tmp_path, frames="all") == [(11, 0), (41, 0), (91, 0)]
    assert "set task.frames" in refused(tmp_path)


# ---- pages and frames ----


@pytest.mark.parametrize("name", ["a.tif", "a.gif", "a.png", "a.webp"])
def test_further_pages_are_refused_until_the_run_file_chooses(tmp_path, name):
    pages(tmp_path / "ill" / name, [10, 20, 30], **{"lossless": True} if "webp" in name else {})
    assert "set task.frames" in refused(tmp_path)
    for frames, levels in [("first", [10]), ("middle", [20]), ("all", [10, 20, 30])]:
        options = {"frames": frames}
        assert [level for level, _ in at_centre(tmp_path, **options)] == levels
        assert warned(tmp_path, **options) == []


def test_previews_are_not_pages(tmp_path):
    preview = Image.new("L", (4, 4))
    (tmp_path / "ill").mkdir()
    # With append_images, Pillow 10 gives every page the same tags.
    with (tmp_path / "ill" / "a.tif").open("w+b") as file, AppendingTiffWriter(file) as tiff:
        for page, tags in ((Image.new("L", (8, 8), 9), {}), (preview, {254: 1})):
            page.save(tiff, "TIFF", tiffinfo=tags)
            tiff.newFrame()
    with Image.open(tmp_path / "ill" / "a.tif") as written:
        assert written.n_frames == 2
    Image.new("L", (8, 8), 9).save(tmp_path / "ill" / "b.jpg", "MPO", save_all=True, append_images=[preview])
    assert warned(tmp_path) == []
    assert images(frames="all").labels(tmp_path).tolist() == [0, 0]


def test_the_pages_of_a_file_stay_together_in_splits_and_shards(tmp_path):
    for number in range(20):
        pages(
            tmp_path / "all" / ("ill", "well")[number % 2] / f"{number // 2}.tif", range(10 * number, 10 * number + 3)
        )
    task = images(frames="all", path=str(tmp_path / "all"))
    training, evaluation = ({level // 10 for level, _ in part} for part in examples(task, Site("a")))
    assert evaluation
    assert sorted([*training, *evaluation]) == list(range(20))
    assert np.unique(task.example_groups(None), return_counts=True)[1].tolist() == [3] * 20
    (tmp_path / "shard").mkdir()
    task.write_shard(None, np.arange(24, 42), tmp_path / "shard")
    assert examples(task, Site("a", tmp_path / "shard")) == examples(task, Site("a", examples=np.arange(24, 42)))


def test_private_runs_need_the_group_of_pages():
    images(frames="all", group="folder").check_private()
    with pytest.raises(TaskError, match="differential privacy needs their group"):
        images(frames="all").check_private()


def test_listing_opens_a_bounded_sample_and_reading_finds_the_rest(tmp_path, monkeypatch):
    for number in range(40):
        saved(tmp_path / "ill" / f"{number}.tif", GREY * 16)
    monkeypatch.setattr(checks, "MAX_HEADERS", 4)
    monkeypatch.setattr(checks, "MAX_DECODED", 2)
    opened, real = [], Image.open
    monkeypatch.setattr(Image, "open", lambda path: opened.append(path) or real(path))
    assert warned(tmp_path) == warned(tmp_path) == []
    assert (len(opened), len(set(opened))) == (4 + 2, 4)
    unseen = next(path for path in (tmp_path / "ill").iterdir() if path not in opened)
    assert len(decoding.list_frames(pages(unseen, [1, 2]))) == 2
    with pytest.raises(FaultError, match="has several pages"):
        examples(images(), Site("a", tmp_path))
    with data_warnings.hiding_records(is_hidden=True), data_warnings.collect() as found:
        examples(images(), Site("a", tmp_path))
    assert [f"{unseen} has several pages" in warning.message for warning in found] == [True]


# ---- masks ----


def eight_bits(path):
    return saved(path, (GREY // 16).astype(np.uint8))


@pytest.mark.parametrize(
    ("mask", "pattern"),
    [
        ("{}_mask.png", "*_mask*"),
        ("{}_mask_1.png", "*_mask*"),
        ("{}-Seg.png", "*-seg.*"),
        ("{}_Segmentation.png", "*_seg*"),
        ("mask{}.png", "mask*"),
        ("scan{}GT.png", "*gt.png"),
        ("{}_label.png", "*_label.png"),
        ("masks/{}.png", "masks"),
        ("labels/{}.png", "**/labels/**"),
        ("annotations/other{}.png", "annotations/"),
    ],
)
def test_masks_are_refused_or_reported_until_they_are_excluded(tmp_path, mask, pattern):
    for name in ("ill", "well"):
        for number in range(2):
            eight_bits(tmp_path / name / f"{number}.png")
            eight_bits(tmp_path / name / mask.format(number))
    is_paired = not mask.startswith(("{}_mask_1", "scan", "annotations"))
    [finding] = [refused(tmp_path, exclude=["*.bak"])] if is_paired else warned(tmp_path)
    assert "4 of 8 images are named like masks" in finding
    assert warned(tmp_path, exclude=[f"!{pattern}"]) == []
    assert len(images(exclude=[f"!{pattern}"]).labels(tmp_path)) == 8
    assert warned(tmp_path, exclude=[pattern]) == warned(tmp_path, exclude=[]) == []
    assert images(exclude=[pattern]).labels(tmp_path).tolist() == [0, 0, 1, 1]


def test_ordinary_names_are_not_taken_for_masks(tmp_path):
    for name in ("damask", "length", "segue", "android_1", "bottle_label"):
        eight_bits(tmp_path / "one" / "ill" / f"{name}.png")
    assert warned(tmp_path / "one") == []
    for name in ("with_mask/0_mask.png", "with_mask/1.png", "bare/0.png"):
        eight_bits(tmp_path / "two" / name)
    assert warned(tmp_path / "two", classes=["with_mask", "bare"]) == []


def test_people_who_wear_masks_are_not_refused(tmp_path):
    for name in ("ill/0_mask.png", "well/0.png"):
        eight_bits(tmp_path / "one" / name)
    assert len(warned(tmp_path / "one")) == 1
    for name in ("mask/0.png", "no_mask/0.png"):
        eight_bits(tmp_path / "two" / name)
    assert warned(tmp_path / "two", classes=[], path=str(tmp_path / "two")) == []


@pytest.mark.parametrize("names", [("images/0", "masks/0"), ("ill/a", "well/b", "masks/a", "masks/b")])
def test_a_folder_with_the_masks_of_the_others_is_refused_as_a_class(tmp_path, names):
    for name in names:
        eight_bits(tmp_path / f"{name}.png")
    assert "the folder masks is treated as a class" in refused(tmp_path, classes=[], path=str(tmp_path))


def test_binary_images_among_others_warn_whatever_their_names(tmp_path):
    saved(tmp_path / "ill" / "0b.png", GREY > 2000)
    assert warned(tmp_path) == []
    eight_bits(tmp_path / "ill" / "0a.png")
    assert "1-bit images" in warned(tmp_path)[0]


def test_a_folder_of_masks_beside_the_classes_is_not_silently_a_class(tmp_path):
    for name in ("ill", "well", "masks"):
        eight_bits(tmp_path / name / "0.png")
    with pytest.raises(TaskError) as caught:
        images().labels(tmp_path)
    assert "task.exclude" in caught.value.hint
    assert "the folder masks is treated as a class" in warned(tmp_path, classes=[], path=str(tmp_path))[0]
    assert images(classes=[], path=str(tmp_path), exclude=["masks"]).labels(None).tolist() == [0, 1]


def test_a_pattern_that_would_remove_a_class_is_refused():
    with pytest.raises(ConfigError, match="exclude matches the class with_mask"):
        images(classes=["with_mask", "bare"], exclude=["*_mask*"])


def test_images_outside_the_class_folders_warn(tmp_path):
    eight_bits(tmp_path / "ill" / "0.png")
    eight_bits(tmp_path / "1.png")
    assert "outside the class folders" in warned(tmp_path)[0]


def test_surveys_and_the_check_command_show_the_warnings(tmp_path, capsys):
    root = head_ct(tmp_path / "data", **HOUNSFIELD)
    with data_warnings.collect() as found:
        assert images().survey(Site("a", root)).rows == 6
    assert ["task.window" in warning.public for warning in found] == [True]
    (tmp_path / "run.toml").write_text('[task]\nname = "images"\nclasses = ["ill", "well"]\nsize = 8\n')
    assert cli.run(["data", "inspect", str(tmp_path / "run.toml"), "--data", str(root), "--json"]) == 0
    assert "task.window" in str(json.loads(capsys.readouterr().out))
