"""The statistics job of NVIDIA FLARE 2.9. Run it with FLARE's Python, in a folder with ``data/SITE/table.csv``."""

from pathlib import Path

import pandas as pd
from nvflare.app_opt.statistics.df.df_core_statistics import DFStatisticsCore


class Tables(DFStatisticsCore):
    def __init__(self, folder: str) -> None:
        super().__init__()
        self.folder = folder

    def initialize(self, fl_ctx) -> None:
        self.data = {"all": pd.read_csv(Path(self.folder, fl_ctx.get_identity_name(), "table.csv"))}


def run() -> None:
    """Run the job without quantiles, which need a compiled package."""
    from nvflare.recipe import SimEnv
    from nvflare.recipe.fedstats import FedStatsRecipe

    data = Path("data").resolve()
    sites = sorted(path.name for path in data.iterdir())
    wanted = {"count": {}, "sum": {}, "mean": {}, "stddev": {}, "histogram": {"*": {"bins": 10}}}
    recipe = FedStatsRecipe("statistics", "statistics.json", sites, wanted, Tables(str(data)))
    recipe.execute(SimEnv(clients=sites, num_threads=len(sites), workspace_root=str(Path("flare").resolve())))
