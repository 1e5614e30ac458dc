"""Train, promote through a gate, and release. ``python pipeline.py FILE.yaml`` compiles the pipeline."""

import sys

from components import promote, release, train
from kfp import compiler, dsl, kubernetes

ACCESS_DIR, KEY_DIR = "/etc/fedfleet/access", "/etc/fedfleet/release"


def configure(task: dsl.PipelineTask) -> None:
    """Apply the settings that all three tasks need."""
    # The inputs are the same in every execution, but the sites' data and the centre's state are not.
    task.set_caching_options(False)
    task.set_retry(num_retries=2, backoff_duration="30s")
    # The centre's CA issues this name, so `server` can be the Service. Remove the line if you use your own certificate.
    task.set_env_variable("FEDFLEET_TLS_SERVER_NAME", "gateway.fedfleet")
    kubernetes.use_secret_as_volume(task, "fl-access", ACCESS_DIR)


@dsl.pipeline(name="fedfleet-retrain")
def retrain(
    run_file: str,
    gate_file: str,
    alias: str = "production",
    project: str = "",
    server: str = "https://fl-server.fl-system:8444",
    access_dir: str = ACCESS_DIR,
    key_file: str = f"{KEY_DIR}/release.key",
    code: dict = {},  # noqa: B006  # kfp stores the default in the pipeline's specification
) -> None:
    """Retrain a federated model, and release it if it passes the gate."""
    centre = {"server": server, "access_dir": access_dir, "project": project}
    trained = train(run_file=run_file, code=code, idempotency_key=dsl.PIPELINE_JOB_ID_PLACEHOLDER, **centre)
    configure(trained)
    promoted = promote(model=trained.output, alias=alias, gate_file=gate_file, **centre)
    configure(promoted)
    with dsl.If(promoted.output == True, name="passed"):  # noqa: E712  # kfp builds the condition from ==
        released = release(model=trained.output, alias=alias, key_file=key_file, code=code, **centre)
        configure(released)
        kubernetes.use_secret_as_volume(released, "fl-release-key", KEY_DIR)


if __name__ == "__main__":
    compiler.Compiler().compile(retrain, sys.argv[1])
