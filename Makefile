# Everything runs in .venv, which each target brings up to date by itself. Needs Python 3.11 or newer with pip, and make.
# CPU only: where pip would take the CUDA build of torch, point it to the CPU one, e.g. PIP_EXTRA_INDEX_URL=<index> make demo.

SHELL := /bin/bash
PYTHON ?= $(firstword $(foreach name,python3.11 python3.12 python3.13 python3,$(shell command -v $(name) 2>/dev/null)))
VENV := .venv
FOR_TESTS := torch,lightning,transformers,tensorflow,jax,postgres,s3,notices,tensorboard,dev,docs
SERVER := ./deploy/server-package
CUDA_VENV := $(VENV)-cuda
# The second package has headers that the stand-in needs.
CUDA_TORCH := torch==2.14.1 "nvidia-cuda-crt==13.0.*"
# With those of its dependencies that $(VENV) lacks.
DEEPSPEED := deepspeed==0.20.3 einops==0.8.2 hjson==3.1.0 ninja==1.13.2 py-cpuinfo==9.0.0
BIN := $(VENV)/bin
# Two cores must do for tests; libraries that take all of them only slow each other down.
export OMP_NUM_THREADS ?= 1
# Tests start thousands of processes. Without bytecode, each of them would compile KeepStep again.
unexport PYTHONDONTWRITEBYTECODE
# One worker more than cores, because many tests mostly wait.
PARALLEL := -n 3 --dist worksteal

.PHONY: setup demo test coverage constraints slow gpu test-cuda test-stacks coverage-gpu test-hosts ci nightly sim check audit docs reference bench bench-scale bench-recovery bench-runtime bench-inputs bench-frameworks bench-goodput bench-checkpoint bench-export bench-overhead bench-control-plane bench-scheduler bench-metrics bench-pages bench-studies release clean
.DELETE_ON_ERROR:

setup: $(VENV)/.all $(VENV)/.bench  ## everything that demo, test, check and bench need

demo: $(VENV)/.demo  ## a training job, a real kill -9, the recovery, and the same job unbroken for comparison; under two minutes
	$(BIN)/keepstep demo $(ARGS)

test: $(VENV)/.all  ## all tests but the slow ones; those with a real cluster one at a time
	$(BIN)/python -m pytest --ignore tests/cluster -m "not slow" $(PARALLEL) $(ARGS)
	$(BIN)/python -m pytest tests/cluster -m "not slow" $(ARGS)

coverage: $(VENV)/.all  ## which lines the fast tests without a cluster reach; the pages are in build/coverage
	$(BIN)/python -m pytest --ignore tests/cluster -m "not slow" $(PARALLEL) --cov --cov-report=term:skip-covered --cov-report=html $(ARGS)

slow: $(VENV)/.all  ## the tests that take minutes, random schedules and long soaks included; takes hours
	$(BIN)/python -m pytest -m slow $(ARGS)

gpu: $(VENV)/.all  ## `keepstep doctor --gpu`, then the PyTorch, TensorFlow and JAX examples on a GPU, with a kill each; says why it skips one
	$(BIN)/keepstep doctor --gpu; doctor=$$?; $(BIN)/python -m pytest tests/cluster/test_gpu.py -k cuda -rs $(ARGS) && exit $$doctor

test-cuda: $(CUDA_VENV)/.all  ## the CUDA build of torch, with NCCL's watchdog and flight recorder, on a stand-in for the GPU. Installs 6 GB
	$(CUDA_VENV)/bin/python -m pytest tests/accelerators/cuda $(ARGS)

STACKS ?= newest oldest
test-stacks: $(STACKS:%=$(VENV)-%/.stacks)  ## DeepSpeed, TRL, datasets and trackers, in their newest and oldest versions; only one: STACKS=newest
	set -e; for stack in $(STACKS); do $(VENV)-$$stack/bin/python -m pytest tests/stacks $(ARGS); done

# The files that exist for accelerators.
GPU_CODE := keepstep/accelerators/*.py keepstep/frameworks/jax/gpus.py keepstep/launcher/started_device.py keepstep/rank/metrics.py \
  keepstep/frameworks/pytorch/{collectives,device,device_queue,gpus,group,joining,placing,timing}.py keepstep/snapshot/download.py \
  workers/agent/gpu_memory.py workers/health/{amdgpu,inventory,nvml,torch_checks}.py workers/logs/last_words.py \
  workers/policy/{collective_waits,gpu_faults}.py
GPU_COVERAGE := -m coverage run --rcfile tests/accelerators/coverage.toml --include "$$(realpath $(GPU_CODE) | paste -sd,)" -m pytest
coverage-gpu: $(CUDA_VENV)/.all  ## which lines of the code for accelerators the two test devices reach; fails below 90 %
	rm -rf build/coverage-gpu
	$(BIN)/python $(GPU_COVERAGE) tests/accelerators tests/keepstep/frameworks/test_{flight_recorder,missing_gpus}.py \
	  tests/workers/{agent/test_gpu_memory,health/test_amdgpu,health/test_probes,policy/test_collective_waits}.py $(ARGS)
	$(CUDA_VENV)/bin/python $(GPU_COVERAGE) tests/accelerators/cuda $(ARGS)
	$(BIN)/coverage combine -q --rcfile tests/accelerators/coverage.toml
	$(BIN)/coverage report --rcfile tests/accelerators/coverage.toml $(GPU_CODE)

test-hosts: $(VENV)/.all  ## several machines made of Linux namespaces: systemd, a lost machine, Slurm. Needs root
	$(BIN)/python -m pytest tests/cluster/test_hosts.py tests/cluster/test_slurm.py $(ARGS)

CI_BEGAN := $(or $(CI_BEGAN),$(shell date +%s))
ci: $(VENV)/.all  ## what must pass before a change lands: check, audit, docs and most tests; lists the tests that needed a second run
	PARALLEL="$(PARALLEL)" $(BIN)/python -m tests.ci $(CI_BEGAN) "not nightly and not soak" $(ARGS)

nightly: $(VENV)/.all  ## the long tests that `make ci` leaves out
	PARALLEL="$(PARALLEL)" $(BIN)/python -m tests.ci $(CI_BEGAN) "nightly and not soak" $(ARGS)

sim: $(VENV)/.all  ## the simulation over many seeds: make sim SIM_SEEDS=5000, or one: make sim SIM_SEED=17
	$(BIN)/python -m pytest tests/simulation --timeout=0 --sim-seeds $(or $(SIM_SEEDS),1000) $(if $(SIM_SEED),--sim-seed $(SIM_SEED)) $(ARGS)

check: $(VENV)/.all  ## lint, format, types, direction of imports
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python -m pytest tests/test_imports.py

OSV ?= https://api.osv.dev/v1/query
KNOWN = {"package": {"name": "requests", "ecosystem": "PyPI"}, "version": "2.19.0"}
audit: $(VENV)/.all  ## known vulnerabilities of the versions in constraints.txt; says so if their database cannot be reached
	@if $(BIN)/python -c 'import httpx; httpx.post("$(OSV)", json=$(KNOWN), timeout=20).json()["vulns"]' 2>/dev/null; then \
	  $(BIN)/pip-audit -r constraints.txt --no-deps --disable-pip --vulnerability-service osv --osv-url $(OSV) --progress-spinner off; \
	else echo "audit: SKIPPED, no answer from $(OSV). Run 'make audit' where it can be reached."; fi

# The CUDA libraries are left out: each build of torch names its own.
constraints: | $(VENV)/.all  ## renews constraints.txt; one package: ARGS="-P ray"; only what pyproject.toml now needs: ARGS=--no-upgrade
	mkdir -p build && cp constraints.txt build/constraints.txt
	echo '.[server,$(FOR_TESTS),bench]' | $(BIN)/uv pip compile -q - --python-version 3.11 --no-header --no-annotate \
	  --no-emit-package keepstep --no-emit-package keepstep-server $(or $(ARGS),--upgrade) -o build/constraints.txt
	{ grep '^#' constraints.txt; grep -vP '^(nvidia-(?!ml-py)|cuda-|triton=)' build/constraints.txt; } > build/renewed.txt
	mv build/renewed.txt constraints.txt

PAGES = README.md CHANGELOG.md SECURITY.md docs/*.md docs/*/*.md deploy/README.md deploy/*/README.md
# Pictures, examples and other files that the pages link to. Zensical does not check links to such files, but cp fails if one is missing.
LINKED = grep -oP '\]\(\K[\w.-]+/[\w./-]+(?<!\.md)(?=\))' $(PAGES) | sed -E 's,[^/]*:,,' | xargs realpath -m --relative-to=. | sort -u
docs: $(VENV)/.all  ## the documentation site in build/site; fails on a broken link or anchor
	rm -rf build/pages && mkdir -p build/pages && cp --parents $(PAGES) $$($(LINKED)) build/pages
	$(BIN)/zensical build --clean --strict

reference: $(VENV)/.all  ## writes what the code says about the job spec, states, commands and REST API into docs/reference
	$(BIN)/python -m docs.generate

bench: bench-scale bench-recovery bench-runtime bench-inputs bench-frameworks bench-goodput bench-checkpoint bench-export bench-overhead bench-control-plane bench-scheduler bench-metrics bench-pages bench-studies  ## all measurements of docs/benchmarks.md, one after the other

bench-scale: $(VENV)/.bench  ## a job with 1 GB of state beside torchrun and Ray Train, then LoRA and 1,024 simulated nodes; a quick look: ARGS="--jobs four --kills 1 --no-peers"
	$(BIN)/python benchmarks/scale.py $(ARGS)
	$(BIN)/python benchmarks/lora.py
	$(BIN)/python benchmarks/coordinator.py --ray
	$(BIN)/python benchmarks/manifest.py

bench-recovery: $(VENV)/.bench  ## submit to the first step and kill -9 to the next, beside torchrun and Ray Train; of a whole node: ARGS="--fault node --ranks 2"
	$(BIN)/python benchmarks/recovery.py $(ARGS)

bench-runtime: $(VENV)/.bench  ## a new runtime beside uv, and a cached one beside none and Ray's; a quick look: ARGS="--count 1 --pause 2"
	$(BIN)/python benchmarks/runtime.py $(ARGS)

bench-inputs: $(VENV)/.all  ## an input's copy from a local S3 server beside a plain parallel copy; a quick look: ARGS="--rounds 1"
	$(BIN)/python benchmarks/inputs.py $(ARGS)

bench-frameworks: $(VENV)-newest/.stacks  ## kills of a rank, an agent and a node in each framework, beside its own checkpoints; one row: ARGS="--only jax"
	$(VENV)-newest/bin/python benchmarks/frameworks.py $(ARGS)

bench-goodput: $(VENV)/.bench  ## 5 minutes of one kill a minute for each system; a quick look: ARGS="--seconds 90 --every 20"
	$(BIN)/python benchmarks/goodput.py $(ARGS)

bench-checkpoint: $(VENV)/.all  ## snapshots and checkpoints beside a plain copy and a plain write; a quick look: ARGS="--sizes 0 100 --pairs 3"
	$(BIN)/python benchmarks/checkpoint.py $(ARGS)

bench-export: $(VENV)/.all  ## memory of an export of 1 GiB beside its largest tensor; a quick look: ARGS="--tensor-mib 4"
	$(BIN)/python benchmarks/export.py $(ARGS)

bench-overhead: $(VENV)/.all  ## steps of an undisturbed training with KeepStep and without; a quick look: ARGS="--pairs 1 --seconds 5"
	$(BIN)/python benchmarks/overhead.py $(ARGS)

bench-control-plane: $(VENV)/.all  ## submits, lists and the reconciler's pass with up to 10,000 jobs; a quick look: ARGS="--jobs 100 --databases sqlite"
	$(BIN)/python benchmarks/control_plane.py $(ARGS)

bench-scheduler: $(VENV)/.all  ## waits of a made-up workload in both orders, and a pass with 10,000 waiting jobs; a trace: ARGS="--trace FILE --nodes 80"
	$(BIN)/python benchmarks/scheduler.py $(ARGS)
	$(BIN)/python benchmarks/scheduler.py --order least_run_time $(ARGS)
	$(BIN)/python benchmarks/busy_queue.py

bench-metrics: $(VENV)/.all  ## size and speed of the history of a million steps with ten metrics; a quick look: ARGS="--steps 50000"
	$(BIN)/python benchmarks/metric_history.py $(ARGS)

bench-pages: $(VENV)/.all  ## web pages with 10,000 jobs and 1,000 nodes, and 50 open tabs; a quick look: ARGS="--calls 10 --seconds 4"
	$(BIN)/python benchmarks/pages.py $(ARGS)

bench-studies: $(VENV)/.all  ## what the studies predict, beside a run ten times as long; a quick look: ARGS="--only data --steps 30"
	$(BIN)/python benchmarks/studies.py $(ARGS)

release: $(VENV)/.all  ## both wheels, source archive and notes in dist/, after the demo ran from the wheels in a new environment
	rm -rf dist
	$(BIN)/python deploy/server-package/release.py dist
	awk '/^## / {section++; next} section == 1' CHANGELOG.md > dist/notes.md
	@folder=$$(mktemp -d); trap 'rm -rf "$$folder"' EXIT; set -e; \
	  echo "Installing the wheels into a new environment, which takes a few minutes ..."; \
	  $(PYTHON) -m venv --without-pip "$$folder/env"; \
	  $(PYTHON) -m pip --python "$$folder/env/bin/python" install -q -c constraints.txt "$$(echo dist/keepstep-*.whl)[server,torch]" dist/keepstep_server-*.whl; \
	  cd "$$folder"; env/bin/keepstep demo --no-wait
	@ls -l dist

clean:
	rm -rf $(VENV) $(CUDA_VENV) $(VENV)-newest $(VENV)-oldest .coverage dist build .cache .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis

# Says what is installed and how long it takes, then shows in one line what pip does, if there is a terminal.
# pip would compile on one core, and the tests of all libraries too. A few files are for other Pythons, so they do not compile.
define install
@echo "Installing $(2) into $(VENV), which takes a few minutes the first time ..."
@set -o pipefail; $(PYTHON) -m pip --python $(BIN)/python install --no-compile --progress-bar off -c constraints.txt -e '.[$(1)]' -e $(SERVER) \
  | while IFS= read -r line; do [ ! -t 1 ] || printf '\r\033[K%.78s' "$$line"; done && { [ ! -t 1 ] || printf '\r\033[K'; }
@$(BIN)/python -W ignore -m compileall -qq -j 0 -x '/site-packages/.*/tests/' $(VENV)/lib || true
endef

# The system's pip fills the environment, since Debian's Python has no ensurepip to put one into it.
$(BIN)/python:
	$(if $(PYTHON),,$(error no Python 3 was found; install Python 3.11, or say make PYTHON=/path/to/python))
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "Python 3.11 or newer is needed, $(PYTHON) is older; say make PYTHON=...")'
	$(PYTHON) -m venv --without-pip $(VENV)

$(VENV)/.demo: pyproject.toml $(SERVER)/pyproject.toml constraints.txt | $(BIN)/python
	$(call install,torch,KeepStep and PyTorch)
	@touch $@

$(VENV)/.all: pyproject.toml $(SERVER)/pyproject.toml constraints.txt | $(BIN)/python
	$(call install,$(FOR_TESTS),KeepStep with all that tests need)
	@touch $@ $(VENV)/.demo

# Lets the target's environment find the packages that it lacks in $(VENV).
define inherit
echo "import site; site.addsitedir('$$($(BIN)/python -c '$(PACKAGES)')')" > "$$($(@D)/bin/python -c '$(PACKAGES)')/rest.pth"
ln -sf $(abspath $(BIN)/py-spy $(BIN)/uv) $(@D)/bin/
endef

$(VENV)-%/.stacks: tests/stacks/%.txt | $(VENV)/.all
	$(PYTHON) -m venv --clear --without-pip $(@D)
	$(inherit)
	DS_ACCELERATOR=cpu $(PYTHON) -m pip --python $(@D)/bin/python install -q --no-compile --no-build-isolation -r $<
	@touch $@

$(CUDA_VENV)/.all: | $(VENV)/.all
	$(PYTHON) -m venv --without-pip $(CUDA_VENV)
	$(PYTHON) -m pip --python $(CUDA_VENV)/bin/python install -q --no-compile $(CUDA_TORCH)
	$(inherit)
	$(PYTHON) -m pip --python $(CUDA_VENV)/bin/python install -q --no-compile --no-deps --no-build-isolation $(DEEPSPEED)
	@touch $@
PACKAGES = import site; print(site.getsitepackages()[0])

$(VENV)/.bench: $(VENV)/.all
	$(call install,bench,what benchmarks need)
	@touch $@
