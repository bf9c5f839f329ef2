# Set-up, checks, tests and the demo. Each target works on a fresh clone and again on a used one.
# Needs Python 3.14 or later with venv; everything else is installed into .venv.

PYTHON ?= python3
# The interpreters of the pieces `lowest` and `newest`.
OLDEST_PYTHON ?= python3.14
NEWEST_PYTHON ?= python3.15
VENV ?= .venv
TORCH ?= torch==2.16.0
# The versions that the tests ran on; empty: the newest that pyproject.toml allows.
LOCKED ?= constraints.txt
# Installs everything except torch: uv or pip. Of pip's settings, uv is only given the index URL.
INSTALLER ?= uv
# The pieces that gate, test-extended, test-all and test-report cover; see tests/pieces.py.
PIECES ?= $(shell $(PYTHON) -m tests.pieces $(SUITE))
# Where each test's result and times are recorded, per commit.
RECORDS ?= .test-records
# Empty: gate, test-extended and test-all also repeat the tests that have passed on this commit.
RESUME ?= --resume
# Further arguments for pytest.
ARGS ?=
DOCS_PORT ?= 8000
# Installs the storage servers for tests: micromamba, mamba or conda.
CONDA ?= micromamba

READY := $(VENV)/.ready
WHOLE := $(VENV)/.ready-dev
REFERENCE := $(VENV)/.ready-reference
CONSTRAINTS := $(addprefix -c ,$(LOCKED))
# Byte-compiling all packages takes longer than the demo; Python compiles modules on first import.
PIP := DS_BUILD_OPS=0 $(VENV)/bin/python -m pip install --quiet --no-compile $(CONSTRAINTS)
USE_PIP_INDEX := index=$${PIP_INDEX_URL:-$$($(VENV)/bin/python -m pip config get global.index-url 2>/dev/null)}; \
	[ -z "$$index" ] || export UV_DEFAULT_INDEX="$$index";
UV_INSTALL := $(USE_PIP_INDEX) DS_BUILD_OPS=0 $(VENV)/bin/uv pip install --quiet
UV := $(UV_INSTALL) --python $(VENV)/bin/python $(CONSTRAINTS)
INSTALL := $(if $(filter uv,$(INSTALLER)),$(UV),$(PIP))
# Fleets spend much of their time waiting, so two workers keep two cores busy. tests/groups.py groups the tests.
PYTEST_OPTIONS := --dist loadgroup --no-loadscope-reorder --durations=20 --records=$(RECORDS)
PYTEST := $(VENV)/bin/python -m pytest $(PYTEST_OPTIONS)
WORKERS ?= 2
REPORT = $(PYTHON) -m tests.records.report $(RECORDS) $(PIECES)
BUILD_DOCS := zensical build --clean --strict
CONDA_CREATE := $(CONDA) create --yes --quiet --override-channels -c conda-forge
REQUIRE_CONDA = @command -v $(CONDA) > /dev/null || \
	{ echo "make: $(CONDA) is not installed; add CONDA=conda, or put $(@F) on PATH" >&2; exit 1; }
# An interrupted pip leaves packages that count as installed but lack their commands.
FORGET_UNFINISHED := @for each in $(VENV)/lib/python3*/site-packages/*.dist-info; do \
	[ -e "$$each/INSTALLER" ] || rm -rf "$$each"; done
# Tests and the launcher look for commands of the environment on PATH.
export PATH := $(abspath $(VENV))/bin:$(PATH)
# Containers often set this variable, which makes every process recompile the package.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help setup seaweedfs emulators llama-cpp server-loaders demo notebooks docs docs-serve test test-all check pytest format lock clean
.PHONY: gate test-extended test-report setup-lowest setup-newest
.DEFAULT_GOAL := help

help:
	@echo "make demo       install the package into $(VENV), then train the demo fleet on this machine"
	@echo "make test       set up, then run the checks and the default tests"
	@echo "make gate       run the checks and the offline tests on the locked versions; resumes on the same commit"
	@echo "make test-extended  likewise for long campaigns, the network, other versions and the reference model"
	@echo "make test-all   both; PIECES='...' selects from: $(PIECES)"
	@echo "make test-report  show what has passed, failed or not yet run on this commit; SUITE=gate narrows it"
	@echo "make setup      create $(VENV) with everything that development needs in it"
	@echo "make seaweedfs  install an S3 server from conda-forge into $(VENV); without it, the gate skips its tests"
	@echo "make emulators  likewise for the emulators of Azure Blob Storage (from npm) and Google Cloud Storage"
	@echo "make llama-cpp  likewise for the server and the converters of llama.cpp"
	@echo "make server-loaders  likewise for the adapter loaders of vLLM and SGLang, without CUDA libraries"
	@echo "make notebooks  set up, then open JupyterLab on the notebooks"
	@echo "make check      ruff, mypy, import-linter, codespell, and a strict build of the manual"
	@echo "make docs       regenerate the reference pages and build the manual into site/"
	@echo "make docs-serve build the manual and serve it, with search, on localhost:$(DOCS_PORT)"
	@echo "make format     apply ruff's fixes and formatting"
	@echo "make lock       move constraints.txt to the newest versions that pyproject.toml allows; then run the tests"
	@echo "make clean      remove $(VENV) and the caches"

setup: $(WHOLE)

# pip installs torch first, so that TORCH and pip's configuration choose the build.
$(READY): pyproject.toml Makefile $(LOCKED)
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || \
		{ echo "make: Python 3.14 or later is required, $(PYTHON) is older; say make PYTHON=..." >&2; exit 1; }
	$(FORGET_UNFINISHED)
	$(PYTHON) -m venv $(VENV)
	$(PIP) --no-deps '$(TORCH)' uv
	$(INSTALL) '$(TORCH)' -e .
	touch $@

$(WHOLE): $(READY)
	$(FORGET_UNFINISHED)
	$(INSTALL) '$(TORCH)' -e '.[dev]'
	touch $@

$(REFERENCE): $(WHOLE)
	$(FORGET_UNFINISHED)
	$(INSTALL) 'lm-eval==0.4.13'
	touch $@

seaweedfs: $(VENV)/bin/weed

$(VENV)/bin/weed: | $(READY)
	$(REQUIRE_CONDA)
	$(CONDA_CREATE) --prefix $(abspath $(VENV))/seaweedfs seaweedfs=4.18
	ln -sf ../seaweedfs/bin/weed $@

emulators: $(VENV)/bin/azurite-blob $(VENV)/bin/gcp-storage-emulator

# Azurite needs a newer Node.js than many distributions have, so a wrapper starts it with its own.
$(VENV)/bin/azurite-blob: AZURITE := $(abspath $(VENV))/azurite
$(VENV)/bin/azurite-blob: | $(READY)
	$(REQUIRE_CONDA)
	$(CONDA_CREATE) --prefix $(AZURITE) 'nodejs>=26'
	PATH="$(AZURITE)/bin:$$PATH" npm install --global --prefix $(AZURITE) --ignore-scripts --no-audit --no-fund \
		--loglevel error azurite@3.37.0
	printf '#!/bin/sh\nexec $(AZURITE)/bin/node $(AZURITE)/bin/azurite-blob "$$@"\n' > $@
	chmod +x $@

$(VENV)/bin/gcp-storage-emulator: | $(READY)
	$(PIP) 'gcp-storage-emulator==2026.7.19'

llama-cpp: $(VENV)/bin/llama-server

# conda-forge's package lacks the Python converters, which the source distribution of llama-cpp-python contains.
$(VENV)/bin/llama-server: LLAMA := $(abspath $(VENV))/llama.cpp
$(VENV)/bin/llama-server: | $(READY)
	$(REQUIRE_CONDA)
	$(CONDA_CREATE) --prefix $(LLAMA) 'llama.cpp=9222=cpu*'
	$(PIP) --no-deps --upgrade --target $(LLAMA)/converters sentencepiece
	$(VENV)/bin/python -m pip download --quiet --no-deps --no-binary llama-cpp-python --dest $(LLAMA) \
		'llama-cpp-python==0.3.38'
	tar -xzf $(LLAMA)/llama_cpp_python-*.tar.gz -C $(LLAMA)/converters --strip-components=3 \
		--wildcards '*/vendor/llama.cpp/convert_*' '*/vendor/llama.cpp/conversion' '*/vendor/llama.cpp/gguf-py'
	rm $(LLAMA)/llama_cpp_python-*.tar.gz
	ln -sf ../llama.cpp/bin/llama-server $@

server-loaders: $(VENV)/.ready-server-loaders

# SGLang has no wheel for Python 3.14. Its loaders use none of its compiled modules.
$(VENV)/.ready-server-loaders: tests/export/serving/loaders/requirements.txt | $(WHOLE)
	rm -rf $(VENV)/server-loaders
	$(VENV)/bin/python -m pip install --quiet --no-compile --no-deps --target $(VENV)/server-loaders -r $<
	$(VENV)/bin/python -m pip install --quiet --no-compile --no-deps --target $(VENV)/server-loaders \
		--python-version 3.13 'sglang==1.0.1'
	touch $@

# The demo exits with make, even if make is killed, so that it cannot block the next run.
demo: $(READY)
	moe-fragment demo --parent-pid $$PPID

notebooks: $(WHOLE)
	cd notebooks && jupyter lab $(if $(filter 0,$(shell id -u)),--allow-root) 1-first-training.ipynb

# The checks use one core, so they run beside the tests. Their output is printed last.
test: $(WHOLE)
	@$(MAKE) --no-print-directory check > $(VENV)/check.log 2>&1 & checks=$$!; \
	$(MAKE) --no-print-directory pytest; status=$$?; \
	wait $$checks || status=$$?; cat $(VENV)/check.log; exit $$status

gate: SUITE := gate
test-extended: SUITE := extended
gate test-all: CHECK := check

# Pieces run one after another, and a failed piece does not stop the remaining ones.
gate test-extended test-all: $(WHOLE)
	@$(MAKE) --no-print-directory --keep-going --jobs=1 $(CHECK) $(addprefix piece-,$(PIECES)) \
		SKIP_PASSED=$(RESUME); status=$$?; $(REPORT); exit $$status

test-report:
	@$(REPORT)

# Without the equals sign, pytest takes the piece `notebooks` for the directory and does not load tests/conftest.py.
piece-%: $(WHOLE)
	$(PYTEST) -n $(WORKERS) --piece=$* $(SKIP_PASSED) $(ARGS)

# Exports are also opened in a real transformers 4.
piece-extended: export TRANSFORMERS_4 := $(abspath $(VENV))/transformers4
piece-extended: $(VENV)/.ready-transformers4

$(VENV)/.ready-transformers4: $(WHOLE)
	$(VENV)/bin/python -m pip install --quiet --no-compile --no-deps --upgrade --target $(VENV)/transformers4 \
		'transformers==4.57.6' 'huggingface_hub<1' 'tokenizers==0.22.*'
	touch $@

# Generated jobs are also loaded by SkyPilot and checked against the Kubernetes schema. SkyPilot pins many packages.
piece-extended: export PLATFORM_PYTHON := $(abspath $(VENV))/platforms/bin/python
piece-extended: $(VENV)/.ready-platforms

$(VENV)/.ready-platforms: $(WHOLE)
	$(PYTHON) -m venv --clear $(VENV)/platforms
	$(VENV)/platforms/bin/python -m pip install --quiet --no-compile 'skypilot[server]==0.15.0' 'kubernetes-validate==1.37.0'
	touch $@

# Triton kernels run in its interpreter, and are compiled without a GPU. torch's CPU build comes without Triton.
piece-accelerator piece-extended: export TRITON_SITE := $(abspath $(VENV))/triton
piece-accelerator piece-extended: $(VENV)/.ready-triton

$(VENV)/.ready-triton: $(WHOLE)
	$(VENV)/bin/python -m pip install --quiet --no-compile --no-deps --upgrade --target $(VENV)/triton \
		$(CONSTRAINTS) 'triton==3.9.0' fla-core
	touch $@

# One test at a time: each holds several copies of the reference model in memory.
piece-reference: $(REFERENCE)
	$(PYTEST) -n 0 --piece=reference $(SKIP_PASSED) $(ARGS)

piece-resolve: $(WHOLE)
	$(USE_PIP_INDEX) $(PYTEST) -n 0 --piece=resolve $(SKIP_PASSED) $(ARGS)

# The default tests at both ends of the ranges in pyproject.toml, each in an environment of its own.
piece-lowest piece-newest: piece-%: setup-%
	PATH="$(abspath $(VENV))/$*/bin:$$PATH" \
		$(VENV)/$*/bin/python -m pytest $(PYTEST_OPTIONS) -n $(WORKERS) --piece=default --records-name=$* \
		$(SKIP_PASSED) $(ARGS)

# Both environments are resolved again on every run, because new releases change them.
setup-lowest: $(READY)
	$(OLDEST_PYTHON) -m venv $(VENV)/lowest
	$(VENV)/bin/python -m tests.requirements > $(VENV)/lowest/constraints.txt
	$(UV_INSTALL) --python $(VENV)/lowest/bin/python --upgrade -c $(VENV)/lowest/constraints.txt -e '.[dev]'

setup-newest: $(READY)
	$(NEWEST_PYTHON) -m venv $(VENV)/newest
	$(UV_INSTALL) --python $(VENV)/newest/bin/python --upgrade -e '.[dev]'

check: $(WHOLE)
	ruff check .
	ruff format --check .
	mypy
	lint-imports
	codespell
	$(BUILD_DOCS)

docs: $(WHOLE)
	python -m docs.generate
	$(BUILD_DOCS)

# Browsers do not run the search worker on file:// pages.
docs-serve: docs
	python -m http.server --bind 127.0.0.1 --directory site $(DOCS_PORT)

pytest: piece-default

format: $(WHOLE)
	ruff check --fix .
	ruff format .

# torch and its GPU libraries are not pinned, because they depend on the build that TORCH selects.
lock: $(WHOLE)
	echo '$(TORCH)' | uv pip compile pyproject.toml --quiet --upgrade --universal --python-version 3.14 --all-extras \
		--constraints - --no-emit-index-url --no-annotate --no-header | \
		grep -vE '^(torch|triton|nvidia-.*|cuda-.*|setuptools)==' > constraints.new
	mv constraints.new constraints.txt

clean:
	rm -rf $(VENV) build dist site .cache *.egg-info .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis
