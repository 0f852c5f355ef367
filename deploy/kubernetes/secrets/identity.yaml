# A StatefulSet cannot reference a different Secret for each pod. The volume therefore projects all
# Secrets, and each container mounts only its own files, so it cannot read another pod's key.
# However, every kubelet that runs a pod has all the keys. Files mounted by subPath are never
# updated, so restart the pods after a renewal.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: plumtree
spec:
  template:
    spec:
      containers:
        - name: node
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          volumeMounts:
            - name: identity
              mountPath: /identity/tls.crt
              subPathExpr: $(POD_NAME)/tls.crt
              readOnly: true
            - name: identity
              mountPath: /identity/tls.key
              subPathExpr: $(POD_NAME)/tls.key
              readOnly: true
            - name: identity
              mountPath: /identity/ca.crt
              subPathExpr: $(POD_NAME)/ca.crt
              readOnly: true
      volumes:
        - name: identity
          projected:
            defaultMode: 0400
            # One entry per replica. No pod starts until all of these Secrets exist.
            sources:
              - secret:
                  name: plumtree-0
                  items:
                    - {key: tls.crt, path: plumtree-0/tls.crt}
                    - {key: tls.key, path: plumtree-0/tls.key}
                    - {key: ca.crt, path: plumtree-0/ca.crt}
              - secret:
                  name: plumtree-1
                  items:
                    - {key: tls.crt, path: plumtree-1/tls.crt}
                    - {key: tls.key, path: plumtree-1/tls.key}
                    - {key: ca.crt, path: plumtree-1/ca.crt}
              - secret:
                  name: plumtree-2
                  items:
                    - {key: tls.crt, path: plumtree-2/tls.crt}
                    - {key: tls.key, path: plumtree-2/tls.key}
                    - {key: ca.crt, path: plumtree-2/ca.crt}
