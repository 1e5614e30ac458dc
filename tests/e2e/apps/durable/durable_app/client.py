from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from durable_app import step
from fl.flower.secagg import secagg_mod


def train(message, context):
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    trained = step(context, model, message.content["config"]["server-round"]).astype(model.dtype)
    metrics = MetricRecord({"num-examples": 10, "loss": float(trained[0])})
    return Message(RecordDict({"arrays": ArrayRecord([trained]), "metrics": metrics}), reply_to=message)


app, secure_app = ClientApp(), ClientApp(mods=[secagg_mod])
app.train()(train)
secure_app.train()(train)
