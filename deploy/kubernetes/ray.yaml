# KubeRay turns this into pods. ray-head-svc is the service that it creates for the head.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: ray
spec:
  rayVersion: 2.60.0
  authOptions: {mode: token, secretName: keepstep}
  upgradeStrategy: {type: Recreate} # else nodes would keep the old KeepStep after an upgrade of the servers
  headGroupSpec:
    rayStartParams:
      num-cpus: "0" # keeps ranks off the head, which every job depends on
      include-dashboard: "false"
      node-name: $HOSTNAME
      object-store-memory: "200000000"
    template:
      metadata:
        labels: {app: ray}
      spec:
        serviceAccountName: keepstep
        securityContext: &user
          runAsNonRoot: true
          runAsUser: 1000
          runAsGroup: 1000
          fsGroup: 1000
          fsGroupChangePolicy: OnRootMismatch
          seccompProfile: {type: RuntimeDefault}
        containers:
          - name: ray-head
            image: keepstep-server
            resources:
              requests: {cpu: "1", memory: 4Gi}
              limits: {memory: 4Gi}
            securityContext: &unprivileged
              allowPrivilegeEscalation: false
              capabilities: {drop: [ALL]}
            volumeMounts: &mounts
              - {name: storage, mountPath: /storage}
              - {name: shared-memory, mountPath: /dev/shm}
        volumes:
          - &storage
            name: storage
            persistentVolumeClaim: {claimName: storage}
          - name: shared-memory
            emptyDir: {medium: Memory, sizeLimit: 256Mi}
  workerGroupSpecs:
    - groupName: default
      replicas: 2
      minReplicas: 0
      maxReplicas: 1000
      rayStartParams:
        node-name: $HOSTNAME
        object-store-memory: "200000000"
      template:
        metadata:
          labels: {app: ray}
        spec:
          serviceAccountName: keepstep
          securityContext: *user
          containers:
            - name: ray-worker
              image: keepstep-worker
              resources:
                requests: {cpu: "4", memory: 16Gi}
                limits: {memory: 16Gi} # for GPUs, see gpu/
              securityContext: *unprivileged
              volumeMounts: *mounts
          volumes:
            - *storage
            - name: shared-memory # for snapshots. What is in it counts against the memory limit
              emptyDir: {medium: Memory, sizeLimit: 8Gi}
