apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: plumtree
  labels:
    app.kubernetes.io/name: plumtree
spec:
  serviceName: plumtree
  replicas: 3
  # Nodes need no order: each goes on looking for its seeds until they are there.
  podManagementPolicy: Parallel
  # Time for a pod that came back to take up its links, before a rolling update goes on. Some
  # releases of Kubernetes ignore it with the policy Parallel.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: plumtree
  template:
    metadata:
      labels:
        app.kubernetes.io/name: plumtree
    spec:
      # Longer than PLUMTREE_SHUTDOWN_TIMEOUT (10 s): on SIGTERM a node hands over, leaves, closes.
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
          # Preferred, so that a cluster of fewer machines than replicas still runs all of them.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: plumtree
      containers:
        - name: node
          # Built from deploy/Containerfile and pushed to your registry: see "images" in README.md.
          image: plumtree-quic:0.3.0
          args: [node]
          env:
            - name: PLUMTREE_ADVERTISE_ADDR
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # Any of them is enough, and more replicas need no more seeds.
            - name: PLUMTREE_SEEDS
              value: plumtree-0.plumtree:7946,plumtree-1.plumtree:7946,plumtree-2.plumtree:7946
            - name: PLUMTREE_PRESET
              value: lan
            - name: PLUMTREE_CERT
              value: /identity/tls.crt
            - name: PLUMTREE_KEY
              value: /identity/tls.key
            - name: PLUMTREE_CA
              value: /identity/ca.crt
            - name: PLUMTREE_STATE_DIR
              value: /state/plumtree
            # Health, readiness and metrics alone: what else a node shows stays on its loopback.
            - name: PLUMTREE_HTTP_PROBES
              value: :9464
          ports:
            - name: quic
              containerPort: 7946
              protocol: UDP
            - name: http
              containerPort: 9464
              protocol: TCP
          # Started, certificate valid, seeds tried: so the first pod is ready alone.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          # Any answer shows that the process works. Not /healthz: that fails for a node that is cut
          # off from the others, and no restart mends a network.
          livenessProbe:
            httpGet: {path: /metrics, port: http}
            initialDelaySeconds: 30
            periodSeconds: 20
            timeoutSeconds: 10
          # docs/sizing.md says what a node takes. It never uses much more than one core; a tighter
          # limit would stop it in the middle of a probe.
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
            # SQLite, which a store is, may need a place for what does not fit its memory.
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
