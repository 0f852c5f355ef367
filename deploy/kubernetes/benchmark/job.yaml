# Runs one node per pod. Keep "completions", "parallelism" and "--nodes" equal.
apiVersion: batch/v1
kind: Job
metadata:
  name: plumtree-benchmark
  labels:
    app.kubernetes.io/name: plumtree-benchmark
spec:
  completionMode: Indexed
  completions: 8
  parallelism: 8
  # A restarted pod would invalidate the measurement. Rerun the whole Job instead.
  backoffLimit: 0
  activeDeadlineSeconds: 1800
  template:
    metadata:
      labels:
        app.kubernetes.io/name: plumtree-benchmark
    spec:
      restartPolicy: Never
      # Gives the pods DNS names such as plumtree-benchmark-0.plumtree-benchmark.
      subdomain: plumtree-benchmark
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      # Spread the pods over all machines, so that the benchmark measures the real network.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: plumtree-benchmark
      containers:
        - name: member
          image: plumtree-quic:0.11.0
          args: [cluster-member, --nodes=8, --messages=20000, --size=1024, --rate=500]
          env:
            - name: PLUMTREE_ADVERTISE_ADDR
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: PLUMTREE_SEEDS
              value: plumtree-benchmark-0.plumtree-benchmark:7946,plumtree-benchmark-1.plumtree-benchmark:7946
            # A separate cluster name keeps the benchmark from joining the production cluster.
            - name: PLUMTREE_CLUSTER
              value: benchmark
            - name: PLUMTREE_PRESET
              value: lan
            - name: PLUMTREE_CERT
              value: /identity/tls.crt
            - name: PLUMTREE_KEY
              value: /identity/tls.key
            - name: PLUMTREE_CA
              value: /identity/ca.crt
          ports:
            - name: quic
              containerPort: 7946
              protocol: UDP
          resources:
            requests: {cpu: "1", memory: 128Mi}
            limits: {cpu: "2", memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: identity
              mountPath: /identity
              readOnly: true
      volumes:
        - name: identity
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: plumtree-ca
              csi.cert-manager.io/uri-sans: spiffe://cluster.local/${POD_NAMESPACE}/benchmark/${POD_NAME}
              csi.cert-manager.io/key-usages: digital signature,server auth,client auth
              csi.cert-manager.io/key-algorithm: ECDSA
              csi.cert-manager.io/key-size: "256"
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/duration: 24h
              csi.cert-manager.io/fs-group: "65532"
