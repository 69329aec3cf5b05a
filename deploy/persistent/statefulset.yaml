# Patch: the fields in which the StatefulSet differs from the Deployment.
- { op: replace, path: /kind, value: StatefulSet }
- { op: remove, path: /spec/strategy }
# After a full restart, all pods start together and merge their logs. In order, the first would serve from its own log alone.
- { op: add, path: /spec/podManagementPolicy, value: Parallel }
# A usage.log whose owner is set at every mount would count as a restored copy, which gives no share.
- { op: add, path: /spec/template/spec/securityContext/fsGroupChangePolicy, value: OnRootMismatch }
- op: add
  path: /spec/volumeClaimTemplates
  value:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        # storageClassName: fast    # Default: the cluster's default class.
        resources:
          requests:
            storage: 1Gi
