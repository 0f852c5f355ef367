apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: plumtree
  labels:
    app.kubernetes.io/name: plumtree
spec:
  serviceName: plumtree
  replicas: 3
  # Nodes can start in any order, because they keep retrying their seeds.
  podManagementPolicy: Parallel
  # Lets a restarted pod reconnect before a rolling update continues. Some Kubernetes releases
  # ignore this with the Parallel policy.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: plumtree
  template:
    metadata:
      labels:
        app.kubernetes.io/name: plumtree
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
          # Preferred rather than required, so that replicas can outnumber machines.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: plumtree
      containers:
        - name: node
          # Build this from deploy/Containerfile and push it to your registry (deploy/README.md).
          image: plumtree-quic:0.11.0
          args: [node]
          env:
            - name: PLUMTREE_ADVERTISE_ADDR
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # One reachable seed is enough, so additional replicas need not be listed.
            - name: PLUMTREE_SEEDS
              value: plumtree-0.plumtree:7946,plumtree-1.plumtree:7946,plumtree-2.plumtree:7946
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
          # Ready once the node has started with a valid certificate and tried its seeds, so the
          # first pod can become ready on its own.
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
            limits: {cpu: "2", memory: 512Mi}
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
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
