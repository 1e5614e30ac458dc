"""Runs a script's own ``export`` on this computer, with a run's weights and pooled values.

A script reads data before it reaches its loop, and its export could take anything from that data: a median in place of
the pooled one, a vocabulary, a record. So it is exported with two different samples, and the results must be equal.
With other weights they must differ, or the export would be that of a copy which the run has not trained.
Data at a fixed path would be the same in both, so the script is confined as at a site.
``fedfleet_site.exporting`` carries out the orders.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import tempfile
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from fl.arrays import F64, Arrays
from fl.errors import ConfigError, FLError, TaskError
from fl.metrics.operating_point import OperatingPoint
from fl.projects import plugins
from fl.system.confinement import local_confinement, task_confinement
from fl.system.files.file_errors import reading
from fl.system.files.trees import remove_tree
from fl.system.installation.extras import require
from fl.system.standalone import fedfleet_refusals
from fl.system.text import one_line
from fl.tasks.export import sample_data, saved_files
from fl.tasks.interface.site import Site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.script import command, orders
from fl.tasks.script.messages import Message
from fl.tasks.script.pooling import Pooled
from fl.tasks.script.process import ScriptProcess
from fl.tasks.script.supplied.fedfleet_site.exporting import VARIABLE

if TYPE_CHECKING:
    from fl.tasks.export.export_file import Exported

log = logging.getLogger(__name__)

_SECOND_SAMPLE_HINT = "add a second --data DIR with other rows"
_READ_HINT = "it can read only its project, --data, and what --read DIR names, such as a pretrained model or a library"
_T = TypeVar("_T")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """A script's model, and what its script needs to start.

    Attributes:
        script: The task, with the pooled values of the model's header.
        files: The project, as the sites have received it.
        training: The run's ``[training]``.
        num_rounds: The run's number of rounds.
        arrays: The weights.
        point: The model's threshold.
        data: At most two directories that are laid out like a site's.
        read: Other directories or files that the script may read; with the root, it is not confined.
        has_network: The run's ``code.network``.
    """

    script: command.LocatedScript
    files: Mapping[str, bytes]
    training: TrainingConfig
    num_rounds: int
    arrays: Arrays
    point: OperatingPoint | None
    data: Sequence[Path]
    read: Sequence[Path]
    has_network: bool


def export_onnx(job: Job, out: Path, *, lineage: Mapping[str, Any]) -> Exported:
    """Write a verified ONNX file, and replace ``out`` atomically.

    Raises:
        InputError: If the script fails, or its export fails a check; ``out`` is then unchanged.
    """
    require("onnx", "onnxruntime", extra="export")
    from fl.tasks.export import script_graph

    pooled = _typical_values(job.script.pooled)

    def collect(script: _Script) -> tuple[Any, dict[str, Any]]:
        interface = script_graph.Interface.of(script.entries)
        references = script_graph.references_of(interface, script, pooled)
        outputs = [outputs.tobytes() for _, outputs in references.batches]
        parts = {"list of inputs or classes": interface, "output": (outputs, references.optional)}
        if script.is_trial:
            return None, parts
        if not script.path.exists():
            script.convert(references.batches[0][0])
        model = script_graph.read(script.path)
        return (model, interface, references), parts | {"graph": script_graph.tensor_digests(model)}

    with tempfile.TemporaryDirectory(prefix="fl-export-") as directory:
        model, interface, references = _checked(job, Path(directory), out.name, collect)
    return script_graph.write(model, interface, references, out, name=job.script.file, lineage=lineage, point=job.point)


def save(job: Job, out: Path) -> saved_files.Saved:
    """Write the file or directory that the script's export writes; errors as for ``export_onnx``."""

    def collect(script: _Script) -> tuple[Path, dict[str, Any]]:
        if not script.path.exists():
            hint = "write to the path that it is given, or name a file that ends in .onnx"
            raise TaskError(f"the export of {job.script.file} has not written {out.name}", hint=hint)
        if others := sorted(path.name for path in script.path.parent.iterdir() if path != script.path):
            hint = "for several files, make its path a directory"
            raise TaskError(f"the export of {job.script.file} has also written {others[0]}", hint=hint)
        kept = script.path.rename(Path(tempfile.mkdtemp(dir=directory), out.name))
        return kept, saved_files.digests(kept)

    with tempfile.TemporaryDirectory(prefix="fl-export-") as directory:
        return saved_files.place(_checked(job, Path(directory), out.name, collect), out, job.point)


def _checked(job: Job, directory: Path, name: str, collect: Callable[[_Script], tuple[_T, dict[str, Any]]]) -> _T:
    """Export with each sample, and with other weights. ``collect`` returns a result, and its parts to compare."""
    first, *others = _samples(job, directory)
    with _started(job, first, directory, name) as script:
        script.call(job.arrays)
        result, parts = collect(script)
        if _ignores_weights(script, job.arrays, lambda: collect(script)[1].items() <= parts.items()):
            raise TaskError(
                f"the export of {job.script.file} does not depend on the run's weights",
                hint="export the model that the script passes to rounds or fit, and not a copy from before that call",
            )
    for sample in others:
        try:
            with _started(job, sample, directory, name) as script:
                script.call(job.arrays)
                other_parts = collect(script)[1]
        except TaskError as err:
            if sample.is_altered:
                problem = f"with an altered copy of --data, which tests that no row reaches the export, {err.message}"
                raise TaskError(problem, hint=_SECOND_SAMPLE_HINT) from err
            raise
        if changed := sorted(
            key for key in parts.keys() | other_parts.keys() if parts.get(key) != other_parts.get(key)
        ):
            raise TaskError(
                f"the export of {job.script.file} depends on the data on this computer: "
                f"its {changed[0]} changes with other rows",
                hint="take statistics from pooled(...), and classes, columns and vocabularies from the code",
            )
    return result


def _ignores_weights(script: _Script, arrays: Arrays, is_unchanged: Callable[[], bool]) -> bool:
    script.is_trial = True
    try:
        script.call({name: 0.5 * np.asarray(arrays[name]) + 0.01 for name in arrays})
        return is_unchanged()
    except Exception:  # an export may work only once, as after it has merged an adapter
        return False


@dataclasses.dataclass(frozen=True, slots=True)
class _Sample:
    site: str
    data: Path | None = None
    is_altered: bool = False


def _samples(job: Job, directory: Path) -> list[_Sample]:
    """Return two ways to start the script that give it different data, or one if it has no such argument."""
    placeholders = job.script.command.placeholders
    given = [_Sample(path.resolve().name, path.resolve()) for path in job.data]
    if len(given) > 2 or len({sample.data for sample in given}) < len(given):
        raise ConfigError("--data names a directory twice, or more than two", hint="name one, or two with other rows")
    if file := next((path for path in job.data if not path.is_dir()), None):
        raise ConfigError(f"--data {file} is not a directory", hint="name one that is laid out like a site's data")
    if len(given) == 2:
        return given
    if "data" not in placeholders:
        if given:
            problem = f"--data is set, but the command of {job.script.file} has no {{data}}"
            raise ConfigError(problem, hint="leave it out, or name two directories, whose names become {site}")
        return [_Sample("site-1"), _Sample("site-2")] if "site" in placeholders else [_Sample("site-1")]
    if not given:
        raise ConfigError(
            f"{job.script.file} reads {{data}} before its loop, so its export needs some",
            hint="add --data DIR with a few sample or generated rows, laid out like a site's; none reaches the file",
        )
    with reading(job.data[0], ConfigError):
        is_altered = sample_data.write_altered(job.data[0], directory / "altered")
    if not is_altered:
        raise ConfigError(
            f"--data {job.data[0]} has no table or array of at least 8 rows that can be altered, "
            "to test that no row reaches the export",
            hint=_SECOND_SAMPLE_HINT,
        )
    return [*given, _Sample(given[0].site, directory / "altered", is_altered=True)]


class _Script:
    """A script that waits in its loop.

    Attributes:
        path: Where its export is to be written.
        entries: What its export has returned.
        is_trial: Whether it has other weights than the run's.
    """

    def __init__(self, process: ScriptProcess, file: str, path: Path) -> None:
        self._process = process
        self._file = file
        self.path = path
        self.entries: Mapping[str, Any] = {}
        self.is_trial = False

    def call(self, arrays: Arrays) -> None:
        """Give the script's model these weights, and call its export."""
        orders.check_model(arrays, self._process.description)
        if self.path.parent.exists():
            remove_tree(self.path.parent)
        self.path.parent.mkdir()
        result = self._ask("call", "model", {name: np.asarray(arrays[name], np.float32) for name in arrays})
        if not result.field("has_export", bool):
            hint = "pass export=save to rounds or fit; the model needs no retraining"
            raise TaskError(f"cannot export this model: {self._file} has no export", hint=hint)
        self.entries = result.field("entries", dict)

    def predict(self, inputs: Mapping[str, Any]) -> F64:
        """Apply the function that its export has returned."""
        result = self._ask("predict", "input", inputs)
        if "output" not in result.arrays:
            problem = f"the function of the script's export returns a {result.header.get('returned')}"
            raise TaskError(problem, hint="return one tensor or array, such as model(x).logits")
        return result.arrays["output"].astype(np.float64)

    def try_predict(self, inputs: Mapping[str, Any]) -> F64:
        """As ``predict``, but give NaN for each row if the function fails."""
        failed = np.full(len(next(iter(inputs.values()))), np.nan)
        return self._ask("try", "input", inputs).arrays.get("output", failed).astype(np.float64)

    def convert(self, inputs: Mapping[str, Any]) -> None:
        """Have torch write that function as ONNX."""
        self._ask("convert", "input", inputs)
        if not self.path.exists():
            raise TaskError(
                f"the export of {self._file} has not written its ONNX file, which only a model of torch need not do",
                hint='write it to the given path, as in Keras\'s model.export(path, format="onnx")',
            )

    def _ask(self, step: str, prefix: str, arrays: Mapping[str, Any]) -> Message:
        header = {"kind": "export", "step": step, "path": str(self.path)}
        return self._process.ask(Message(header, {f"{prefix}/{name}": it for name, it in arrays.items()}))[0]


@contextlib.contextmanager
def _started(job: Job, sample: _Sample, directory: Path, name: str) -> Iterator[_Script]:
    """Start the script in a new copy of its project. All samples have the same paths, which a file may record."""
    root = directory.resolve() / "site"
    project, work, data, output = (root / part for part in ("project", "work", "data", "log"))
    plugins.write_files(job.files, project)
    work.mkdir()
    if sample.data:
        data.symlink_to(sample.data)
    site = Site(sample.site, data, num_rounds=job.num_rounds, work_dir=work, _training=job.training)
    launch = command.launch_of(job.script.command, job.script.file, project, site, job.script.pooled)
    variables = {**launch.variables, VARIABLE: "1", "CUDA_VISIBLE_DEVICES": ""}
    ranks = None if launch.ranks is None else 1
    launch = dataclasses.replace(launch, variables=variables, ranks=ranks)
    try:
        with (
            _confined(launch, job, sample, root) as confined,
            contextlib.closing(ScriptProcess(confined, output)) as process,
        ):
            process.start()
            yield _Script(process, job.script.file, root / "out" / name)
    except Exception as err:
        if output.is_file():
            log.debug("the output of %s:\n%s", job.script.file, output.read_text(errors="replace"))
        if isinstance(err, FLError) and str(output) not in (err.hint or ""):
            raise
        raise _explained(err, job.script.file, project) from err
    finally:
        data.unlink(missing_ok=True)
        remove_tree(root)


@contextlib.contextmanager
def _confined(launch: command.Launch, job: Job, sample: _Sample, root: Path) -> Iterator[command.Launch]:
    """Yield a launch whose script can read no other data than this sample."""
    readable = [path.resolve() for path in job.read]
    if Path("/") in readable:
        yield launch
        return
    if obstacle := task_confinement.obstacle():
        raise ConfigError(
            f"this computer cannot keep {job.script.file} from putting local data into the export: {obstacle}",
            hint="export on another computer, or add --read / if the script reads records only from {data}",
        )
    if sample.data:
        readable += [sample.data, *(path for path in sample.data.rglob("*") if path.is_symlink())]
    with local_confinement.site_access(
        job.script.project,
        root,
        readable,
        interpreter=launch.interpreter if job.script.environment else None,
        has_network=job.has_network,
        has_ranks=launch.ranks is not None,
        with_sources=False,
    ) as access:
        yield dataclasses.replace(launch, wrapper=local_confinement.wrapper(access, root.with_name("access")))


def _explained(err: Exception, file: str, project: Path) -> TaskError:
    """Name the script's line in an error. Its log is about to be deleted, so no hint may refer to it."""
    hint = "fl --verbose shows the script's output"
    if isinstance(err, FLError):
        return TaskError(err.message, hint=hint)
    frames = [it for it in traceback.extract_tb(err.__traceback__) if Path(it.filename).is_relative_to(project)]
    place = f"{Path(frames[-1].filename).relative_to(project)}, line {frames[-1].lineno}," if frames else file
    problem = f"{place} failed during the export: {one_line(f'{type(err).__name__}: {err}', 300)}"
    if getattr(err, fedfleet_refusals.MARK, "") == "network":
        hint = "it has no network, as at a site; run it by hand once, so that a pretrained model is in the cache"
    elif isinstance(err, OSError | ImportError):
        hint = f"{_READ_HINT}; {hint}"
    return TaskError(problem, hint=hint)


def _typical_values(pooled: Pooled) -> list[F64]:
    """Return the pooled means and medians, near which the model's inputs probably are."""
    calls = pooled.values() if isinstance(pooled, Mapping) else ()
    found = [call["values"][name] for call in calls for name in ("mean", "median") if name in call["values"]]
    return [np.array(values, np.float64) for values in found]
