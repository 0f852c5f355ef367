apiVersion: apps/v1
kind: Deployment
metadata:
  name: plumtree
  labels:
    app.kubernetes.io/name: plumtree
spec:
  # `replicas` is omitted, because every apply would override the autoscaler.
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
      containers:
        - name: node
          # Replace this with the image of your service. See deploy/README.md.
          image: plumtree-quic:0.11.0
          args: [node]
          env:
            # The pods share a certificate, so derive each instance name from the pod's address.
            - name: PLUMTREE_INSTANCE
              value: auto
            - name: PLUMTREE_ADVERTISE_ADDR
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: PLUMTREE_SEEDS
              value: plumtree:7946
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
          ports:
            - name: quic
              containerPort: 7946
              protocol: UDP
            - name: http
              containerPort: 9464
              protocol: TCP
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
          # Do not use /healthz: it fails during a partition, which a restart cannot fix.
          livenessProbe:
            httpGet: {path: /metrics, port: http}
            periodSeconds: 20
            timeoutSeconds: 10
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            limits: {cpu: "2", memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            # Mount without subPath, so that the kubelet updates a renewed certificate in place.
            - name: identity
              mountPath: /identity
              readOnly: true
            # Ephemeral. Holds the socket for commands such as `plumtree-quic status`.
            - name: state
              mountPath: /state
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: identity
          secret:
            secretName: plumtree
            defaultMode: 0400
        - name: state
          emptyDir:
            sizeLimit: 1Gi
        - name: tmp
          emptyDir:
            sizeLimit: 256Mi
