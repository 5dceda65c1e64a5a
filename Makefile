# Everything runs in .venv, which each target brings up to date by itself. Needs Python with pip, and make.
# CPU only: where pip would take the CUDA build of torch, point it to the CPU one, e.g. PIP_EXTRA_INDEX_URL=<index> make demo.

SHELL := /bin/bash
# Ray and TensorFlow have no builds for a newer one yet.
VERSION := $(file < .python-version)
VENV := .venv
FOR_TESTS := torch,lightning,transformers,tensorflow,jax,postgres,s3,notices,tensorboard,dev,docs
SERVER := ./deploy/server-package
CUDA_VENV := $(VENV)-cuda
# With torch 2.16, DDP fails on the stand-in. The second package has headers that the stand-in needs.
CUDA_TORCH := torch==2.14.1 "nvidia-cuda-crt==13.0.*"
# With those of its dependencies that $(VENV) lacks.
DEEPSPEED := deepspeed==0.20.4 einops==0.8.2 hjson==3.1.0 ninja==1.13.2 py-cpuinfo==9.0.0
# Without its dependencies; see tests/stacks/torchtitan.txt.
TORCHTITAN := torchtitan==0.5.0
BIN := $(VENV)/bin
PYTHON := $(BIN)/python
# Two cores must do for tests; libraries that take all of them only slow each other down.
export OMP_NUM_THREADS ?= 1
# Tests start thousands of processes. Without bytecode, each of them would compile KeepStep again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help demo test test-promises test-slow test-features test-all soak check gpu docs reference bench audit constraints release clean
.DELETE_ON_ERROR:

help:  ## list these targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "make %-16s %s\n", $$1, $$2}' Makefile

demo: $(VENV)/.demo  ## train a model, kill -9 a rank, fail a GPU, and prove that the recovery was exact
	$(BIN)/keepstep demo $(ARGS)

PYTEST = $(PYTHON) -m pytest $(ARGS)
QUICK := -m "not (slow or exhaustive or soak)"
SLOW := -m "slow and not (exhaustive or soak)"
EXHAUSTIVE := -m "exhaustive and not soak"
NEED_CLUSTERS := tests/cluster tests/kubernetes tests/promises
# These measure time, so nothing may run beside them.
NEED_ALL_CORES := tests/keepstep/frameworks/test_bottlenecks.py
VERSION_MATRIX := tests/cluster/frameworks/test_versions.py
ignore = $(addprefix --ignore=,$(1))

# One worker more than the two cores that must do, because many tests mostly wait.
test: $(VENV)/.all  ## run the quick tests, with one real kill; pick some with ARGS="-k hang"
	$(PYTEST) -n 3 $(QUICK) $(call ignore,tests/cluster tests/kubernetes)

test-promises: $(VENV)/.all $(VENV)-newest/.stacks  ## check the ten promises on two real clusters
	$(PYTEST) -n 2 tests/promises

test-slow: $(VENV)/.all  ## run CI's other tests without a cluster
	$(PYTEST) -n 3 $(SLOW) $(call ignore,$(NEED_CLUSTERS))

test-features: $(VENV)/.all  ## run CI's other tests on clusters: the demo, isolation, PostgreSQL and more
	$(PYTEST) -n 2 --dist=loadfile $(SLOW) tests/cluster

PARTS := test-processes test-cluster test-hosts test-stacks test-versions test-cuda test-kubernetes
.PHONY: $(PARTS)

test-all:  ## run the next seven parts, which CI leaves out
	$(MAKE) --jobs=1 --keep-going $(PARTS)

test-processes: $(VENV)/.all  ## variations without a cluster
	$(PYTEST) -n 3 $(EXHAUSTIVE) $(call ignore,$(NEED_CLUSTERS) $(NEED_ALL_CORES))
	$(PYTEST) $(EXHAUSTIVE) $(NEED_ALL_CORES)

test-cluster: $(VENV)/.all  ## variations on local clusters
	$(PYTEST) -n 2 --dist=loadfile $(EXHAUSTIVE) tests/cluster $(call ignore,tests/cluster/deployment $(VERSION_MATRIX))

test-hosts: $(VENV)/.all  ## several hosts, systemd, Slurm and Unix users; needs root
	$(PYTEST) $(EXHAUSTIVE) tests/cluster/deployment
	$(PYTEST) $(SLOW) --unix-users tests/cluster

test-stacks: $(VENV)-newest/.stacks $(VENV)-oldest/.stacks  ## the newest and oldest DeepSpeed, TRL, datasets and trackers
	$(VENV)-newest/bin/python -m pytest $(ARGS) -n 2 tests/stacks
	$(VENV)-oldest/bin/python -m pytest $(ARGS) -n 2 tests/stacks

test-versions: $(VENV)/.all  ## old and new releases of each framework; needs micromamba
	$(PYTEST) $(VERSION_MATRIX)

test-cuda: $(CUDA_VENV)/.all  ## the CUDA build of PyTorch on a stand-in for the driver
	$(CUDA_VENV)/bin/python -m pytest $(ARGS) tests/accelerators/cuda

test-kubernetes: $(VENV)/.all  ## the images and the chart on a real Kubernetes; needs root
	$(PYTEST) tests/kubernetes

soak: $(VENV)/.all  ## look for rare races for hours; this blocks no change
	$(PYTEST) -n 2 tests/simulation/test_simulation.py --sim-seeds=2000
	$(PYTEST) -m soak

check: $(VENV)/.all  ## check lint, format, types and the direction of imports
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports

gpu: $(VENV)/.demo  ## kill and resume each kind of job on this machine's GPUs, with the PyTorch on your PATH
	$(BIN)/keepstep doctor --gpu --full $(ARGS)

PAGES = README.md CHANGELOG.md SECURITY.md docs/*.md docs/*/*.md deploy/README.md deploy/*/README.md
# Pictures, examples and other files that the pages link to. Zensical does not check links to such files, but cp fails if one is missing.
LINKED = grep -oP '\]\(\K[\w.-]+/[\w./-]+(?<!\.md)(?=\))' $(PAGES) | sed -E 's,[^/]*:,,' | xargs realpath -m --relative-to=. | sort -u
docs: $(VENV)/.all  ## build the documentation site in build/site, and check its links
	rm -rf build/pages && mkdir -p build/pages && cp --parents $(PAGES) $$($(LINKED)) build/pages
	$(BIN)/zensical build --clean --strict

reference: $(VENV)/.all  ## renew the generated parts of docs/reference
	$(PYTHON) -m docs.generate

NAME := goodput
# Two benchmarks need DeepSpeed and TRL.
BENCH_STAMP := $(if $(filter comparisons frameworks,$(NAME)),$(VENV)-newest/.stacks,$(VENV)/.bench)
bench: $(BENCH_STAMP) $(VENV)/.bench  ## renew the goodput table and chart of docs/benchmarks.md; NAME=recovery picks another program
	$(<D)/bin/python benchmarks/$(NAME).py $(ARGS)

OSV ?= https://api.osv.dev/v1/query
KNOWN = {"package": {"name": "requests", "ecosystem": "PyPI"}, "version": "2.19.0"}
audit: $(VENV)/.all  ## look for known vulnerabilities in constraints.txt
	@if $(PYTHON) -c 'import httpx; httpx.post("$(OSV)", json=$(KNOWN), timeout=20).json()["vulns"]' 2>/dev/null; then \
	  $(BIN)/pip-audit -r constraints.txt --no-deps --disable-pip --vulnerability-service osv --osv-url $(OSV) --progress-spinner off; \
	else echo "audit: SKIPPED, no answer from $(OSV). Run 'make audit' where it can be reached."; fi

# The CUDA libraries are left out: each build of torch names its own.
constraints: | $(VENV)/.all  ## renew constraints.txt; one package: ARGS="-P ray"
	mkdir -p build && cp constraints.txt build/constraints.txt
	echo '.[server,$(FOR_TESTS),bench]' | $(BIN)/uv pip compile -q - --python-version $(VERSION) --no-header --no-annotate \
	  --no-emit-package keepstep --no-emit-package keepstep-server $(or $(ARGS),--upgrade) -o build/constraints.txt
	{ grep '^#' constraints.txt; grep -vP '^(nvidia-(?!ml-py)|cuda-|triton=)' build/constraints.txt; } > build/renewed.txt
	mv build/renewed.txt constraints.txt

release: $(VENV)/.all  ## build the wheels in dist/, and run the demo from them
	rm -rf dist
	$(PYTHON) deploy/server-package/release.py dist
	awk '/^## / {section++; next} section == 1' CHANGELOG.md > dist/notes.md
	@folder=$$(mktemp -d); trap 'rm -rf "$$folder"' EXIT; set -e; \
	  echo "Installing the wheels into a new environment, which takes a few minutes ..."; \
	  $(PYTHON) -m venv --without-pip "$$folder/env"; \
	  $(PYTHON) -m pip --python "$$folder/env/bin/python" install -q -c constraints.txt "$$(echo dist/keepstep-*.whl)[server,torch]" dist/keepstep_server-*.whl; \
	  cd "$$folder"; env/bin/keepstep demo --no-wait
	@ls -l dist

clean:  ## delete the environments and all that was built
	rm -rf $(VENV) $(CUDA_VENV) $(VENV)-newest $(VENV)-oldest $(VENV)-versions $(VENV)-python .coverage dist build .cache .mypy_cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis

# Says what is installed and how long it takes, then shows in one line what pip does, if there is a terminal.
# pip would compile on one core, and the tests of all libraries too. A few files are for other Pythons, so they do not compile.
define install
@echo "Installing $(2) into $(VENV), which takes a few minutes the first time ..."
@set -o pipefail; $(PYTHON) -m pip install --no-compile --progress-bar off -c constraints.txt -e '.[$(1)]' -e $(SERVER) \
  | while IFS= read -r line; do [ ! -t 1 ] || printf '\r\033[K%.78s' "$$line"; done && { [ ! -t 1 ] || printf '\r\033[K'; }
@$(PYTHON) -W ignore -m compileall -qq -j 0 -x '/site-packages/.*/tests/' $(VENV)/lib || true
endef

# uv finds that Python on the machine, or downloads it. Other Unix users must be able to run it, so avoid paths through a home folder.
UV := UV_PYTHON_INSTALL_DIR=$(abspath $(VENV)-python) build/uv/bin/uv
FIND_PYTHON := $(UV) python find --system --no-project $(VERSION)
$(VENV)/.python: .python-version
	python3 -m pip install -q --upgrade --target build/uv -c constraints.txt uv
	$(FIND_PYTHON) > /dev/null 2>&1 || $(UV) python install --no-bin $(VERSION)
	$(UV) venv --no-project --clear --seed --python "$$(realpath "$$($(FIND_PYTHON))")" $(VENV)
	@touch $@

$(VENV)/.demo: pyproject.toml $(SERVER)/pyproject.toml constraints.txt $(VENV)/.python
	$(call install,torch,KeepStep and PyTorch)
	@touch $@

$(VENV)/.all: pyproject.toml $(SERVER)/pyproject.toml constraints.txt $(VENV)/.python
	$(call install,$(FOR_TESTS),KeepStep with all that tests need)
	@touch $@ $(VENV)/.demo

# Lets the target's environment find the packages that it lacks in $(VENV).
define inherit
echo "import site; site.addsitedir('$$($(PYTHON) -c '$(PACKAGES)')')" > "$$($(@D)/bin/python -c '$(PACKAGES)')/rest.pth"
ln -sf $(abspath $(BIN)/py-spy $(BIN)/uv) $(@D)/bin/
endef

$(VENV)-%/.stacks: tests/stacks/%.txt tests/stacks/torchtitan.txt $(VENV)/.python | $(VENV)/.all
	$(PYTHON) -m venv --clear --without-pip $(@D)
	$(inherit)
	DS_ACCELERATOR=cpu $(PYTHON) -m pip --python $(@D)/bin/python install -q --no-compile --no-build-isolation -r $<
	$(PYTHON) -m pip --python $(@D)/bin/python install -q --no-compile --no-deps $(TORCHTITAN)
	@touch $@

# An extra index would offer the CPU build of torch, and pip would prefer it.
$(CUDA_VENV)/.all: Makefile $(VENV)/.python | $(VENV)/.all
	$(PYTHON) -m venv --clear --without-pip $(CUDA_VENV)
	env -u PIP_EXTRA_INDEX_URL $(PYTHON) -m pip --python $(CUDA_VENV)/bin/python install -q --no-compile $(CUDA_TORCH)
	$(inherit)
	$(PYTHON) -m pip --python $(CUDA_VENV)/bin/python install -q --no-compile --no-deps --no-build-isolation $(DEEPSPEED)
	@touch $@
PACKAGES = import site; print(site.getsitepackages()[0])

$(VENV)/.bench: $(VENV)/.all
	$(call install,bench,what benchmarks need)
	@touch $@
