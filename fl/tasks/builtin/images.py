"""The built-in task ``images``: image classification, with labels from class folders or from a table."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import logging
import os
import re
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import numpy as np
import numpy.typing as npt

from fl.arrays import F32, I64
from fl.config import to_dict
from fl.config.bounds import Range, check_bounds
from fl.data import data_warnings, identities
from fl.data.access import check_links
from fl.data.holdout import holdout_of
from fl.data.images import checks, decoding, dicom, folders, label_table, patients
from fl.data.images.decoding import SUFFIXES, U8, Background, decode
from fl.data.images.folders import ImageListing
from fl.data.images.pixels import Window
from fl.data.tables import BLANK, holdout_rows
from fl.errors import ConfigError, TaskError
from fl.system.files import convert_paths
from fl.system.files.encodings import check_encoding
from fl.system.installation.extras import require
from fl.system.text import counted
from fl.tasks import hub, shards
from fl.tasks.base import Site, Task
from fl.tasks.builtin.row_filter import built_in_option
from fl.tasks.data.loading.worker_settings import DecodedCache
from fl.tasks.data.summary import DataSummary, summarise

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.utils.data import Dataset

    from fl.tasks.export.serving import ServingModule

__all__ = ["CACHED_BYTES", "SUFFIXES", "Images", "decode"]

log = logging.getLogger(__name__)

CACHED_BYTES = 1 << 30
"""Size of a dataset's cache of decoded images. Images that do not fit are decoded on every access."""

_CENTRE = Site("centre")
"""Stands for the reader of ``task.path`` or ``task.centre``, which has no column mapping and no restrictions."""

_SHARED_TEST_FILE = "the task images supports holdout.file only at sites that have their own data directory"


class _Unset(int):
    """A default that can be distinguished from the same number in a run file."""


_DEFAULT_SIZE = _Unset(32)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Images(Task):
    """Images in class folders or listed in a table: classification by a small CNN or a pretrained model.

    A site's data directory has one folder per class, with images at any depth, or a table with the label of each
    image. A site without a data directory takes its part of ``path``. Images are resized, and their values are mapped
    to the range from -1 to 1.
    """

    classes: tuple[str, ...] = ()
    """The folder names or labels, in the order of the model's outputs; by default those in ``path``, sorted."""

    size: Annotated[int, Range(at_least=8)] = _DEFAULT_SIZE
    """Height and width to which images are resized, in pixels. With ``base``, the default is 224."""

    channels: Literal[1, 3] = 3
    """1 for grey, 3 for colour."""

    width: Annotated[int, Range(at_least=8)] = 32
    """Channels of the first convolution; the second has twice and the third four times as many."""

    normalisation: Literal["batch"] | None = None
    """``batch`` replaces group normalisation with batch normalisation, as in the FedBN paper."""

    window: Window | None = None
    """The values that become black and white in greyscale DICOM files and in images of more than 8 bits: ``[0, 4095]``
    for 12 bits, ``[0, 80]`` for brain CT, ``"auto"`` for the lowest and highest value of each image. Unset: a DICOM
    file's own window, otherwise the range of the data type."""

    ground: Background = "black"
    """Background colour of transparent images: ``black`` or ``white``."""

    group: str | None = None
    """Identifies the patient, so that one patient's images are never used for both training and evaluation. With class
    folders: ``folder`` for a subfolder per patient, or a regular expression that finds the patient in the image's path.
    With a label table: the name of a column, or ``""`` to split by image although the table names patients."""

    path: Path | None = None
    """A directory of images that is partitioned among the sites that have no data directory."""

    centre: Path | None = None
    """A directory of images for centralised evaluation."""

    frames: Literal["first", "middle", "all"] | None = None
    """Which pages or frames of a file are examples. Unset: a file with several is refused."""

    exclude: tuple[str, ...] | None = None
    """Shell patterns for the names of files and folders to skip, such as ``["*_mask*", "masks"]``. Masks among the
    images are refused, unless the list is empty or has their pattern after ``!``, such as ``"!*_mask*"``."""

    label_file: str | None = None
    """The table with the labels, relative to the data directory. Unset: class folders, or else the only table."""

    file_column: str | None = None
    """The table's column with each image's path, name or name without suffix. Unset: ``file``, or a usual name."""

    label_column: str | None = None
    """The table's column with the classes. Unset: ``label``, or a usual name."""

    base: Path | None = None
    """The folder of a pretrained transformers or timm model, the same at every site; it needs the extra ``text``.
    Simulations, local checks and ``fl up`` also take a name on the Hub, ``org/model`` or ``org/model@revision``."""

    fine_tune: bool | None = None
    """Whether to train and upload all of ``base``. Unset: it is frozen, and only a new linear head is trained."""

    encoding: str | None = None
    """The encoding of the label table, such as ``cp1250``; unset: UTF-8. A byte order mark takes precedence, and
    then a site's own setting."""

    @property
    def HUB_OPTIONS(self) -> tuple[str, ...]:  # noqa: N802
        """The options that may name a model on the Hugging Face Hub."""
        return ("base",) if self._base else ()

    @property
    def _base(self) -> Path | None:
        """``base``, unless a subclass has an option of its own with that name."""
        return (
            Path(self.base)
            if self.__dataclass_fields__["base"] is Images.__dataclass_fields__["base"] and self.base
            else None
        )

    def __post_init__(self) -> None:
        if isinstance(self.size, _Unset):
            object.__setattr__(self, "size", 224 if self._base else int(self.size))
        if self._base and type(self).is_shared is Task.is_shared:
            # Not a method of the class, because a task that assigns roles cannot be vectorised.
            object.__setattr__(self, "is_shared", self._is_trained)
        convert_paths(self, "path", "centre")
        check_bounds(self, "task.")
        check_encoding("task.encoding", built_in_option(self, "encoding"))
        if self.width % 8:
            raise ConfigError(f"task.width is {self.width}, must be a multiple of 8")
        if isinstance(self.window, tuple | list) and (len(self.window) != 2 or not self.window[0] < self.window[1]):
            raise ConfigError(
                f"task.window is {list(self.window)}, must be a lower and a higher value", hint="window = [0, 4095]"
            )
        try:
            re.compile(self.group or "")
        except re.error as err:
            raise ConfigError(
                f"task.group is {self.group!r}, which is not a regular expression: {err}", hint='group = "folder"'
            ) from err
        if len(set(self.classes)) != len(self.classes):
            raise ConfigError("task.classes names a class twice")
        for name in self.classes:
            # Options come from the run file, which must not be able to reach outside the site's data directory.
            if name != Path(name).name or name in ("", ".."):
                raise ConfigError(f"task.classes names {name!r}, which is not the name of a folder")
            if folders.is_excluded([name], self.exclude or ()):
                raise ConfigError(f"task.exclude matches the class {name}", hint='use a narrower pattern: "*_mask.png"')
        if self.label_file is not None and not label_table.is_inside(self.label_file):
            raise ConfigError(
                f"task.label_file is {self.label_file!r}, must be a path inside the data directory",
                hint='label_file = "labels.csv"',
            )
        if len(self.classes) == 1:
            raise ConfigError(f"task.classes names only {self.classes[0]}", hint="name at least two")

    def _is_trained(self, name: str, tensor: Tensor) -> bool:
        return self.fine_tune or tensor.requires_grad

    def model(self) -> nn.Module:
        """Load ``base`` with a new head, or build three convolution blocks, by default with group normalisation."""
        require("torch")
        from torch import nn

        if self._base:
            require("transformers", extra="text")
            from fl.tasks.builtin.backbone import Classifier

            return Classifier(self._base, len(self._classes()), self.size, fine_tune=bool(self.fine_tune))
        layers: list[nn.Module] = []
        widths = [self.channels, self.width, 2 * self.width, 4 * self.width]
        for width, following in itertools.pairwise(widths):
            convolution = nn.Conv2d(width, following, kernel_size=3, padding=1)
            norm = nn.BatchNorm2d(following) if self.normalisation else nn.GroupNorm(8, following)
            layers += [convolution, norm, nn.ReLU(), nn.MaxPool2d(2)]
        pooling = nn.AdaptiveAvgPool2d(1)
        return nn.Sequential(*layers, pooling, nn.Flatten(), nn.Linear(widths[-1], len(self._classes())))

    def train_data(self, site: Site) -> Dataset[Any]:
        """Return the site's training images; by default about four fifths."""
        return self._at_site(site, "training")

    def evaluation_data(self, site: Site) -> Dataset[Any]:
        """Return the site's held-out images."""
        return self._at_site(site, "evaluation")

    def centre_data(self) -> Dataset[Any] | None:
        """Return the images in ``task.centre``."""
        if self.centre is None:
            return None
        found = self._files(self.centre)
        everything = np.arange(len(found.files))
        return self._dataset(found, everything, checked=everything)

    def check_private(self) -> None:
        """Refuse pages as records of files that are split by content: one page would decide the set of the others."""
        if self.frames == "all" and not self.group:
            raise TaskError(
                'task.frames = "all" makes several records of one file, and differential privacy needs their group',
                hint='set task.group, or task.frames = "middle"',
                public=True,
            )

    def check_export(self) -> None:
        """Refuse a model whose base or class names are in a folder that is not on this computer."""
        if self._base and not self._base.is_dir():
            raise TaskError(f"task.base: no folder {self.base}", hint="name a copy of the base model with --base DIR")
        if not self.classes and not (self.path and self.path.is_dir()):
            raise TaskError(
                f"cannot export this model: task.classes is not set, and its folder {self.path} is not here",
                hint="export it on the computer that has this folder",
            )

    def serving_module(self, model: nn.Module) -> ServingModule:
        """Take a decoded and resized ``image``, and map its values to the range from -1 to 1."""
        from fl.tasks.builtin import image_serving

        # The synthetic images are in class folders, whatever the layout at the sites.
        layout: dict[str, Any] = dict.fromkeys(("group", "exclude", "label_file", "file_column", "label_column"))
        reading = dataclasses.replace(self, classes=self._classes(), **layout)
        options = to_dict(self)
        parser: dict[str, Any] = {key: options.get(key) for key in ("window", "ground", "frames", "exclude")}
        shape = (self.channels, self.size, self.size)
        return image_serving.for_images(reading, model, reading.classes, shape, parser)

    def patients(self, site: Site, part: shards.Part) -> npt.NDArray[np.str_] | None:
        """Return the patient of each example, if ``task.group`` is set."""
        return self._keys(site, part) if self.group else None

    def person_ids(self, site: Site, part: shards.Part) -> npt.NDArray[np.str_] | None:
        """Return the person of each example, if people are identified."""
        return self._keys(site, part) if site.people_column(self.group) else None

    def source_rows(self, site: Site, part: shards.Part) -> I64:
        """Return the index of each example in the listing of the site's images."""
        return self._chosen(site, part)[2]

    def used_columns(self) -> tuple[str, ...]:
        """Return the columns of the label table that the run file names; ``task.group`` only if it describes one."""
        group = self.group if self.label_file or self.file_column or self.label_column else None
        return tuple(name for name in (self.file_column, self.label_column, group) if name)

    def check_access(self, site: Site) -> None:
        """Also confine ``task.base``, and ``task.path``, from which ``model`` would read the classes."""
        site.check_source()
        if self._base:
            hub.check_declared(self._base, site, is_uploaded=bool(self.fine_tune))
        if site.access.is_confined and not self.classes:
            raise TaskError(
                "task.classes is not set, and the site's policy does not allow reading them from task.path",
                hint='set task.classes = ["…", "…"]',
                public=True,
            )
        site.access.check_group(self.group, site.task)
        site.access.check_columns(filter(None, [self.label_column]), self.used_columns(), site.task)

    def labels(self, source: Path | None) -> I64:
        """Return the class of each example, in the order of classes and then of names."""
        return self._files(self._source(source)).labels

    def example_groups(self, source: Path | None) -> npt.NDArray[np.str_] | None:
        """Return the patient of each example or, without patients, the file of each page."""
        if not (self.group or self.frames == "all"):
            return None
        return self._groups(self._files(self._source(source)))

    def example_column(self, source: Path | None, column: str) -> Sequence[str]:
        """Return each example's value in a column of the label table."""
        found = self._files(self._source(source), extra=column)
        assert found.extra is not None
        return found.extra

    def data_summary(self, site: Site) -> DataSummary:
        """Return the default summary, with the source of the labels and the files that were skipped."""
        summary = summarise(self, site)
        if summary.refused:
            return summary
        found, site_indices, _ = self._chosen(site, "evaluation")
        notes = [f"labels from {found.table}"] if found.table else []
        notes += [f"skipped: {found.others}"] if found.skipped else []
        patient_ids = self._patients(found, site)
        groups = None if patient_ids is None else len(np.unique(patient_ids[site_indices]))
        return dataclasses.replace(summary, notes=tuple(notes), groups=groups)

    def write_shard(self, source: Path | None, indices: I64, directory: Path, *, columns: Sequence[str] = ()) -> None:
        """Link or copy images into class folders or, if their labels come from a table, next to a table of theirs."""
        extra = next(iter(columns), None)
        found, classes = self._files(self._source(source), extra=extra), self._classes()
        self._check_patients(found.table, None, _CENTRE)  # a shard does not have the unused column
        if found.frames is not None:  # a file is written once, with all of its pages
            indices = np.array(list({found.files[index]: index for index in indices}.values()), np.int64)
        if found.table:
            label_table.write_shard_table(found, indices.tolist(), classes, directory, extra)
        for name in () if found.table else classes:
            (directory / name).mkdir(exist_ok=True)
        taken: set[Path] = set()
        for index in indices:
            copy = directory / ("" if found.table else classes[found.labels[index]]) / found.names[index]
            copy.parent.mkdir(parents=True, exist_ok=True)
            while copy in taken:  # from two folders whose names differ in letter case only
                copy = copy.with_name(f"{copy.stem}~{copy.suffix}")
            taken.add(copy)
            try:
                os.link(found.files[index].resolve(), copy)
            except OSError:  # another disk, or one without hard links
                shutil.copyfile(found.files[index], copy)

    def _source(self, source: Path | None) -> Path:
        path = source or self.path
        if path is None:
            raise TaskError("the task images has no folder to divide", hint='set task.path: path = "images"')
        if path.is_file():
            raise TaskError(f"{path} is not a directory of images", hint=_SHARED_TEST_FILE)
        return path

    def _classes(self) -> tuple[str, ...]:
        if self.classes:
            return self.classes
        if self.path is None:
            raise TaskError(
                "the task images has no list of classes",
                hint='set task.classes = ["…", "…"], or task.path',
                public=True,
            )
        found = tuple(folder.name for folder in folders.folders(self.path, self.exclude or ()))
        if table := self._table(self.path, has_class_folders=len(found) > 1):
            found = label_table.read_classes(table, self._columns())
            if len(found) < 2:
                raise TaskError(f"{table} has fewer than two classes", public="the label table has too few classes")
        elif len(found) < 2:
            raise TaskError(
                f"{self.path} has {counted(len(found), 'folder')}, but each class needs one",
                public=f"the image directory has {counted(len(found), 'folder')}, but each class needs one",
            )
        return found

    def _columns(self, site: Site = _CENTRE) -> label_table.Columns:
        group = site.id_column(self.group)
        return label_table.Columns(
            file=self.file_column,
            label=self.label_column,
            group=group,
            encoding=built_in_option(self, "encoding"),
            holdout=holdout_of(site.split),
            access=site.access,
        )

    def _table(self, directory: Path, *, has_class_folders: bool) -> Path | None:
        """Return a directory's label table. Class folders take precedence, unless the run file describes a table."""
        is_described = any((self.label_file, self.file_column, self.label_column))
        if has_class_folders and not is_described and not (directory / label_table.SHARD_TABLE).is_file():
            return None
        table = label_table.find_table(directory, self.label_file)
        if table is None and is_described:
            problem = "has no label table, although the run file names its columns"
            raise TaskError(
                f"{directory} {problem}", hint="set task.label_file", public=f"the data directory {problem}"
            )
        return table

    def _listing(self, directory: Path, site: Site) -> ImageListing:
        """List a site's or the shared examples; those of ``holdout.folder`` come last."""
        holdout = holdout_of(site.split)
        if holdout.file and site.data_dir is None:
            raise TaskError(_SHARED_TEST_FILE, hint="use holdout.column or holdout.folder", public=True)
        if holdout.folder is None:
            found = self._files(directory, site)
            test_table = holdout_rows.find_entries(holdout, directory, f"site {site.id}")[1] if holdout.file else None
            self._check_patients(found.table, test_table, site)
            return found
        if site.access.is_confined:
            check_links(directory)
        training, test = (
            holdout_rows.find_entries(holdout, directory, f"site {site.id}")
            if site.data_dir
            else holdout_rows.shared_entries(holdout, directory)
        )
        first = self._files(training, site)
        second = self._files(test, site)
        self._check_patients(first.table, second.table, site)
        return first.followed_by(second)

    def _check_patients(self, table: Path | None, test_table: Path | None, site: Site) -> None:
        if table and self.group is None and not site.id_column(None):
            with _checking(site):
                patients.check_unused_column(table, test_table, self._columns(site), site.task)

    def _files(self, directory: Path, site: Site = _CENTRE, *, extra: str | None = None) -> ImageListing:
        """List the examples in a directory; other files are counted in the site's log."""
        classes, exclude, holdout = self._classes(), self.exclude or (), holdout_of(site.split)
        if site.access.is_confined:
            check_links(directory)
        has_class_folders = folders.has_class_folders(directory, classes, exclude)
        table: Path | None
        if holdout.file:
            table, test = holdout_rows.find_entries(holdout, directory, f"site {site.id}")
        else:
            table, test = self._table(directory, has_class_folders=has_class_folders), None
        if table:
            columns = dataclasses.replace(self._columns(site), extra=extra)
            found = label_table.find(directory, table, classes, columns, exclude=exclude, own=site.task, test=test)
        elif not (self.classes or site.data_dir or has_class_folders) and directory.parent == self.path:
            problem = "task.path holds the training and the test folder, which would be taken for the classes"
            raise TaskError(problem, hint="set task.path to the training folder, or set task.classes", public=True)
        elif column := extra or holdout.column:
            raise TaskError(
                f"the images are in class folders, so there is no label table with the column {column}",
                hint="set task.label_file; or use holdout.folder for a test set, and a directory for each site",
                public=True,
            )
        else:
            found = folders.find(directory, classes, exclude, is_lenient=site.access.is_lenient)
            with _checking(site):
                checks.check_folders(directory, found, inferred_classes=() if self.classes else classes)
        if found.skipped:
            log.info("%s: %d images; skipped: %s", directory, len(found.files), found.others)
        return found.by_frame() if self.frames == "all" else found

    def _keys(self, site: Site, part: shards.Part) -> npt.NDArray[np.str_] | None:
        found, _, chosen = self._chosen(site, part)
        patient_ids = self._patients(found, site)
        return None if patient_ids is None else patient_ids[chosen]

    def _patients(self, found: ImageListing, site: Site = _CENTRE) -> npt.NDArray[np.str_] | None:
        if found.patients is not None:
            return np.array(found.patients, np.str_)
        group = site.id_column(self.group)
        return found.groups(group, is_lenient=site.access.is_lenient) if group else None

    def _groups(self, found: ImageListing, site: Site = _CENTRE) -> npt.NDArray[np.str_] | None:
        """Return the groups that a split must keep whole: patients or, without patients, the pages of a file."""
        patient_ids = self._patients(found, site) if site.split_column(self.group) else None
        if patient_ids is not None or found.frames is None:
            return patient_ids
        if found.is_test is not None:  # the training and the test folder may use the same names
            return np.array([str(file) for file in found.files], np.str_)
        return np.array([f"{label}/{name}" for label, name in zip(found.labels, found.names, strict=True)], np.str_)

    def _at_site(self, site: Site, part: shards.Part) -> Dataset[Any]:
        found, site_indices, chosen = self._chosen(site, part)
        with _checking(site):
            return self._dataset(found, chosen, checked=site_indices, blanks=site.access.invalid_rows == "blank")

    def _chosen(self, site: Site, part: shards.Part) -> tuple[ImageListing, I64, I64]:
        """Return the directory's examples, the indices that belong to the site, and the indices in ``part``."""
        self.check_access(site)
        directory = site.data_dir or self.path
        if directory is None:
            raise TaskError(
                f"site {site.id} has no data directory, and task.path is not set",
                hint="give the directory that holds a folder of images for each class",
                public=True,
            )
        found = self._listing(directory, site if site.data_dir else dataclasses.replace(site, task=_CENTRE.task))
        number, patient_ids = len(found.files), self._groups(found, site)
        if site.access.is_lenient and patient_ids is not None:
            found.labels[patient_ids == ""] = BLANK
        site_indices = np.arange(number) if site.data_dir else shards.partition(number, site, groups=patient_ids)
        if site.access.invalid_rows == "skip":
            site_indices = site_indices[found.labels[site_indices] != BLANK]
        where = f"{directory}, where {found.others} were skipped" if found.skipped else directory
        groups = None if patient_ids is None else patient_ids[site_indices]
        labelling = self.label_file, self.file_column, self.label_column, self.encoding
        reading = repr((self.classes, self.group or None, self.frames, self.exclude, *labelling))

        def recognise() -> tuple[list[identities.U64], str]:
            hashes_N = identities.hash_files((found.files[index] for index in site_indices), only_end=True)
            return [hashes_N], reading

        def identify() -> identities.Identities:
            if groups is not None and site.split_column(self.group):
                return dataclasses.replace(identities.of_keys(groups), recognise=recognise)
            hashes_N = identities.hash_files(found.files[index] for index in site_indices)
            # Identical files are copies of one image, however many there are.
            by_content = identities.of_content(
                hashes_N, found.labels[site_indices], private=self if site.secret else None, copies=len(site_indices)
            )
            return dataclasses.replace(by_content, recognise=lambda: ([hashes_N], reading))

        is_test = None if found.is_test is None else found.is_test[site_indices]
        parts = shards.select(len(site_indices), site, part, where=where, groups=groups, keys=identify, is_test=is_test)
        return found, site_indices, site_indices[parts[part]]

    def _dataset(self, found: ImageListing, chosen: I64, *, checked: I64, blanks: bool = False) -> Dataset[Any]:
        """Build the dataset of ``chosen`` after checking ``checked``, so that both parts give the same warnings."""
        require("torch", "PIL")
        files = [found.files[index] for index in checked]
        dicom.check_installed(files)
        exceptions = [pattern[1:] for pattern in self.exclude or () if pattern.startswith("!")]
        suspects = [] if self.exclude == () else checked.tolist()
        if exceptions:
            suspects = [
                index for index in suspects if not folders.is_excluded(found.names[index].split("/"), exceptions)
            ]
        if checks.check_names(
            [found.names[index] for index in suspects], found.labels[suspects].tolist(), self._classes()
        ):
            suspects = []  # one warning is enough
        masks = {found.files[index] for index in suspects}
        has_pages = checks.check_files(files, self.window, frames=self.frames is None, masks=masks)
        return _lazy_dataset(found, chosen, self, checks_frames=not has_pages, blanks=blanks)


def _checking(site: Site) -> contextlib.AbstractContextManager[None]:
    """Enclose checks, which must not refuse a site that reads invalid records as blank."""
    return data_warnings.hiding_records(is_hidden=site.access.is_lenient or data_warnings.hides_records())


def _lazy_dataset(found: ImageListing, chosen: I64, task: Images, *, checks_frames: bool, blanks: bool) -> Dataset[Any]:
    """Build a dataset; with ``blanks``, an invalid image becomes NaN, whose gradient a private sum counts as zero."""
    import torch
    from torch.utils.data import Dataset

    # Copies, so that the dataset of a simulated site does not keep the list of all sites' files alive.
    files, labels = [found.files[index] for index in chosen], found.labels[chosen]
    frames = None if found.frames is None else [found.frames[int(index)] for index in chosen]
    is_hidden = data_warnings.hides_records()  # a loader's thread does not inherit it

    class LazyImages(Dataset[Any]):
        """Images that are decoded on first access, and then cached while there is room."""

        def __init__(self) -> None:
            self.targets = labels  # as in torchvision, so that counting classes decodes no image
            self._cache = DecodedCache(CACHED_BYTES)
            self._checks_frames = checks_frames

        def __len__(self) -> int:
            return len(files)

        def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
            try:
                if labels[index] != BLANK:
                    return self._decoded(index)
            except TaskError as err:
                if not blanks:
                    raise
                data_warnings.log_once(f"{err.message}; under differential privacy, such images are read as blank")
            # The predicted class of NaN is the first, so with the second as its label the example counts as an error.
            return torch.full((task.channels, task.size, task.size), torch.nan), 1

        def _decoded(self, index: int) -> tuple[torch.Tensor, int]:
            values: U8 | F32 | None = self._cache.get(index)
            if values is None:
                values = decoding.load(
                    files[index],
                    task.size,
                    task.channels,
                    window=task.window,
                    ground=task.ground,
                    frame=decoding.choose_frame(files[index], task.frames) if frames is None else frames[index],
                    on_unread_frames=self._refuse_frames if self._checks_frames else None,
                )
                self._cache.offer(index, values)
            return torch.from_numpy(values / np.float32(127.5) - 1), int(labels[index])

        def _refuse_frames(self, path: Path) -> None:
            with data_warnings.hiding_records(is_hidden=is_hidden or data_warnings.hides_records()):
                checks.refuse_frames(path)
            self._checks_frames = False

    return LazyImages()
