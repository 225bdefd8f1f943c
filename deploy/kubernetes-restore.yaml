# The first primary's volume, and a pod that fills it from an archive before the StatefulSet exists.
# See docs/topics/containers.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-primacy-2
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: v1
kind: Pod
metadata:
  name: primacy-restore
spec:
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: primacy
      image: registry.example/primacy  # Replace with the image that you built.
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/primacy}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-primacy-2}
