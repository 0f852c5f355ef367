"""The keyUsage extension that the development CA and the startup self-test issue."""

from cryptography import x509


def key_usage(*, ca: bool) -> x509.KeyUsage:
    """Return the keyUsage extension for a CA or node certificate."""
    return x509.KeyUsage(
        digital_signature=not ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=ca,
        crl_sign=ca,
        encipher_only=False,
        decipher_only=False,
    )
