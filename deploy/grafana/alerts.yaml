# Prometheus alert rules for KeepStep. README.md explains each alert.
#
# Severity: critical needs a person now, warning can wait for working hours. KeepStep restarts jobs and moves them to other nodes
# by itself, so none of that raises an alert.
groups:
  - name: keepstep
    rules:
      - alert: KeepStepDown
        expr: max by (job) (up{job=~"keepstep.*"}) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: No KeepStep server of {{ $labels.job }} answers Prometheus.
          description: >-
            Running jobs keep training, but you cannot submit jobs, and jobs that lose a node wait. Prometheus shows the error under Status,
            Targets. With 401, it has an old token. If the server has stopped, run `keepstep up` on its machine.
            A repair of that machine also causes this, and should end within 30 minutes.
          runbook: docs/how-to/monitor.md

      - alert: KeepStepControlLoopStopped
        expr: >-
          min by (job) (keepstep_reconciler_pass_age_seconds) > 30
          unless on (job) sum by (job) (increase(keepstep_database_failures_total[5m])) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: No server of {{ $labels.job }} manages the jobs.
          description: >-
            Running jobs keep training, but new jobs wait, and so do jobs that lose a node. Open /readyz for the reason and read server.log.
            If a server runs but does nothing, restart it.
          runbook: docs/how-to/monitor.md

      - alert: KeepStepDatabaseFailing
        expr: sum by (job) (increase(keepstep_database_failures_total[5m])) > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: The database of {{ $labels.job }} does not answer.
          description: >-
            Running jobs keep training, but requests get 503, and jobs that lose a node wait. Check that the database runs, and that its disk
            has room. server.log has the error. KeepStep continues by itself when the database answers.
          runbook: docs/recovery.md#when-the-server-or-rays-head-fails

      - alert: KeepStepJobsUnreachable
        expr: max by (job) (keepstep_jobs_unreachable) > 0
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: KeepStep cannot reach {{ $value }} jobs of {{ $labels.job }}.
          description: >-
            They may still be training, so KeepStep doesn't start them again. Open /readyz: it says whether Ray answers. If it doesn't, repair
            or restart the Ray cluster. If it does, `keepstep status` names these jobs. Give them up with `keepstep cancel`.
          runbook: docs/recovery.md#when-the-server-or-rays-head-fails

      - alert: KeepStepControlLoopErrors
        expr: sum by (job) (increase(keepstep_reconciler_errors_total[10m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The control loop of {{ $labels.job }} keeps failing at something.
          description: >-
            KeepStep leaves the affected job alone and manages the others. Lines with the level ERROR in server.log name the job.
          runbook: docs/recovery.md#when-the-server-or-rays-head-fails

      - alert: KeepStepInfrastructureFailures
        expr: sum by (job) (increase(keepstep_failures_total{class="infrastructure"}[1h])) >= 3
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: Nodes or processes of {{ $labels.job }} keep failing, {{ $value | printf "%.0f" }} times in the last hour.
          description: >-
            KeepStep restarts the jobs, but a job pauses if it gains no step. `keepstep ls` shows which jobs restart most, and
            `keepstep incidents JOB --json` names the node (blamed_node). If they share a node, run `keepstep node drain`.
          runbook: docs/recovery.md#when-the-server-or-rays-head-fails

      - alert: KeepStepJobsWaiting
        expr: >-
          max by (job) (keepstep_jobs{state="PENDING"}) > 0
          and on (job) max by (job) (increase(keepstep_queue_wait_seconds_count[10m])) == 0
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} jobs of {{ $labels.job }} wait, and none has started for two hours."
          description: >-
            Run `keepstep get JOB` for one of them: it says what the job waits for. `keepstep node list` shows nodes with problems. If all nodes are
            busy, the cluster is just full.
          runbook: docs/how-to/monitor.md

      - alert: KeepStepBreakerTripped
        expr: max by (job) (keepstep_breaker_tripped) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: KeepStep has stopped cordoning sick nodes of {{ $labels.job }}.
          description: >-
            It cordoned half of the nodes in a short time, so further sick nodes keep taking jobs.
            Look for a common cause with `keepstep node list`. Then run `keepstep node reset-breaker -r REASON`.
          runbook: docs/how-to/sick-nodes.md#alarms

      - alert: KeepStepNoNodeLeft
        expr: max by (job) (keepstep_nodes{status=~"healthy|warning"}) == 0 and max by (job) (keepstep_jobs{state="PENDING"}) > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: No node of {{ $labels.job }} takes jobs.
          description: >-
            For 10 minutes, jobs have waited while every node was cordoned or lost. A repair of the only node also causes this.
            `keepstep node list` says what to do about each node.
          runbook: docs/how-to/sick-nodes.md#alarms

      - alert: KeepStepNodeSick
        expr: max by (job, node) (keepstep_node_cordoned{by="keepstep"}) == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.node }} of {{ $labels.job }} is sick.
          description: >-
            KeepStep took a node out 30 minutes ago, and it has not returned.
            `keepstep node get NODE` says why and what to do.
          runbook: docs/how-to/sick-nodes.md

      - alert: KeepStepNodeLost
        expr: max by (job, node) (keepstep_node_conditions{type="Unreachable"}) unless max by (job, node) (keepstep_node_cordoned)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.node }} has left the cluster of {{ $labels.job }}.
          description: >-
            A node that was not cordoned has been gone for 15 minutes.
            Check its power, network, and service or pod. If it is gone for good, run `keepstep node clear NODE -r REASON`.
          runbook: docs/how-to/sick-nodes.md

      - alert: KeepStepCheckpointOld
        expr: max by (job, job_id) (keepstep_checkpoint_age_seconds) > 3 * 3600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Job {{ $labels.job_id }} of {{ $labels.job }} has no recent checkpoint.
          description: >-
            A job has trained for three hours without a checkpoint. If it loses all its nodes, it repeats that work.
            `keepstep events JOB` shows whether checkpoints fail. Check the storage and the job's checkpoint interval.
          runbook: docs/recovery.md#when-the-server-or-rays-head-fails
