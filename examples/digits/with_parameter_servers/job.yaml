name: digits-ps
framework: tensorflow
strategy: parameter_server
roles: {chief: 1, worker: 2, ps: 1}
command: [python, train.py, --steps, "1000"]
resources: {nodes: 2}
checkpoint: {every_steps: 100}
