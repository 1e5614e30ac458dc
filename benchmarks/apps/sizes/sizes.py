"""A site that reads the model and returns an update of the same size, tensor by tensor, without training."""

import numpy as np
from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from fl.arrays import Layout, LazyArrays
from fl.flower import records
from fl.flower.grid import files
from fl.flower.wire.messages import with_file
from fl.protocol.port import Reply

TENSORS = 50
client = ClientApp()


@client.query()
@client.train()
@client.evaluate()
def handle(message: Message, context: Context) -> Message:
    job, _, _ = records.decode_job(message.content)
    size, arrays = job.task["bytes"] // 4 // TENSORS, None
    layout = Layout(tuple((f"layer{number}", (size,)) for number in range(TENSORS)))
    if job.request.phase == "initialise":
        arrays = LazyArrays(layout, lambda name: np.ones(size, np.float32))
    elif job.request.phase == "train":
        model, offset = files.attached_model(), np.float32(context.node_config["partition-id"])
        arrays = LazyArrays(layout, lambda name: model[name] + offset)
    reply = Reply(site="", request=job.request, num_examples=1, metrics={"loss": 0.0}, arrays=arrays)
    digest, kind = files.write_attachment(reply)
    answer = Message(records.encode_reply(reply, kind, brief=True), reply_to=message)
    answer.metadata.group_id = with_file(message.metadata.group_id, digest)
    return answer
