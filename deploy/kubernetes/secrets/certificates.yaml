# Issues this variant's Secrets with cert-manager, without its CSI driver. Apply it together with
# ../cert-manager/issuer.yaml. Pods pick up renewed Secrets only when they restart.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: plumtree-0
spec:
  secretName: plumtree-0
  duration: 2160h
  renewBefore: 720h
  # The node's identity: exactly one URI, unique to each pod.
  uris:
    - spiffe://cluster.local/node/plumtree-0
  usages:
    - digital signature
    - server auth
    - client auth
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  issuerRef:
    name: plumtree-ca
    kind: Issuer
    group: cert-manager.io
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: plumtree-1
spec:
  secretName: plumtree-1
  duration: 2160h
  renewBefore: 720h
  # The node's identity: exactly one URI, unique to each pod.
  uris:
    - spiffe://cluster.local/node/plumtree-1
  usages:
    - digital signature
    - server auth
    - client auth
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  issuerRef:
    name: plumtree-ca
    kind: Issuer
    group: cert-manager.io
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: plumtree-2
spec:
  secretName: plumtree-2
  duration: 2160h
  renewBefore: 720h
  # The node's identity: exactly one URI, unique to each pod.
  uris:
    - spiffe://cluster.local/node/plumtree-2
  usages:
    - digital signature
    - server auth
    - client auth
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  issuerRef:
    name: plumtree-ca
    kind: Issuer
    group: cert-manager.io
