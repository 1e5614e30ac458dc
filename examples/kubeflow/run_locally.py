"""Execute the compiled pipeline without Kubernetes. ``fl`` must be on the PATH."""

import argparse
import json
import tempfile
from pathlib import Path

from kfp import components, local

HERE = Path(__file__).parent

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("pipeline", help="the YAML file from pipeline.py")
parser.add_argument("--server", help="URL of the control plane; default: that of fl up in this directory")
parser.add_argument("--access-dir", required=True, help="directory with the files token and ca.crt")
parser.add_argument("--key", required=True, help="the release key")
parser.add_argument("--run", type=Path, default=HERE / "run.toml", help="the run file")
parser.add_argument("--gate", type=Path, default=HERE / "gate.toml", help="the gate file")
parser.add_argument("--code", nargs="+", default=[], help="a custom task's files, relative to the run file")
args = parser.parse_args()
for name in args.code:
    if not (args.run.parent / name).is_file():
        parser.error(f"--code {name} is not a file in {args.run.parent}")
server = args.server or json.loads(Path(".fedfleet/server/control.json").read_text())["url"]

with tempfile.TemporaryDirectory() as outputs:
    local.init(runner=local.SubprocessRunner(use_venv=False), pipeline_root=outputs)
    components.load_component_from_file(args.pipeline)(
        run_file=args.run.read_text(encoding="utf-8-sig"),
        gate_file=args.gate.read_text(encoding="utf-8-sig"),
        code={name: (args.run.parent / name).read_text(encoding="utf-8-sig") for name in args.code},
        server=server,
        access_dir=args.access_dir,
        key_file=args.key,
    )
