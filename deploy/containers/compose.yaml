services:
  keepstep:
    image: keepstep-worker:0.4.0
    build:
      context: ../..
      dockerfile: deploy/containers/Dockerfile
      target: worker
      args: [PIP_EXTRA_INDEX_URL]
    environment:
      KEEPSTEP_HOST: 0.0.0.0 # inside the container; Docker publishes the port on this machine only
    ports: ["127.0.0.1:8765:8765"]
    volumes: ["state:/var/lib/keepstep"]
    shm_size: 8gb # for snapshots, see README.md
    healthcheck:
      test: [CMD, python, -c, "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8765/readyz')"]
      start_period: 2m
      interval: 10s
      timeout: 5s
    restart: unless-stopped
    stop_grace_period: 25m # at most, for jobs to save their state

volumes:
  state:
