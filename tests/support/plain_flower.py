"""Runs an app on Flower's own SuperLink, SuperNodes and executors, without any of fedfleet's patches."""

from fl.flower.wire.control import Control
from fl.system.network.ports import accepts_connections, free_port
from fl.system.processes.supervision import Group, environment, program
from server.flower import certificates, fab
from tests.support.waiting import wait_until

HOST = "127.0.0.1"


def run_on_flower(app, run_config, node_configs, folder):
    """Run an app to its end, with one SuperNode for each ``--node-config``."""
    files, port = certificates.create(folder / "tls"), free_port()
    with Group() as group:

        def start(name, command, *arguments):
            env = environment(home=folder / name, extra={"FLWR_SUPEREXEC_TASK_POLL_INTERVAL": "0.3"})
            argv = [program(command), "--host", HOST, *map(str, arguments)]
            group.start(name, argv, env=env, log=folder / f"{name}.log")

        def wait(condition):
            def is_done():
                group.poll()
                return condition()

            wait_until(is_done, 800, f"see the logs in {folder}", tick_s=1)

        tls = ("--ssl-ca-certfile", files.ca, "--ssl-certfile", files.certificate, "--ssl-keyfile", files.key)
        start("superlink", "flower-superlink", "--port", port, "--disable-runtime-dependency-installation", *tls)
        wait(lambda: accepts_connections(HOST, port))
        link = ("--superlink", f"{HOST}:{port}", "--root-certificates", files.ca)
        for number, config in enumerate(node_configs):
            start(f"node-{number}", "flower-supernode", *link, "--port", free_port(), "--node-config", config)
        with Control(f"{HOST}:{port}", files.ca) as control:
            run_id = control.start_run(fab.from_directory(app), run_config)
            wait(lambda: control.run(run_id).is_finished)
            assert (run := control.run(run_id)).state == "completed", run.details
