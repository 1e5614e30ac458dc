"""Apps whose import starts threads that no forked process would have."""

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
"""Like JAX and TensorFlow: a thread, named as theirs are, does the work."""


@pytest.mark.timeout(60)
def test_clients_that_need_threads_of_xla_run_where_these_are(make_app, flower_log):
    app = make_app(
        "assert sorted(reply.content['it']['sum'] for reply in grid.send_and_receive(ask())) == [1, 2, 3, 4]", COMPUTES
    )
    assert simulate_app(app, sites=4, workers=2).errors == {}
    assert "clients run in one process" in flower_log.text
