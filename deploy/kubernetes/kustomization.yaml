namespace: keepstep

resources: [namespace.yaml, network.yaml, storage.yaml, database.yaml, ray.yaml, api.yaml, reconciler.yaml]

patches:
  - path: server-pod.yaml
    target: {kind: Deployment}

images: # put the name of your registry into newName
  - {name: keepstep-server, newName: keepstep-server, newTag: 0.2.0}
  - {name: keepstep-worker, newName: keepstep-worker, newTag: 0.2.0}
  - {name: keepstep-gpu, newName: keepstep-gpu, newTag: 0.2.0}

configMapGenerator:
  - name: settings
    literals:
      - KEEPSTEP_HOST=0.0.0.0
      - KEEPSTEP_DATABASE_URL=postgresql://keepstep@database/keepstep
      - KEEPSTEP_RAY_ADDRESS=ray-head-svc:6379
      - KEEPSTEP_STORAGE=/storage/keepstep
      - RAY_AUTH_MODE=token

secretGenerator:
  - name: keepstep
    envs: [secrets.env]
    options: {disableNameSuffixHash: true} # KubeRay reads it too, by this name
