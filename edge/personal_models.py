"""Finds, evaluates and exports the personalised models in the state of a site, or of a simulation's sites."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from edge.home import Home
from edge.owner import datasets
from edge.owner.approvals.scope import ID_LENGTH
from edge.runner.state.site_state import StoredRun, stored_runs
from fl.arrays import Arrays, Layout, flat_blocks, write_arrays
from fl.config.names import printable
from fl.errors import ConfigError, InputError, TaskError
from fl.queries.evaluation import at_threshold
from fl.runfile import options
from fl.system.files import check_exists
from fl.system.installation.extras import require
from fl.tasks import Site, Task, registry
from fl.tasks.interface.state import SiteState
from fl.tasks.personalisation.description import Description, read_description
from fl.tasks.personalisation.site import RESULT, stored_model
from fl.tasks.trainer.loop import EvaluationResult, evaluate_at_site
from fl.tasks.weights import sent_base


@dataclasses.dataclass(frozen=True, slots=True)
class PersonalModel:
    """A personalised model in site state.

    Attributes:
        stored: The state of its run.
        site: The simulated site's name; empty at a real site.
        home: The state directory of a real site.
    """

    stored: StoredRun
    site: str = ""
    home: Home | None = None

    @property
    def name(self) -> str:
        """The simulated site's name, or the run's ``run.name``."""
        return self.site or self.stored.name

    @property
    def id(self) -> str:
        """At a real site, a short identifier that distinguishes runs of the same name."""
        return "" if self.site else self.stored.path.name[:8]

    @property
    def state(self) -> SiteState:
        """The results of the run."""
        return SiteState(read_result=self.stored.versions.result)

    def description(self) -> Description:
        """Return how the model was trained.

        Raises:
            InputError: If the file is damaged.
        """
        if (description := read_description(self.state)) is None:
            raise self._damaged()
        return description

    def arrays(self) -> Arrays:
        """Return the trained tensors.

        Raises:
            InputError: If the file is damaged, or training diverged.
        """
        if (arrays := stored_model(self.state)) is None:
            raise self._damaged()
        if not all(np.isfinite(array).all() for array in arrays.values()):
            raise InputError(
                f"the personalised model of {printable(self.stored.name)} contains NaN or infinity",
                hint="its training diverged; train again with a lower learning rate",
            )
        return arrays

    def task(self, code: Path | None) -> Task:
        """Create the run's task. The centre chose its name, so custom code is imported only if the owner names it."""
        table = self.description().task
        if ":" in table["name"] and code is None:
            raise TaskError(
                f"the model's task is {printable(table['name'])}, and this command runs that code on this computer",
                hint="if you trust the code, add --code DIR with its module's directory or its study's id",
            )
        check_exists(code)
        if self.home:
            table = sent_base.relocated(table, self.home.bases)
        return registry.create(table["name"], options(table), search_path=code.resolve() if code else None)

    def evaluate(self, code: Path | None) -> EvaluationResult:
        """Evaluate the model on the site's evaluation set, with the split and metrics of its run."""
        with self._using(code) as (model, directory):
            task = model.task(directory)
            description = model.description()
            point = description.operating_point
            evaluate = functools.partial(evaluate_at_site, task, model.arrays(), model._site(), description.training)
            result = at_threshold(point.threshold if point else None, evaluate)
        if not result.num_examples:
            raise InputError("the site's evaluation set is empty", hint="export the model, and use fl model predict")
        return result

    def export(self, out: Path, code: Path | None) -> None:
        """Write the model as ONNX or safetensors, by the file's suffix. ``out`` is replaced atomically."""
        check_exists(out.parent)
        arrays = self.arrays()
        if out.suffix.lower() == ".safetensors":
            description = read_description(self.state)
            point = description and description.operating_point
            write_arrays(out, Layout.of(arrays), flat_blocks(arrays), metadata=point.as_header() if point else None)
            return
        if out.suffix.lower() != ".onnx":
            raise ConfigError(f"cannot choose a format for {out}", hint="end the name with .onnx or .safetensors")
        out = out.absolute()
        with self._using(code) as (model, directory):
            model._export_onnx(arrays, out, directory)

    @contextlib.contextmanager
    def _using(self, code: Path | None) -> Iterator[tuple[PersonalModel, Path | None]]:
        """Yield the model and its code's directory. A study's id selects stored code, and changes the directory."""
        if (
            self.home is None
            or code is None
            or code.exists()
            or not re.fullmatch(f"[0-9a-f]{{{ID_LENGTH}}}", str(code))
        ):
            yield self, code
            return
        from edge.runner.wheelhouse import stored_code  # it imports Flower

        home = Home(self.home.path.absolute())
        stored = dataclasses.replace(self.stored, path=self.stored.path.absolute())
        with stored_code.unpacked(home, str(code), self.description().task["name"]) as directory:
            yield dataclasses.replace(self, home=home, stored=stored), directory

    def _export_onnx(self, arrays: Arrays, out: Path, code: Path | None) -> None:
        task, description = self.task(code), self.description()
        require("torch", "onnx", "onnxscript", "onnxruntime", extra="export")
        from fl.tasks.builtin.site_statistics import with_site_statistics
        from fl.tasks.export.torch_model import export_task

        task = with_site_statistics(task, self._site)
        lineage = {
            "run": self.stored.name,
            "site": description.site.id,
            "personalisation": description.method,
            "epsilon": None,  # the run's guarantee does not cover training at the site without noise
        }
        export_task(
            task, arrays, out, name=description.task["name"], lineage=lineage, point=description.operating_point
        )

    def _site(self) -> Site:
        site = self.description().site
        if self.home is None:
            return site
        # The owner's files say where the data is now; the stored path may be one inside a task pod.
        dataset = datasets.resolve(self.home, self.home.site(), self.stored.dataset)
        return dataclasses.replace(site, data_dir=dataset.path, task=dataset.task)

    def _damaged(self) -> InputError:
        return InputError(
            f"the personalised model in {self.stored.path} is damaged", hint="restore that directory, or train again"
        )


def at_site(home: Home) -> list[PersonalModel]:
    """Return a site's models, the newest first."""
    return [model for model in runs(home, None) if _has_model(model.stored)]


def in_simulation(journal: Path) -> list[PersonalModel]:
    """Return the models of a simulation's sites, in site order."""
    return [model for model in runs(None, journal) if _has_model(model.stored)]


def runs(home: Home | None, journal: Path | None) -> list[PersonalModel]:
    """Return the state of all runs of a site, or of a simulation's sites, whether or not it has a model."""
    if journal is None:
        assert home
        home.site()  # fails if this is not a site's directory
        return [PersonalModel(stored, home=home) for stored in stored_runs(home.path)]
    if not (journal / "config.json").is_file():
        raise ConfigError(
            f"{journal} is not the journal of a simulation", hint="pass the directory that fl sim run wrote"
        )
    # A simulation has a directory per site where a real site has one per dataset.
    runs = [PersonalModel(dataclasses.replace(stored, dataset=""), stored.dataset) for stored in stored_runs(journal)]
    return sorted(runs, key=lambda run: run.site)


def select(models: Sequence[PersonalModel], name: str) -> PersonalModel:
    """Return the model of a simulated site, or of a run by its name or its id.

    Raises:
        ConfigError: If there is not exactly one.
    """
    found = [model for model in models if name and name in (model.name, model.id)]
    if not found:
        raise ConfigError(f"there is no personalised model of {name!r:.140}", hint="fl site personal list shows them")
    if len(found) > 1:
        raise ConfigError(
            f"{len(found)} runs are named {name!r:.140}", hint="pass the id that fl site personal list shows"
        )
    return found[0]


def _has_model(stored: StoredRun) -> bool:
    return RESULT in stored.versions.result_names()
