"""Decides whether the clients of one model can use another without changes."""

from __future__ import annotations

from fl.data.tables.words import as_text
from fl.predict.manifest import Input, Manifest, fits


def difference(old: Manifest, new: Manifest) -> str:
    """Return why the clients of ``old`` would break or misread the outputs of ``new``; empty if they would not.

    Every changed input is named, because an owner accepts a new schema on the basis of this text.
    """
    before, after = ({spec.name: spec for spec in manifest.inputs} for manifest in (old, new))
    found = [_output_difference(old, new)]
    if added := [name for name in after if name not in before]:
        found.append(f"the new model has the additional input {', '.join(added)}")
    if removed := [name for name in before if name not in after]:
        found.append(f"the new model lacks the input {', '.join(removed)}")
    for name, spec in before.items():
        if name in after and (problem := _input_difference(spec, after[name])):
            found.append(f"input {name} {problem}")
    return "; ".join(filter(None, found))


def _output_difference(old: Manifest, new: Manifest) -> str:
    # By repr, because 1 and true are equal in Python but not in a response.
    if repr(tuple(old.classes)) != repr(tuple(new.classes)) or old.output != new.output:
        return f"the output changes from {_output(old)} to {_output(new)}"
    if old.is_multilabel != new.is_multilabel:
        return f"the new model predicts {'several labels' if new.is_multilabel else 'only one label'} for each row"
    outputs = {spec.name: spec for spec in new.graph_outputs}
    for was in old.graph_outputs:
        if (now := outputs.get(was.name)) is None:
            return f"the new model lacks the output {was.name}"
        if now != was:
            return f"output {was.name} changes from {was.dtype} {list(was.shape)} to {now.dtype} {list(now.shape)}"
    if new.graph_outputs[: len(old.graph_outputs)] != old.graph_outputs:
        return "the order of the outputs changes"
    return ""


def _input_difference(old: Input, new: Input) -> str:
    """The origin of a date and the size of an image may change, because requests contain neither."""
    if old.kind != new.kind:
        return f"changes from {old.kind} to {new.kind}"
    if old.is_optional and not new.is_optional:
        return "no longer accepts missing values"
    if new.is_strict and not old.is_strict:
        return "no longer accepts unlisted categories"
    if new.is_positive and not old.is_positive:
        return "must now be above 0"
    if 0 < new.num_indices < old.num_indices:
        return f"no longer accepts indices above {new.num_indices - 1}"
    if old.kind == "tensor" and (old.dtype != new.dtype or not fits(old.shape, new.shape)):
        return f"changes from {old.dtype} {list(old.shape)} to {new.dtype} {list(new.shape)}"
    known = {as_text(value) for value in new.values}
    if lost := [str(as_text(value)) for value in old.values if as_text(value) not in known]:
        return f"loses the category {', '.join(lost)}"
    return ""


def _output(manifest: Manifest) -> str:
    if manifest.classes:
        return f"the classes {list(manifest.classes)}"
    if manifest.outputs:
        return ", ".join(f"{spec.name} {list(spec.shape)}" for spec in manifest.outputs)
    return "a number" if manifest.output == "value" else manifest.output
