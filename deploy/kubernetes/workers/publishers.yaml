# Makes each pod a publisher that holds its own charges on its disk. The keepers are in ../keepers.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: plumtree
spec:
  # Keeps the workers, which also have the name label, out of this selector. These pods are
  # publishers despite the label's value, which stays because a selector cannot be changed.
  selector:
    matchLabels:
      app.kubernetes.io/component: keeper
  template:
    metadata:
      labels:
        app.kubernetes.io/component: keeper
    spec:
      containers:
        - name: node
          env:
            - name: PLUMTREE_STORAGE__ENABLED
              value: "true"
            # Each pod keeps the charges that it publishes until a worker has billed them.
            - name: PLUMTREE_KEEP_FOR
              value: billing:/*/node/billing:charges
            # Room for an hour without workers, at 100 charges a second of up to 800 bytes each.
            # After that, publishing raises OutboxFull.
            - name: PLUMTREE_STORAGE__MAX_MESSAGES
              value: "360000"
            - name: PLUMTREE_STORAGE__MAX_BYTES
              value: "629145600"
          # The index of a full outbox takes about 200 MB, besides the message cache.
          resources:
            limits: {memory: 1Gi}
  # The store and the outbox can each take 1.7 times max_bytes (600 MiB).
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 3Gi
---
# Excludes the workers, because Kubernetes refuses to evict a pod that matches two budgets.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: plumtree
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: plumtree
      app.kubernetes.io/component: keeper
