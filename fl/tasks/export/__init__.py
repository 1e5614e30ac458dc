"""Exports a trained model to ONNX: what a task declares (``serving``), the graph, the file and its verification."""

__all__ = ["Exported", "export_task"]  # deprecated names, kept for star imports; see fl/deprecated.txt
