"""Generate, from a chart's schema, values that differ from given ones in exactly one place."""

import copy
import re

import yaml

from tests.support import charts

QUANTITY = re.compile(r"(\d+)([KMGT]i|m)")


def merged(*layers):
    """Merge values as Helm does."""
    result = {}
    for layer in layers:
        for key, value in layer.items():
            is_table = isinstance(value, dict) and isinstance(result.get(key), dict)
            result[key] = merged(result[key], value) if is_table else copy.deepcopy(value)
    return result


def of_cases(chart, *cases):
    """Return the chart's defaults with some files of its ``ci`` directory."""
    files = ["values.yaml", *(f"ci/{case}.yaml" for case in cases)]
    return merged(*(yaml.safe_load((charts.HELM / chart / file).read_text()) for file in files))


def changes(node, value, key=""):
    """Yield each key below a schema's node, with the node's value after a change of that key."""
    if "properties" in node:
        for name, child in node["properties"].items():
            if name in value:
                for changed, new in changes(child, value[name], f"{key}.{name}".lstrip(".")):
                    yield changed, {**value, name: new}
        return
    if "properties" in node.get("items", {}):
        for index, item in enumerate(value or ()):
            for changed, new in changes(node["items"], item, f"{key}[{index}]"):
                yield changed, [*value[:index], new, *value[index + 1 :]]
    for other in _others(node, value):
        yield key, other


def _others(node, value):
    if "enum" in node:
        return [other for other in node["enum"] if other != value]
    if isinstance(value, bool):
        return [not value]
    if isinstance(value, int | float):
        return [value + 1 if value + 1 <= node.get("maximum", value + 1) else value - 1]
    if isinstance(value, str):
        if found := QUANTITY.fullmatch(value):
            return [f"{2 * int(found[1])}{found[2]}"]
        last = "2" if value.endswith("1") else "1"
        others = (value[:-1] + last if value else "other", "/other", "1" * 64, "sha256:" + "1" * 64)
        return [other for other in others if re.search(node.get("pattern", ""), other)][:1]
    if isinstance(value, dict) and value:
        first = next(iter(value))
        return [{**value, first: other} for other in _others({}, value[first])]
    if isinstance(value, list) and value:
        return [value[1:] or [*_others(node.get("items", {}), value[0])]]
    return []
