apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keeper
spec:
  template:
    spec:
      containers:
        - name: node
          env:
            # This variant's identities do not include the namespace.
            - name: PLUMTREE_KEEP_FOR
              value: billing:/node/billing:charges:/node/web
          volumeMounts:
            # Mounted without subPath, so that a renewed certificate reaches running pods.
            - name: identity
              mountPath: /identity
              readOnly: true
      volumes:
        - name: identity
          secret:
            secretName: keeper
            defaultMode: 0400
