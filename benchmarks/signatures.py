"""Cost of signing, verifying and caching a certificate, by key type.

    python -m benchmarks.signatures            print a table
    python -m benchmarks.signatures --json     print a JSON object on the last line

The origin signs a bundle once and each receiver verifies it once, so the cost per message falls
with the bundle size. Each result is the best of several single-core rounds, because background load
can only add time.
"""

import argparse
import json
import tempfile
import time
from pathlib import Path

import attrs

from benchmarks.cleanup import clean_exit
from plumtree_quic.ids import member_key
from plumtree_quic.security.cert_cache import CertificateCache, SignatureVerdict
from plumtree_quic.security.certs import DevCa
from plumtree_quic.security.pki.credentials import QuicConfig
from plumtree_quic.security.signatures import SignatureKind, Signer, signing_context, verify
from plumtree_quic.wire import build_bundle, parse_bundle

KEY_TYPES = ("p256", "p384", "ed25519", "rsa")
MESSAGES = (1, 16, 256)
PAYLOAD_BYTES = 100
ROUND_S = 0.05


@attrs.frozen
class Cost:
    """Microseconds and bytes for one key type. The dicts are keyed by messages per bundle.

    Attributes:
        sign_us, verify_us: One signature over 100 bytes.
        learn_us: Validating and caching a new certificate.
        origin_us: Signing time per message.
        receiver_us: All checks by the certificate cache, per message.
        bytes: Wire overhead of the signature, per message.
    """

    key_type: str
    sign_us: float
    verify_us: float
    learn_us: float
    origin_us: dict
    receiver_us: dict
    bytes: dict


def best_us(work, rounds):
    """Return the lowest mean time of `work` in any round, in microseconds."""
    best = float("inf")
    for _ in range(rounds):
        count = 0
        started = time.perf_counter()
        ends = started + ROUND_S
        while (now := time.perf_counter()) < ends or not count:
            work()
            count += 1
        best = min(best, (now - started) / count)
    return best * 1e6


def measure(key_type, rounds):
    with tempfile.TemporaryDirectory(prefix="plumtree-signatures-") as directory:
        ca = DevCa.create(Path(directory), trust_domain="bench")
        credentials = {}
        for name in ("origin", "receiver"):
            ca.issue(name, key_type=key_type)
            at = ca.directory
            quic = QuicConfig(at / f"{name}.crt", at / f"{name}.key", at / "ca.crt")
            credentials[name] = quic.credentials
    signer = Signer(credentials["origin"])
    origin = member_key(credentials["origin"].node_id)
    public_key = credentials["origin"].key.public_key()
    prefix = signing_context(SignatureKind.BUNDLE, "bench", "default")
    sign = signer.signing_function(SignatureKind.BUNDLE)
    payload = bytes(range(PAYLOAD_BYTES))
    signature = sign(b"", payload)

    def wall_ms():
        return time.time_ns() // 1_000_000

    def check():
        assert verify(public_key, signer.algorithm, prefix, b"", payload, signature)

    def learn():
        cache = CertificateCache(credentials["receiver"], wall_ms=wall_ms, retention_s=60.0)
        assert cache.add_chain(signer.chain, 0.0)

    def create_cache():
        CertificateCache(credentials["receiver"], wall_ms=wall_ms, retention_s=60.0)

    cache = CertificateCache(credentials["receiver"], wall_ms=wall_ms, retention_s=3600.0)
    assert cache.add_chain(signer.chain, 0.0)
    signed = {
        "algorithm": signer.algorithm,
        "key_id": signer.key_id,
        "signed_at": wall_ms(),
        "sign": sign,
    }
    cost = Cost(
        key_type=key_type,
        sign_us=best_us(lambda: sign(b"", payload), rounds),
        verify_us=best_us(check, rounds),
        learn_us=best_us(learn, rounds) - best_us(create_cache, rounds),
        origin_us={},
        receiver_us={},
        bytes={},
    )
    for count in MESSAGES:
        fields = {"origin": origin, "epoch": 1, "first": 1, "messages": [("", payload)] * count}
        bundle = parse_bundle(build_bundle(**fields, **signed).raw)
        unsigned = build_bundle(**fields)
        header, body = bundle.signed_parts

        def check_bundle(bundle=bundle):
            assert cache.check_bundle(bundle, 0.0) is SignatureVerdict.GOOD

        cost.origin_us[count] = best_us(lambda h=header, b=body: sign(h, b), rounds) / count
        cost.receiver_us[count] = best_us(check_bundle, rounds) / count
        cost.bytes[count] = (len(bundle.raw) - len(unsigned.raw)) / count
    return cost


def table(costs):
    lines = [
        f"payloads of {PAYLOAD_BYTES} bytes; microseconds of one core",
        "",
        f"{'key':<8} {'sign':>7} {'verify':>7} {'learn':>7}   per message, signed + verified once",
        f"{'':<8} {'':>7} {'':>7} {'':>7}   "
        + " ".join(f"{f'{n} per bundle':>16}" for n in MESSAGES),
    ]
    for cost in costs:
        each = " ".join(
            f"{f'{cost.origin_us[n]:.2f} + {cost.receiver_us[n]:.2f}':>16}" for n in MESSAGES
        )
        lines.append(
            f"{cost.key_type:<8} {cost.sign_us:>7.0f} {cost.verify_us:>7.0f} "
            f"{cost.learn_us:>7.0f}   {each}"
        )
    lines += ["", "bytes that signing adds, per message"]
    for cost in costs:
        each = " ".join(f"{cost.bytes[n]:>16.2f}" for n in MESSAGES)
        lines.append(f"{cost.key_type:<32}   {each}")
    return "\n".join(lines)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=7, help="the best round is reported")
    parser.add_argument("--json", action="store_true", help="print JSON on the last line")
    options = parser.parse_args()
    costs = [measure(key_type, options.rounds) for key_type in KEY_TYPES]
    print(table(costs))
    if options.json:
        print(json.dumps({cost.key_type: attrs.asdict(cost) for cost in costs}))


if __name__ == "__main__":
    with clean_exit():
        main()
