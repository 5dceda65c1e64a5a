apiVersion: v2
name: keepstep
description: Runs training jobs, and keeps them in step when processes, GPUs and nodes fail
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.29.0-0"
