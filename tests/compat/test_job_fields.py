"""The last release keeps every field of queue groups, and stored ones of 0.9.0 still decode."""

import json
import subprocess
import sys

import attrs
import pytest

from tests.compat.conftest import HERE
from tests.wire.test_job_fields import CODECS, EXAMPLES, GOLDEN, SETS

REENCODE = """
import json, sys
from plumtree_quic import wire
from plumtree_quic.wire import copies, groups, job_stores, outbox

data = {name: bytes.fromhex(text) for name, text in json.load(sys.stdin).items()}
result = {
    "offer": job_stores.pack_offer(job_stores.read_offer(data["offer"])),
    "answer": job_stores.pack_answer(job_stores.read_answer(data["answer"])),
    "claim": job_stores.pack_claim(job_stores.read_claim(data["claim"])),
    "report": groups.pack_report(groups.read_report(data["report"])),
    "page": copies.pack_page(copies.read_page(data["page"])),
    "ledger": job_stores.pack_ledger(
        job_stores.read_ledger(data["ledger"]), job_stores.read_ledger_sets(data["ledger"])
    ),
    "declared": outbox.pack_declared(*outbox.read_declared(data["declared"])),
}
handlers = wire.parse_record(data["record"]).handlers
print(json.dumps([handlers, {name: each.hex() for name, each in result.items()}]))
"""


def decode(encoded):
    return {name: CODECS[name][1](bytes.fromhex(text)) for name, text in encoded.items()}


@pytest.mark.slow
def test_released_decoders_keep_every_field(released, tmp_path):
    output = subprocess.check_output(
        [sys.executable, "-c", REENCODE],
        input=json.dumps({name: data.hex() for name, data in GOLDEN.items()}),
        env=released,
        cwd=tmp_path,
        text=True,
    )
    handlers, encoded = json.loads(output)
    assert tuple(handlers) == EXAMPLES["record"].handlers
    assert decode(encoded) == {name: each for name, each in EXAMPLES.items() if name != "record"}


def test_stored_encodings_of_0_9_0_lack_only_the_later_fields():
    # The golden bytes, as 0.9.0 encoded them again. Its stores hold such ledgers and declarations.
    encoded = json.loads((HERE / "stored-0.9.0-job-fields.json").read_text())
    ledger, _ = EXAMPLES["ledger"]
    declaration, _ = EXAMPLES["declared"]
    shape = attrs.evolve(ledger.shape, age=None)
    ledger = attrs.evolve(ledger, shape=shape, seen_at=0, begins_at=0, is_rolling_out=False)
    expected = {"ledger": (ledger, SETS[:2]), "declared": (declaration, SETS[:6])}
    assert decode({name: encoded[name] for name in expected}) == expected
