"""The subset of kustomize that deploy/kubernetes uses: resources, patches and ConfigMaps.

It shows tests what `kubectl apply -k` would send, without needing kubectl. Any other key in a
kustomization is an error. Generated ConfigMaps get no hash suffix.
"""

from functools import reduce
from operator import getitem
from pathlib import Path

import yaml

SUPPORTED_KEYS = {"apiVersion", "kind", "resources", "patches", "configMapGenerator"}
# The merge key of each list. Other lists are replaced as a whole.
MERGE_KEYS = {
    "containers": "name",
    "initContainers": "name",
    "volumes": "name",
    "env": "name",
    "volumeMounts": "mountPath",
}


def documents(path):
    return [each for each in yaml.safe_load_all(Path(path).read_text()) if each is not None]


def build(directory):
    """Return the objects of one variant, with its patches applied."""
    directory = Path(directory)
    (kustomization,) = documents(directory / "kustomization.yaml")
    assert set(kustomization) <= SUPPORTED_KEYS, (
        f"{directory}: unsupported keys {set(kustomization) - SUPPORTED_KEYS}"
    )
    objects = []
    for name in kustomization["resources"]:
        path = directory / name
        objects += build(path) if path.is_dir() else documents(path)
    for generator in kustomization.get("configMapGenerator", []):
        data = {name: (directory / name).read_text() for name in generator["files"]}
        metadata = {"name": generator["name"]}
        objects.append(
            {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data}
        )
    for patch in kustomization.get("patches", []):
        for change in documents(directory / patch["path"]):
            if "target" in patch:
                apply_json_patch(objects, patch["target"], change)
                continue
            (target,) = [each for each in objects if identity(each) == identity(change)]
            if change.get("$patch") == "delete":
                objects.remove(target)
            else:
                merge(target, change)
    return objects


def identity(manifest):
    return manifest["apiVersion"], manifest["kind"], manifest["metadata"]["name"]


def apply_json_patch(objects, selector, operations):
    """Apply the `add` operations of a JSON patch, which keeps nulls."""
    key = (selector["kind"], selector["name"])
    (target,) = [each for each in objects if identity(each)[1:] == key]
    for operation in operations:
        assert operation["op"] == "add"
        _, *parents, name = operation["path"].split("/")
        reduce(getitem, parents, target)[name] = operation["value"]


def merge(target, change):
    """Apply `change` to `target` as a strategic merge patch."""
    for key, value in change.items():
        if key in MERGE_KEYS and key in target:
            for entry in value:
                matches = [
                    each for each in target[key] if each[MERGE_KEYS[key]] == entry[MERGE_KEYS[key]]
                ]
                if matches:
                    merge(matches[0], entry)
                else:
                    target[key].append(entry)
        elif isinstance(value, dict) and isinstance(target.get(key), dict):
            merge(target[key], value)
        elif value is None:
            target.pop(key, None)
        else:
            target[key] = value
