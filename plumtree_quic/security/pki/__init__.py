"""X.509 certificates and CRLs: file formats, path validation, identities and revocation."""
