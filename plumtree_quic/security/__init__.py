"""X.509 identities, revocation, signatures, authorization policy and a development CA."""
