apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
  labels:
    app.kubernetes.io/name: plumtree
spec:
  replicas: 2
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: plumtree
      app.kubernetes.io/component: billing
  template:
    metadata:
      labels:
        # The NetworkPolicy and Prometheus select this label.
        app.kubernetes.io/name: plumtree
        app.kubernetes.io/component: billing
    spec:
      # Must exceed PLUMTREE_SHUTDOWN_TIMEOUT.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: plumtree
                    app.kubernetes.io/component: billing
      containers:
        - name: node
          # Replace this with the image of your service, and remove the "code" volume.
          image: plumtree-quic:0.11.0
          command: [env, --block-signal=TERM, python, /code/billing.py]
          env:
            # shop.py derives the queue's identities from this.
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: PLUMTREE_INSTANCE
              value: auto
            - name: PLUMTREE_ADVERTISE_ADDR
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: PLUMTREE_SEEDS
              value: keeper:7946
            - name: PLUMTREE_PRESET
              value: lan
            # With one zone on all nodes, a slow member does not throttle the publishers.
            - name: PLUMTREE_ZONE
              value: main
            - name: PLUMTREE_CERT
              value: /identity/tls.crt
            - name: PLUMTREE_KEY
              value: /identity/tls.key
            - name: PLUMTREE_CA
              value: /identity/ca.crt
            - name: PLUMTREE_STATE_DIR
              value: /state/plumtree
            - name: PLUMTREE_HTTP_PROBES
              value: :9464
            # Well above the subscriber's timeout (15 s), so that running calls can finish.
            - name: PLUMTREE_SHUTDOWN_TIMEOUT
              value: 25s
          ports:
            - {name: quic, containerPort: 7946, protocol: UDP}
            - {name: http, containerPort: 9464, protocol: TCP}
          # Allows five minutes for the start, before the liveness probe takes over.
          startupProbe:
            httpGet: {path: /metrics, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 60
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /metrics, port: http}
            periodSeconds: 20
            timeoutSeconds: 10
          # A replica holds the group's backlog in memory. See docs/sizing.md.
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            limits: {cpu: "2", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: identity, mountPath: /identity, readOnly: true}
            - {name: code, mountPath: /code, readOnly: true}
            - {name: state, mountPath: /state}
      volumes:
        # Holds no jobs, only the socket for commands such as `plumtree-quic status`.
        - name: state
          emptyDir:
            sizeLimit: 16Mi
        - name: code
          configMap:
            name: billing
        - name: identity
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: plumtree-ca
              # All replicas have one identity, so that a replacement continues the group's work.
              csi.cert-manager.io/uri-sans: spiffe://cluster.local/${POD_NAMESPACE}/node/billing
              csi.cert-manager.io/key-usages: digital signature,server auth,client auth
              csi.cert-manager.io/key-algorithm: ECDSA
              csi.cert-manager.io/key-size: "256"
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/duration: 168h
              csi.cert-manager.io/renew-before: 56h
              csi.cert-manager.io/fs-group: "65532"
