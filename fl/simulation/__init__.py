"""Public simulation API: ``simulate`` for run files and scenarios, ``simulate_app`` for Flower apps."""

from fl.system import package_loader

package_loader.load("simulations")

from simulations.app import simulate_app  # noqa: E402
from simulations.baselines.run import compare_baselines  # noqa: E402
from simulations.interruption import interrupted_run  # noqa: E402
from simulations.outcome import Outcome, SimulatedRun  # noqa: E402
from simulations.run import simulate  # noqa: E402
from simulations.scenario import Scenario  # noqa: E402

__all__ = ["Outcome", "Scenario", "SimulatedRun", "compare_baselines", "interrupted_run", "simulate", "simulate_app"]
