# A patch to apply after sidecar.yaml, which gives each sidecar of a StatefulSet a persistent volume: docs/sidecar.md.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: litellm
spec:
  # After a full restart, all pods start together and merge their logs.
  podManagementPolicy: Parallel
  # This list replaces the StatefulSet's own claims.
  volumeClaimTemplates:
    - metadata:
        name: quotum-state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
  template:
    spec:
      securityContext:
        # Lets the sidecar write to its volume. It applies to every container and volume of the pod.
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
      volumes:
        - { name: quotum-state, $patch: delete }
