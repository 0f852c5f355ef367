apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keeper
spec:
  template:
    spec:
      containers:
        - name: node
          volumeMounts:
            - name: identity
              mountPath: /identity
              readOnly: true
      volumes:
        - name: identity
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: plumtree-ca
              # All keepers have one identity, so that they can copy jobs from each other.
              csi.cert-manager.io/uri-sans: spiffe://cluster.local/${POD_NAMESPACE}/node/keeper
              csi.cert-manager.io/key-usages: digital signature,server auth,client auth
              csi.cert-manager.io/key-algorithm: ECDSA
              csi.cert-manager.io/key-size: "256"
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/duration: 168h
              csi.cert-manager.io/renew-before: 56h
              csi.cert-manager.io/fs-group: "65532"
