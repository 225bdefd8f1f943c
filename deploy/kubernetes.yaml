# Three nodes on separate hosts. docs/topics/containers.md explains how to create the Secret.
apiVersion: v1
kind: Service
metadata:
  name: primacy
spec:
  clusterIP: None
  # The nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app: primacy}
  ports:
    - {name: read-write, port: 3307}
    - {name: read-only, port: 3308}
    - {name: api, port: 7104}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: primacy
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: primacy}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: primacy
spec:
  serviceName: primacy
  replicas: 3
  # The first start needs all nodes.
  podManagementPolicy: Parallel
  # A rolling update would stop a second pod while one with a lower number is down. Evict the pods
  # instead, which the disruption budget allows only while the others are ready.
  updateStrategy: {type: OnDelete}
  minReadySeconds: 10
  selector:
    matchLabels: {app: primacy}
  template:
    metadata:
      labels: {app: primacy}
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: primacy}
      containers:
        - name: primacy
          image: registry.example/primacy  # Replace with the image that you built.
          args: ["$(NODE)", "/bundles/$(NODE).tar"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: NODE
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
          # The memory limit sizes PostgreSQL's caches. There is no CPU limit, because throttling
          # can cost the primary its lease.
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          startupProbe:
            httpGet: {path: /liveness, port: 7104, scheme: HTTPS}
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /liveness, port: 7104, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          # A pod is ready only once it can vote, so an eviction keeps the majority.
          readinessProbe:
            httpGet: {path: /readiness, port: 7104, scheme: HTTPS}
            periodSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /var/lib/primacy}
            - {name: bundles, mountPath: /bundles, readOnly: true}
            - {name: shared-memory, mountPath: /dev/shm}
      volumes:
        # PostgreSQL's parallel queries need more than the runtime's 64 MB.
        - name: shared-memory
          emptyDir: {medium: Memory, sizeLimit: 256Mi}
        - name: bundles
          secret: {secretName: primacy-bundles, defaultMode: 0400}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
