name: fine-tune
framework: pytorch
command: python train.py
runtime: {packages: [datasets, peft], inherit: true}
inputs: {text: "s3://my-bucket/text/"}
outputs: {model: out/model}
resources: {nodes: 2, memory_gb: 3}
checkpoint: {snapshot_every_steps: 1}
