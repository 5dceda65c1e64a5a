# InfiniBand or RoCE for the workers. List it after `gpu`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  - target: {kind: RayCluster}
    patch: |
      # Use the name that your RDMA device plugin offers. "~1" stands for a slash.
      - {op: add, path: /spec/workerGroupSpecs/0/template/spec/containers/0/resources/limits/rdma~1rdma_shared_device_a, value: "1"}
      # Only the container runtime can raise this limit. Without it, NCCL would fail in the middle of a job's start.
      - op: add
        path: /spec/workerGroupSpecs/0/template/spec/initContainers
        value:
          - name: locked-memory
            image: keepstep-gpu
            command:
              - bash
              - -c
              - |
                [ "$(ulimit -l)" = unlimited ] && exit
                echo "RDMA needs unlimited locked memory, but pods get $(ulimit -l) KiB. Set LimitMEMLOCK=infinity for containerd on this node"
                exit 1
            terminationMessagePolicy: FallbackToLogsOnError
            resources:
              requests: {cpu: 100m, memory: 64Mi}
              limits: {memory: 64Mi}
            securityContext:
              allowPrivilegeEscalation: false
              capabilities: {drop: [ALL]}
