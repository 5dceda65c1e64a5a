# Images: `server` for the control plane, `worker` for nodes that train, `gpu` for those with GPUs. Build from the repository's root.
FROM python:3.14.8-slim-trixie AS base
ENV KEEPSTEP_STATE_DIR=/var/lib/keepstep RAY_USAGE_STATS_ENABLED=0 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore
# As in `keepstep head`: Ray must not kill agents when memory is short, and its logs and records stay small.
ENV RAY_memory_monitor_refresh_ms=0 RAY_ROTATION_MAX_BYTES=8388608 RAY_ROTATION_BACKUP_COUNT=1 RAY_event_stats_print_interval_ms=3600000
ENV RAY_task_events_report_interval_ms=0 RAY_maximum_gcs_destroyed_actor_cached_count=200 RAY_maximum_gcs_dead_worker_cached_count=200
ENV RAY_max_direct_call_object_size=1048576
RUN apt-get update && apt-get install -y --no-install-recommends tini && rm -rf /var/lib/apt/lists/* \
 && useradd --uid 1000 --create-home keepstep \
 && install -d -o keepstep -g keepstep -m 0700 /var/lib/keepstep
COPY constraints.txt /opt/keepstep/
WORKDIR /home/keepstep
# tini reaps orphans. It passes SIGTERM only to the main process, so ranks keep training while their node drains.
ENTRYPOINT ["tini", "--"]

FROM base AS package
RUN pip install -c /opt/keepstep/constraints.txt hatchling
COPY . /src
# With SOURCE_DATE_EPOCH, bytecode stays valid when a copy changes the times of files.
RUN python /src/deploy/containers/requirements.py postgres s3 notices > /requirements.txt \
 && pip wheel --no-deps --no-build-isolation --wheel-dir /dist /src /src/deploy/server-package \
 && SOURCE_DATE_EPOCH=1 pip install --no-deps --no-warn-script-location --root /package /dist/*.whl \
 && install -D -m 644 /src/deploy/containers/up.sh /package/opt/keepstep/up.sh

# All images share these layers, and add KeepStep last. So a change of its code costs only a few MB.
FROM base AS libraries
COPY --from=package /requirements.txt /opt/keepstep/
RUN pip install -c /opt/keepstep/constraints.txt -r /opt/keepstep/requirements.txt

FROM libraries AS server
COPY --from=package /package /
USER 1000
CMD ["keepstep", "up", "--host=0.0.0.0"]

FROM libraries AS torch
ARG PIP_EXTRA_INDEX_URL
RUN pip install -c /opt/keepstep/constraints.txt torch

FROM torch AS worker
COPY --from=package /package /
USER 1000
CMD ["sh", "/opt/keepstep/up.sh"]

# NCCL silently falls back to TCP without the verbs libraries, and torch.compile needs a compiler.
FROM torch AS gpu
RUN apt-get update && apt-get install -y --no-install-recommends g++ ibverbs-providers ibverbs-utils libibverbs1 \
 && rm -rf /var/lib/apt/lists/*
# Some clusters, such as GKE, mount the driver into this folder.
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility LD_LIBRARY_PATH=/usr/local/nvidia/lib64
RUN python -c "import torch; assert torch.version.cuda or torch.version.hip, 'PyTorch is a CPU build. Unset PIP_EXTRA_INDEX_URL'"
COPY --from=package /package /
USER 1000
CMD ["sh", "/opt/keepstep/up.sh"]
