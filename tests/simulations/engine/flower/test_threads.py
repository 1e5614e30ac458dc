"""Apps whose import starts threads that do not survive a fork."""

import pytest

from simulations.app import simulate_app

COMPUTES = """
import queue, threading

asked, answered = queue.Queue(), queue.Queue()

def compute():
    Path(f"/proc/self/task/{threading.get_native_id()}/comm").write_text("tf_XLAEigen")
    answered.put("named")
    for _ in range(4):
        answered.put(asked.get() + 1)

threading.Thread(target=compute, daemon=True).start()
answered.get()

@app.train()
def train(message, context):
    asked.put(context.node_config["partition-id"])
    return Message(RecordDict({"it": MetricRecord({"sum": answered.get(timeout=20)})}), reply_to=message)
"""
"""Like JAX and TensorFlow, computes in a thread with an XLA thread's name."""


@pytest.mark.timeout(60)
def test_clients_that_need_xla_threads_run_in_the_main_process(make_app, flower_log):
    app = make_app(
        "assert sorted(reply.content['it']['sum'] for reply in grid.send_and_receive(ask())) == [1, 2, 3, 4]", COMPUTES
    )
    assert simulate_app(app, sites=4, workers=2).errors == {}
    assert "clients run in one process" in flower_log.text
