apiVersion: apps/v1
kind: Deployment
metadata:
  name: plumtree
  labels:
    app.kubernetes.io/name: plumtree
spec:
  # The autoscaler sets the number of replicas. A number here would undo that with every "apply".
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
          # Your service with a node in it takes the place of this image: see README.md.
          image: plumtree-quic:0.3.0
          args: [node]
          env:
            # All pods have the same certificate. This names each of them after its address.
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
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          # Not /healthz: that fails for a node that is cut off, and no restart mends a network.
          livenessProbe:
            httpGet: {path: /metrics, port: http}
            initialDelaySeconds: 30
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
            # Whole, without subPath: so the kubelet brings a renewed certificate into running pods.
            - name: identity
              mountPath: /identity
              readOnly: true
            # For commands such as `plumtree-quic status`. It ends with the pod.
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
