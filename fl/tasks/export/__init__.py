"""Exports a trained model to ONNX: what a task declares (``serving``), the graph, the file and its verification."""

__all__ = ["export_task"]  # a deprecated name, kept for star imports; see fl/deprecated.txt
