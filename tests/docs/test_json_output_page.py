"""The commands print every key that docs/json-output.md promises, with the type that it gives."""

import asyncio
import json
import re
import time

import pytest

from plumtree_quic import NotSent, Queue
from plumtree_quic.admin.instance_jobs import InstanceJobs
from plumtree_quic.cli import main
from plumtree_quic.instance_dirs import MARKER_FILE
from tests.rigs import inside
from tests.rigs.failed_jobs import broken_replica, declaring, fail_jobs
from tests.rigs.pages import ROOT
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import Worker

TYPES = {
    "string": (str,),
    "integer": (int,),
    "number": (int, float),
    "boolean": (bool,),
    "array": (list,),
    "object": (dict,),
}


def read_tables():
    """Return the type of each key, by the heading above its table."""
    page = (ROOT / "docs" / "json-output.md").read_text()
    tables = {}
    for section in re.split(r"^##+ ", page, flags=re.MULTILINE)[1:]:
        heading, *lines = section.splitlines()
        rows = [line.split("|") for line in lines if line.startswith("|")][2:]
        assert rows, heading
        tables[heading] = {row[1].strip(" `"): row[2].strip() for row in rows}
    return tables


def values_at(document, path):
    """Return what jq would find at a path such as ".members[].state"."""
    values = [document]
    for step in path.split(".")[1:]:
        key = step.removesuffix("[]")
        assert all(key in each for each in values), f"{path} is missing"
        values = [each[key] for each in values]
        if step != key:
            assert all(type(each) is list for each in values), f"{path} is not in an array"
            values = [item for each in values for item in each]
    assert values, f"the test's node has no example of {path}"
    return values


def has_type(value, description):
    if description.endswith(" or null"):
        return value is None or has_type(value, description.removesuffix(" or null"))
    outer, _, inner = description.partition(" of ")
    if type(value) not in TYPES[outer]:
        return False
    if not inner:
        return True
    items = value.values() if outer == "object" else value
    return all(has_type(item, inner.removesuffix("s")) for item in items)


def check(documents, table):
    assert documents
    for document in documents:
        for path, description in table.items():
            for value in values_at(document, path):
                assert has_type(value, description), f"{path} is not {description}: {value!r}"


async def add_application(node, other):
    """Give each list in the node's status an entry."""
    Worker(node, "mail", group="mail", durable=False)  # "g" must be the only kept group
    node.shared_map("flags")
    with pytest.raises(NotSent):
        await Queue("q", str, publishers=node.id.path, workers="w").enqueue(node, "", timeout=0.01)
    node.handler("echo", lambda request: request.payload)
    await other.request(node.id, b"", handler="echo", timeout=WAIT_S)
    other.handler("echo", lambda request: request.payload)
    await node.request(other.id, b"", handler="echo", timeout=WAIT_S)


@pytest.mark.slow
async def test_commands_print_the_promised_keys(pki, tmp_path, capsys, monkeypatch):
    async def run(line):
        arguments = [*line.split(), "--json", "--state-dir", str(tmp_path)]
        code = await asyncio.to_thread(main.run, arguments)
        output, errors = capsys.readouterr()
        assert code == 0, errors
        return [json.loads(each) for each in output.splitlines()]

    async def list_jobs(options=""):
        pending = await run(f"pending g {options}")
        failed = await run(f"failed g {options}")
        assert (len(pending), len(failed)) == (1, 2)
        return pending + failed

    printed = {}
    async with declaring(pki, tmp_path) as node, broken_replica(pki, node) as worker:
        await add_application(node, worker.node)
        retried_id, discarded_id = await fail_jobs(node, 2)
        worker.gate.clear()  # keeps the next job pending
        try:
            await node.broadcast(b"\xff", "orders", headers={"order": "17"})
            await until(lambda: inside.kept_group_stats(node)[0].pending == 1)

            printed["status"] = await run("status")
            printed["Instances that respond"] = printed["status"]
            printed["members"] = await run("members") + printed["status"]
            printed["Update order"] = await run("members --update-order")
            printed["Payloads"] = await list_jobs("--payloads")
            with monkeypatch.context() as patch:
                patch.setattr(InstanceJobs, "read", lambda *_: [])  # as if they had just finished
                printed["Unreadable payloads"] = await list_jobs("--payloads")
            printed["pending and failed"] = [
                *await list_jobs(),
                *printed["Payloads"],
                *printed["Unreadable payloads"],
            ]

            (canceled,) = await run("pending g --cancel --all")
            (retried,) = await run(f"failed g --retry {retried_id}")
            (discarded,) = await run(f"failed g --discard {discarded_id}")
            assert [list(each) for each in (canceled, retried, discarded)] == [
                ["canceled"],
                ["retried"],
                ["discarded"],
            ]
            printed["Changing jobs"] = [canceled | retried | discarded]

            due_ms = int(1000 * (time.time() + 3600))
            await node.broadcast(b"", "orders", headers={"job.due": str(due_ms)})
            await until(lambda: inside.kept_group_stats(node)[0].scheduled == 1)
            printed["Due times"] = [each for each in await run("pending g") if "due_in_s" in each]
            printed["status"] = [*printed["status"], *await run("status")]

            stopped_instance = tmp_path / "worker-2"
            stopped_instance.mkdir()
            (stopped_instance / MARKER_FILE).touch()
            (with_stopped,) = await run("status")
            assert len(with_stopped["instances"]) == 2
            printed["Instances and totals"] = [*printed["status"], with_stopped]
        finally:
            worker.gate.set()

    tables = read_tables()
    assert tables.keys() == printed.keys()
    for heading, table in tables.items():
        check(printed[heading], table)


@pytest.mark.parametrize(
    ("path", "description"),
    [
        (".absent", "integer"),
        (".flag", "integer"),
        (".rows[].age", "integer"),
        (".rows[].name", "string"),
        (".rows", "array of strings"),
        (".empty[].name", "string"),
    ],
)
def test_wrong_row_is_detected(path, description):
    document = {"flag": True, "rows": [{"age": 1, "name": "a"}, {"age": 1.5}], "empty": []}
    check([document], {".flag": "boolean", ".rows[].age": "number", ".rows": "array of objects"})
    with pytest.raises(AssertionError):
        check([document], {path: description})
