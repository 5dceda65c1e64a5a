# For `promtool test rules`. Each check lists all alerts that fire at that time, so it also proves that the others don't.
rule_files:
  - ../../deploy/grafana/alerts.yaml
evaluation_interval: 1m

tests:
  - name: nothing fires while KeepStep repairs everything by itself
    interval: 1m
    input_series:
      # The server dies after an hour and is back 3 minutes later.
      - {series: 'up{job="keepstep", instance="a"}', values: '1+0x59 0+0x2 1+0x200'}
      - {series: 'keepstep_reconciler_pass_age_seconds{job="keepstep", instance="a"}', values: '1+0x59 stale _x2 1+0x200'}
      # The database restarts: two minutes of failures.
      - {series: 'keepstep_database_failures_total{job="keepstep", instance="a"}', values: '0+0x99 60+60x1 120+0x200'}
      # A node with ten jobs dies, and they are unreachable for two minutes. Other failures are rare.
      - {series: 'keepstep_failures_total{job="keepstep", instance="a", cause="node_lost", class="infrastructure"}', values: '1+0x149 11+0x150'}
      - {series: 'keepstep_failures_total{job="keepstep", instance="a", cause="exception", class="user_error"}', values: '0+1x300'}
      - {series: 'keepstep_jobs_unreachable{job="keepstep", instance="a"}', values: '0+0x149 10+0x1 0+0x150'}
      # Some job always waits, but one starts every hour.
      - {series: 'keepstep_jobs{job="keepstep", instance="a", state="PENDING"}', values: '3+0x300'}
      - {series: 'keepstep_queue_wait_seconds_count{job="keepstep", instance="a"}', values: '1+0x59 2+0x59 3+0x59 4+0x59 5+0x60'}
      - {series: 'keepstep_reconciler_errors_total{job="keepstep", instance="a"}', values: '0+0x99 1+0x200'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[5h])', eval_time: 5h, exp_samples: []}

  - name: the only server is down
    interval: 1m
    input_series:
      - {series: 'up{job="keepstep", instance="a"}', values: '1+0x9 0+0x60'}
    promql_expr_test:
      - {expr: 'count by (alertname, severity) (ALERTS{alertstate="firing"})', eval_time: 14m, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="KeepStepDown", severity="critical"}', value: 1}]

  - name: the control loop stands still
    interval: 1m
    input_series:
      - {series: 'keepstep_reconciler_pass_age_seconds{job="keepstep", instance="a"}', values: '1+0x9 60+60x60'}
      - {series: 'keepstep_reconciler_pass_age_seconds{job="keepstep-test", instance="c"}', values: '1+0x80'}
    promql_expr_test:
      - {expr: 'count by (alertname, severity) (ALERTS{alertstate="firing"})', eval_time: 14m, exp_samples: []}
      - expr: count by (alertname, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{alertname="KeepStepControlLoopStopped", severity="critical", job="keepstep"}', value: 1}]

  - name: no pass has finished since the start
    interval: 1m
    input_series:
      - {series: 'keepstep_reconciler_pass_age_seconds{job="keepstep", instance="a"}', values: 'Inf+0x20'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{alertname="KeepStepControlLoopStopped", severity="critical"}', value: 1}]

  - name: the database is away, which also stops the control loop, but one alert is enough
    interval: 1m
    input_series:
      - {series: 'keepstep_database_failures_total{job="keepstep", instance="a"}', values: '0+0x9 60+60x60'}
      - {series: 'keepstep_reconciler_pass_age_seconds{job="keepstep", instance="a"}', values: '1+0x9 60+60x60'}
    promql_expr_test:
      - {expr: 'count by (alertname, severity) (ALERTS{alertstate="firing"})', eval_time: 18m, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="KeepStepDatabaseFailing", severity="critical"}', value: 1}]

  - name: jobs stay unreachable
    interval: 1m
    input_series:
      - {series: 'keepstep_jobs_unreachable{job="keepstep", instance="a"}', values: '0+0x9 2+0x60'}
    promql_expr_test:
      - {expr: 'count by (alertname, severity) (ALERTS{alertstate="firing"})', eval_time: 24m, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 26m
        exp_samples: [{labels: '{alertname="KeepStepJobsUnreachable", severity="critical"}', value: 1}]

  - name: the control loop fails at the same job again and again
    interval: 1m
    input_series:
      - {series: 'keepstep_reconciler_errors_total{job="keepstep", instance="a"}', values: '0+60x60'}
    promql_expr_test:
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="KeepStepControlLoopErrors", severity="warning"}', value: 1}]

  - name: a bad node kills a process every minute
    interval: 1m
    input_series:
      - {series: 'keepstep_failures_total{job="keepstep", instance="a", cause="signal", class="infrastructure"}', values: '0+1x200'}
    promql_expr_test:
      - {expr: 'count by (alertname, severity) (ALERTS{alertstate="firing"})', eval_time: 2h, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples: [{labels: '{alertname="KeepStepInfrastructureFailures", severity="warning"}', value: 1}]

  - name: jobs wait and none starts
    interval: 1m
    input_series:
      - {series: 'keepstep_jobs{job="keepstep", instance="a", state="PENDING"}', values: '0+0x9 4+0x200'}
      - {series: 'keepstep_queue_wait_seconds_count{job="keepstep", instance="a"}', values: '7+0x210'}
    promql_expr_test:
      - {expr: 'count by (alertname, severity) (ALERTS{alertstate="firing"})', eval_time: 2h, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 135m
        exp_samples: [{labels: '{alertname="KeepStepJobsWaiting", severity="warning"}', value: 1}]

  - name: KeepStepBreakerTripped
    interval: 1m
    input_series:
      - {series: 'keepstep_breaker_tripped{job="keepstep"}', values: '1+0x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 0m, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="KeepStepBreakerTripped", severity="critical"}', value: 1}]

  - name: KeepStepNoNodeLeft
    interval: 1m
    input_series:
      - {series: 'keepstep_nodes{job="keepstep", status="healthy"}', values: '0+0x60'}
      - {series: 'keepstep_nodes{job="keepstep", status="drained"}', values: '2+0x60'}
      - {series: 'keepstep_jobs{job="keepstep", state="PENDING"}', values: '1+0x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="KeepStepNoNodeLeft", severity="critical"}', value: 1}]

  - name: KeepStepNodeSick
    interval: 1m
    input_series:
      - {series: 'keepstep_node_cordoned{job="keepstep", node="n1", by="keepstep"}', values: '1+0x60'}
      - {series: 'keepstep_node_cordoned{job="keepstep", node="n2", by="person"}', values: '1+0x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 29m, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="KeepStepNodeSick", severity="warning"}', value: 1}]

  - name: KeepStepNodeLost
    interval: 1m
    input_series:
      - {series: 'keepstep_node_conditions{job="keepstep", node="n1", type="Unreachable"}', values: '1+0x60'}
      - {series: 'keepstep_node_conditions{job="keepstep", node="n2", type="Unreachable"}', values: '1+0x60'}
      - {series: 'keepstep_node_cordoned{job="keepstep", node="n2", by="person"}', values: '1+0x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="KeepStepNodeLost", severity="warning"}', value: 1}]

  - name: KeepStepCheckpointOld
    interval: 1m
    input_series:
      - {series: 'keepstep_checkpoint_age_seconds{job="keepstep", job_id="a"}', values: '10801+60x60'}
      - {series: 'keepstep_checkpoint_age_seconds{job="keepstep", job_id="b"}', values: '600+0x60'}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{alertname="KeepStepCheckpointOld", severity="warning"}', value: 1}]
