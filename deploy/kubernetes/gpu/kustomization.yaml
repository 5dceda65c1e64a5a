# Workers with 8 NVIDIA GPUs, sized for 42 GB of training state per node. ../README.md explains the numbers.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  - target: {kind: RayCluster}
    patch: |
      - {op: replace, path: /spec/workerGroupSpecs/0/template/spec/containers/0/image, value: keepstep-gpu}
      - op: replace
        path: /spec/workerGroupSpecs/0/template/spec/containers/0/resources
        value:
          requests: {cpu: "64", memory: 640Gi}
          limits: {memory: 640Gi, nvidia.com/gpu: "8"}
      - {op: test, path: /spec/workerGroupSpecs/0/template/spec/volumes/1/name, value: shared-memory}
      - {op: replace, path: /spec/workerGroupSpecs/0/template/spec/volumes/1/emptyDir/sizeLimit, value: 336Gi}
      - op: add
        path: /spec/workerGroupSpecs/0/template/spec/tolerations
        value: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
