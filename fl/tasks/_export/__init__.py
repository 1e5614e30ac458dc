"""Adapts the inputs and outputs of any model to the ONNX export."""
