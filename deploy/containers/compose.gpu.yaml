# For a machine with NVIDIA GPUs, on top of compose.yaml. README.md explains the numbers.
services:
  keepstep:
    image: keepstep-gpu:0.4.0
    build: {target: gpu}
    command: [sh, /opt/keepstep/up.sh, --nodes, "1", --gpus-per-node, "${GPUS:?set GPUS to the number of GPUs}"]
    deploy:
      resources:
        reservations:
          devices: [{driver: nvidia, count: "${GPUS}", capabilities: [gpu]}]
    shm_size: ${SHM_SIZE:?set SHM_SIZE, such as 420gb. deploy/README.md says how much you need}
    ulimits: {memlock: -1}
    # devices: [/dev/infiniband] # only if jobs use RDMA. One machine needs none
