# Issues the keepers' Secret with cert-manager, without its CSI driver. Apply it together with
# ../../cert-manager/issuer.yaml.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: keeper
spec:
  secretName: keeper
  duration: 2160h
  renewBefore: 720h
  # All keepers have one identity, so that they can copy jobs from each other.
  uris:
    - spiffe://cluster.local/node/keeper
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
