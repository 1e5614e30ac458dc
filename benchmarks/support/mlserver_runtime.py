"""The smallest MLServer runtime that serves a tabular artifact. It runs in MLServer's environment, without fedfleet."""

import json
import os

os.environ["ORT_DISABLE_TELEMETRY"] = "1"

import numpy as np
import onnxruntime
from mlserver import MLModel
from mlserver.codecs import NumpyCodec
from mlserver.types import InferenceResponse


class Runtime(MLModel):
    """Maps categories to indices and runs the graph, without any validation."""

    async def load(self):
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = options.inter_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(self.settings.parameters.uri, options)
        manifest = json.loads(self._session.get_modelmeta().custom_metadata_map["fedfleet.manifest"])
        self._categories = {spec["name"]: spec["values"] for spec in manifest["inputs"]}
        return True

    async def predict(self, payload):
        feeds = {}
        for tensor in payload.inputs:
            values, categories = tensor.data.root, self._categories[tensor.name]
            feeds[tensor.name] = np.array([categories.index(v) for v in values] if categories else values, np.float64)
        (probabilities,) = self._session.run(None, feeds)
        outputs = {"label": probabilities.argmax(axis=1), "probabilities": probabilities}
        return InferenceResponse(
            model_name=self.name, outputs=[NumpyCodec.encode_output(name, found) for name, found in outputs.items()]
        )
