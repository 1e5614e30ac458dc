"""A double of Docker's client and engine. It refuses the commands and options that it does not know.

DOCKER_DOUBLE is its state directory. DOCKER_STORE is ``legacy`` (Docker 24), ``classic`` (from 25), ``containerd``,
``stopped`` or ``no-buildx``. The archives follow moby's ``image/tarexport/save.go`` and containerd's
``images/archive/exporter.go``. A build runs nothing: its layer is the context.
"""

import argparse
import gzip
import hashlib
import io
import json
import os
import sys
import tarfile
from pathlib import Path

STATE = Path(os.environ["DOCKER_DOUBLE"])
STORE = os.environ["DOCKER_STORE"]


def digest(content):
    return hashlib.sha256(content).hexdigest()


def tar(files):
    """Return an archive. A text value is the target of a symbolic link."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            if isinstance(content, str):
                member.type = tarfile.SYMTYPE
                member.linkname = content
                archive.addfile(member)
            else:
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def entry(reference):
    return STATE / f"image-{digest(reference.encode())}"


def find(reference):
    if not entry(reference).exists():
        sys.exit(f"Error response from daemon: No such image: {reference}")
    return entry(reference).read_bytes()


def build(arguments):
    parser = argparse.ArgumentParser(allow_abbrev=False)
    for flag in ("--load", "--pull", "--no-cache"):
        parser.add_argument(flag, action="store_true")
    for option in ("--build-arg", "--build-context", "--label", "--secret"):
        parser.add_argument(option, action="append", default=[])
    parser.add_argument("--progress", choices=["plain"])
    parser.add_argument("--provenance", choices=["false"])
    parser.add_argument("--network", choices=["host"])
    parser.add_argument("--platform", choices=["linux/amd64", "linux/arm64"])
    parser.add_argument("--tag", required=True)
    parser.add_argument("--file", type=argparse.FileType(), required=True)
    parser.add_argument("context", type=Path)
    args = parser.parse_args(arguments)
    for secret in args.secret:
        fields = dict(field.split("=") for field in secret.split(","))
        (STATE / fields["id"]).write_bytes(Path(fields["src"]).read_bytes())
    paths = sorted(path for path in args.context.rglob("*") if path.is_file())
    layer = tar({str(path.relative_to(args.context)): path.read_bytes() for path in paths})
    (STATE / digest(layer)).write_bytes(layer)
    config = {
        "os": "linux",
        "architecture": args.platform.removeprefix("linux/"),
        "history": [{"created_by": " ".join(args.build_arg)}] * 2,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest(layer)}"] * 2},  # a layer can occur twice
    }
    content = json.dumps(config).encode()
    for name in (args.tag, f"sha256:{digest(content)}"):
        entry(name).write_bytes(content)


def save(reference):
    config = find(reference)
    layer = (STATE / json.loads(config)["rootfs"]["diff_ids"][0].removeprefix("sha256:")).read_bytes()
    if STORE == "legacy":
        files = {f"{digest(config)}.json": config, "a/layer.tar": layer, "b/layer.tar": "../a/layer.tar"}
        config_name, *layers = files
    else:
        stored = gzip.compress(layer, mtime=0) if STORE == "containerd" else layer
        files = {f"blobs/sha256/{digest(blob)}": blob for blob in (config, stored)}
        config_name, layer_name = files
        layers = [layer_name] * 2
        files["index.json"] = b'{"schemaVersion": 2, "manifests": null}'  # the least that Docker writes
    files["manifest.json"] = json.dumps([{"Config": config_name, "RepoTags": [reference], "Layers": layers}]).encode()
    return tar(files)


def main(arguments):
    if STORE == "stopped":
        sys.exit("Cannot connect to the Docker daemon. Is the docker daemon running?")
    match arguments:
        case ["info", "--format={{.ServerVersion}}"]:
            print("28.2.2")
        case ["buildx", "version"] if STORE != "no-buildx":
            print("github.com/docker/buildx v0.24.0")
        case ["buildx", "inspect"]:
            print(f"Platforms: {os.environ['DOCKER_PLATFORMS']}")
        case ["image", "inspect", "--format={{.Id}}", reference]:
            print(f"sha256:{digest(find(reference))}")
        case ["build", *options]:
            build(options)
        case ["tag", source, target]:
            entry(target).write_bytes(find(source))
        case ["save", output, reference] if output.startswith("--output="):
            Path(output.removeprefix("--output=")).write_bytes(save(reference))
        case ["push", reference]:
            if "/private/" in reference:
                sys.exit("denied: requested access to the resource is denied")
            line = f"{reference.rpartition(':')[2]}: digest: sha256:{digest(b'manifest' + find(reference))} size: 528"
            (STATE / "pushed").write_text(line)
            print(line)
        case _:
            sys.exit(f"docker: unknown command: {arguments}")


with (STATE / "calls").open("a") as calls:
    print(*sys.argv[1:], file=calls)
main(sys.argv[1:])
