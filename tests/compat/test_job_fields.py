"""The last release accepts the new fields of queue groups, and its encodings lack only those."""

import json
import subprocess
import sys

import attrs
import pytest

from tests.wire.test_job_fields import CODECS, EXAMPLES, EXTRA_HANDLERS, GOLDEN, HANDLERS, SETS

pytestmark = pytest.mark.slow
REENCODE = """
import json, sys
from plumtree_quic import wire
from plumtree_quic.wire import copies, groups, keepers, outbox

data = {name: bytes.fromhex(text) for name, text in json.load(sys.stdin).items()}
result = {
    "offer": keepers.pack_offer(keepers.read_offer(data["offer"])),
    "answer": keepers.pack_answer(keepers.read_answer(data["answer"])),
    "claim": keepers.pack_claim(keepers.read_claim(data["claim"])),
    "report": groups.pack_report(groups.read_report(data["report"])),
    "page": copies.pack_page(copies.read_page(data["page"])),
    "ledger": keepers.pack_ledger(
        keepers.read_ledger(data["ledger"]), keepers.read_ledger_sets(data["ledger"])
    ),
    "declared": outbox.pack_declared(*outbox.read_declared(data["declared"])),
}
handlers = wire.parse_record(data["record"]).handlers
print(json.dumps([handlers, {name: each.hex() for name, each in result.items()}]))
"""


def without_new_fields():
    def old_progress(rows):
        return tuple(each._replace(dead_lettered=(), kept=None) for each in rows)

    answer = EXAMPLES["answer"]
    page = EXAMPLES["page"]
    ledger, _ = EXAMPLES["ledger"]
    declaration, _ = EXAMPLES["declared"]
    shape = attrs.evolve(answer.shape, age=None)
    return {
        "offer": attrs.evolve(EXAMPLES["offer"], is_stopping=False),
        "answer": attrs.evolve(
            answer,
            progress=old_progress(answer.progress),
            shape=shape,
            idle_s=None,
            waits_for=(),
            is_waiting=False,
            has_more=False,
        ),
        "claim": old_progress(EXAMPLES["claim"]),
        "report": attrs.evolve(EXAMPLES["report"], dead_lettered=()),
        "page": page._replace(rows=tuple(each._replace(dead_lettered=()) for each in page.rows)),
        "ledger": (
            attrs.evolve(ledger, shape=shape, seen_at=0, begins_at=0, is_rolling_out=False),
            SETS[:2],
        ),
        "declared": (declaration, SETS[:6]),
    }


def test_released_decoders_ignore_only_the_new_fields(released, tmp_path):
    output = subprocess.check_output(
        [sys.executable, "-c", REENCODE],
        input=json.dumps({name: data.hex() for name, data in GOLDEN.items()}),
        env=released,
        cwd=tmp_path,
        text=True,
    )
    handlers, encoded = json.loads(output)
    assert handlers == [*HANDLERS, *EXTRA_HANDLERS]  # so a default group looks like a plain one
    decoded = {name: CODECS[name][1](bytes.fromhex(text)) for name, text in encoded.items()}
    assert decoded == without_new_fields()
