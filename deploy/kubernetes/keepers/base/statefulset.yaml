# Keepers, which confirm jobs for publishers without a store. They have their own name label, so
# that the selectors of the StatefulSet "plumtree", its Service and its budget do not match them.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: keeper
  labels:
    app.kubernetes.io/name: plumtree-keeper
spec:
  serviceName: keeper
  replicas: 3
  # Nodes can start in any order, because they keep retrying their seeds.
  podManagementPolicy: Parallel
  # Lets a restarted pod reconnect before a rolling update continues. Some Kubernetes releases
  # ignore this with the Parallel policy.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: plumtree-keeper
  template:
    metadata:
      labels:
        app.kubernetes.io/name: plumtree-keeper
    spec:
      # Must exceed PLUMTREE_SHUTDOWN_TIMEOUT (10 s), the time allowed for a graceful shutdown.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          # Make this required if you have three machines and their volumes are local.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: plumtree-keeper
      containers:
        - name: node
          # Build this from deploy/Containerfile and push it to your registry (deploy/README.md).
          image: plumtree-quic:0.11.0
          args: [node]
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # All keepers have one identity. Each needs a name that stays with its volume.
            - name: PLUMTREE_INSTANCE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # GROUP:WORKERS:TOPICS:PUBLISHERS. The topics can change only while a keeper holds no
            # job. Do not list publishers that declare the group themselves, because their failed
            # jobs would be listed in two places, and could be retried in both. A patch that changes
            # this value must repeat POD_NAMESPACE above it, because Kustomize moves patched
            # variables first.
            - name: PLUMTREE_KEEP_FOR
              value: billing:/$(POD_NAMESPACE)/node/billing:charges:/$(POD_NAMESPACE)/node/web
            - name: PLUMTREE_STORAGE__ENABLED
              value: "true"
            # Room for an hour without workers, at a total of 100 charges a second of up to 800
            # bytes each. After that, kept_by raises NotCovered.
            - name: PLUMTREE_STORAGE__MAX_MESSAGES
              value: "360000"
            - name: PLUMTREE_STORAGE__MAX_BYTES
              value: "629145600"
            - name: PLUMTREE_ADVERTISE_ADDR
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # Each name resolves to all pods of its Service.
            - name: PLUMTREE_SEEDS
              value: plumtree:7946,keeper:7946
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
            # Exposes only health, readiness and metrics, not the status or the live page.
            - name: PLUMTREE_HTTP_PROBES
              value: :9464
          ports:
            - name: quic
              containerPort: 7946
              protocol: UDP
            - name: http
              containerPort: 9464
              protocol: TCP
          # Allows five minutes for the start, because opening a large store can take longer than
          # the liveness probe would wait.
          startupProbe:
            httpGet: {path: /metrics, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 60
          # A keeper on a new volume is ready once it has reached a member, and copied the others'
          # jobs. The first pods therefore have to start in parallel.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          # Any response proves that the process is alive. Do not use /healthz: it fails during a
          # partition, which a restart cannot fix.
          livenessProbe:
            httpGet: {path: /metrics, port: http}
            periodSeconds: 20
            timeoutSeconds: 10
          # See docs/sizing.md. A node uses little more than one core, but a tighter limit would
          # throttle it and delay failure detection probes.
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            limits: {cpu: "2", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: state
              mountPath: /state
            # For the temporary files of the SQLite store.
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tmp
          emptyDir:
            sizeLimit: 256Mi
  # The store and the outbox can each take 1.7 times max_bytes (600 MiB).
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 3Gi
