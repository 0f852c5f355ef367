# The same helpers as in ../../spire/identity.yaml.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keeper
spec:
  template:
    spec:
      initContainers:
        - name: first-identity
          image: ghcr.io/spiffe/spiffe-helper:0.11.0
          args: [-config, /etc/spiffe-helper/helper.conf, -daemon-mode=false]
          resources: &resources
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 64Mi}
          securityContext: &locked
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts: &mounts
            - {name: identity, mountPath: /identity}
            - {name: spire, mountPath: /spiffe-workload-api, readOnly: true}
            - {name: spiffe-helper, mountPath: /etc/spiffe-helper, readOnly: true}
      containers:
        - name: node
          volumeMounts:
            - name: identity
              mountPath: /identity
              readOnly: true
        - name: identities
          image: ghcr.io/spiffe/spiffe-helper:0.11.0
          args: [-config, /etc/spiffe-helper/helper.conf]
          resources: *resources
          securityContext: *locked
          volumeMounts: *mounts
      volumes:
        - name: identity
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
        - name: spire
          csi:
            driver: csi.spiffe.io
            readOnly: true
        - name: spiffe-helper
          configMap:
            name: plumtree-spiffe-helper
