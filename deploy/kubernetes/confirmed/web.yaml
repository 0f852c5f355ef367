apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  labels:
    app.kubernetes.io/name: plumtree
spec:
  replicas: 2
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: plumtree
      app.kubernetes.io/component: web
  template:
    metadata:
      labels:
        # The NetworkPolicy and Prometheus select this label.
        app.kubernetes.io/name: plumtree
        app.kubernetes.io/component: web
    spec:
      # Must exceed the preStop hook plus PLUMTREE_SHUTDOWN_TIMEOUT.
      terminationGracePeriodSeconds: 45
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
                    app.kubernetes.io/component: web
      containers:
        - name: node
          # Replace this with the image of your service, and remove the "code" volume.
          image: plumtree-quic:0.11.0
          command: [env, --block-signal=TERM, python, /code/web.py]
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
            # A request takes up to 10 s, and the node allows running work 70% of this timeout.
            - name: PLUMTREE_SHUTDOWN_TIMEOUT
              value: 30s
            # Use "::" in an IPv6 cluster.
            - name: API_HOST
              value: 0.0.0.0
          ports:
            - {name: quic, containerPort: 7946, protocol: UDP}
            - {name: http, containerPort: 9464, protocol: TCP}
            - {name: api, containerPort: 8000, protocol: TCP}
          # Keeps serving until the Service has stopped routing new connections to this pod.
          lifecycle:
            preStop:
              exec:
                command: [sleep, "5"]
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
          # See docs/sizing.md.
          resources:
            requests: {cpu: 250m, memory: 128Mi}
            limits: {cpu: "2", memory: 512Mi}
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
            name: web
        - name: identity
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: plumtree-ca
              # The keepers confirm only this identity's jobs (see their PLUMTREE_KEEP_FOR).
              csi.cert-manager.io/uri-sans: spiffe://cluster.local/${POD_NAMESPACE}/node/web
              csi.cert-manager.io/key-usages: digital signature,server auth,client auth
              csi.cert-manager.io/key-algorithm: ECDSA
              csi.cert-manager.io/key-size: "256"
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/duration: 168h
              csi.cert-manager.io/renew-before: 56h
              csi.cert-manager.io/fs-group: "65532"
