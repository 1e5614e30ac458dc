"""Exports a trained model to ONNX: what a task declares (``serving``), the graph, the file and its verification."""
