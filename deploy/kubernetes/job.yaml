# Trains in two pods with `keepstep launch`. Set the image, the claim and the command.
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimit: 20
  podFailurePolicy:
    rules:
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget}]}
      # After pod 0's eviction, the others exit with its code.
      - {action: Ignore, onExitCodes: {operator: In, values: [143]}}
      # The training has failed, or KeepStep has refused it. A new pod would not help.
      # A fault of a node or of the storage gives 75, and counts against backoffLimit.
      - {action: FailJob, onExitCodes: {operator: In, values: [1, 2]}}
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 120
      containers:
        - name: train
          image: REGISTRY/training
          workingDir: /work
          command: [keepstep, launch, --nnodes=2, --nproc-per-node=gpu, train.py]
          env:
            - {name: KEEPSTEP_DRAIN_SECONDS, value: "120"}  # the grace period above
            - name: KEEPSTEP_ALLOCATION  # a replaced pod continues the same run
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}}
          resources:
            limits: {nvidia.com/gpu: 8}
          volumeMounts:
            - {name: work, mountPath: /work}
            - {name: snapshots, mountPath: /dev/shm}
      volumes:
        - {name: work, persistentVolumeClaim: {claimName: training}}
        - {name: snapshots, emptyDir: {medium: Memory}}
