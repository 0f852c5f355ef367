# A dedicated CA. Any certificate that it signs can join the cluster, so use it for nothing else.
# Anyone who can create a CertificateRequest in this namespace can impersonate any node. Use
# cert-manager's approver-policy to restrict who can request which URI.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: plumtree-root
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: plumtree-ca
spec:
  isCA: true
  commonName: plumtree CA
  secretName: plumtree-ca
  duration: 87600h
  renewBefore: 8760h
  privateKey:
    algorithm: ECDSA
    size: 256
  issuerRef:
    name: plumtree-root
    kind: Issuer
    group: cert-manager.io
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: plumtree-ca
spec:
  ca:
    secretName: plumtree-ca
