SHELL := /bin/bash
.DEFAULT_GOAL := help
# The interpreter for a new .venv, as in `make demo PYTHON=python3.12`. Otherwise envs/create_venv.sh finds one.
REQUESTED_PYTHON := $(if $(filter command line,$(origin PYTHON)),$(PYTHON))
# Only the command line overrides this, because GitHub Actions uses the same name for a folder.
CONDA := micromamba
CORES ?= all
# The number of pytest workers. Each one spends half a minute on imports, so use no more than there are cores.
PROCESSES ?= 2
WINE_FOLDER ?= .wine
MINIMAL_FOLDER ?= .minimal
BIN := .venv/bin
STAMP := .venv/.installed
# A crashed worker ends the run, because xdist can wait forever for its replacement.
PYTEST = PATH="$(CURDIR)/$(BIN):$$PATH" pytest --numprocesses $(PROCESSES) --dist loadscope --max-worker-restart 0

# Clusters often set these. A module's packages would replace those of .venv, and a profile would submit the demo's jobs.
unexport PYTHONPATH PYTHONHOME SNAKEMAKE_PROFILE

# Ruff would also check the code that runs and exports leave in the clone, and it reads .gitignore only in a repository.
RUFF_PATHS := benchmarks docs examples flowdistill pipeline_lib tests *.md pyproject.toml

COMMA := ,
# If .venv has been partly deleted, its Python is the system's, and pip must not install anything there.
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check --require-virtualenv --no-user
# Without bytecode, every job compiles PyTorch again if PYTHONDONTWRITEBYTECODE is set or .venv is read-only.
UV := $(BIN)/python -m uv pip install --quiet --compile-bytecode --python $(BIN)/python
# Nothing is compiled, so a missing wheel fails at once. The three exceptions are built as pure Python: immutables, which
# Snakemake needs, has no wheel for Python 3.14, and uses its own Python implementation if CC produces no extension.
NO_COMPILER := CC=true
WHEELS = --only-binary :all: --no-binary flowdistill --no-binary connection-pool \
	$$([ -d .venv/lib/python3.14 ] && echo --no-binary immutables)
# No installer compiles an editable package.
COMPILE := -m compileall -q flowdistill pipeline_lib

# Print the pins. A PyTorch that the user has installed, such as 2.14.1+cu126 for an older GPU, replaces the pinned one.
# .venv/.torch-pin tells it from a version that an earlier commit had pinned.
define constraints
	torch="torch==$$($(BIN)/python -c 'from importlib.metadata import version; print(version("torch"))' 2> /dev/null)"; \
	if [ "$$torch" = torch== ] || grep -qsxF "$$torch" constraints.txt .venv/.torch-pin; then \
		cat constraints.txt; \
	else \
		echo "Keeping your $$torch. To get the pinned version, delete .venv." >&2; \
		grep -vE '^(torch|triton|nvidia-|cuda-)' constraints.txt; \
		echo "$$torch"; \
	fi
endef

# uv is several times faster than pip, but it does not read pip's configuration, such as the address of a mirror.
define install
	@echo "Installing $(1) into .venv"
	@{ $(constraints); } > .venv/constraints.txt
	@export $(NO_COMPILER); options="$(WHEELS) --constraint .venv/constraints.txt"; \
	$(PIP) $$options uv && $(UV) $$options --editable '$(1)' || { \
		echo "uv has failed, so pip takes over." >&2; \
		$(PIP) --upgrade pip && $(PIP) $$options --editable '$(1)'; }
	@grep '^torch==' constraints.txt > .venv/.torch-pin
endef

.PHONY: venv
venv:
	@GOALS="$(MAKECMDGOALS)" envs/create_venv.sh "$(REQUESTED_PYTHON)"

$(BIN)/flowdistill: constraints.txt pyproject.toml | venv
	$(call install,.)
	@touch $@

$(STAMP): constraints.txt pyproject.toml | venv
	$(call install,.[dev$(COMMA)download])
	@touch $@

.PHONY: help
help: ## this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

.PHONY: install
install: $(STAMP) ## make .venv with the pinned dependencies, yt-dlp and the development tools
	@$(BIN)/python $(COMPILE)

# conda-forge's PyTorch with OpenBLAS is 700 MB smaller than that with MKL. It has its own versions of torch and
# torchvision; everything else is pinned as in .venv. Only torch.compile needs the C++ headers.
.PHONY: install-cpu
install-cpu: ## make .venv-cpu, without CUDA; needs micromamba, or CONDA=mamba or CONDA=conda
	@command -v $(CONDA) > /dev/null || { echo "$(CONDA) is not installed: see docs/install.md" >&2; exit 1; }
	$(CONDA) create --quiet --yes --prefix ./.venv-cpu --channel conda-forge \
		python=3.11 pip 'pytorch=2.13=cpu_generic*' 'torchvision=0.28=cpu*'
	grep -v '^torch' constraints.txt > .venv-cpu/constraints.txt
	.venv-cpu/bin/python -m pip install --quiet --constraint .venv-cpu/constraints.txt --editable .
	rm -rf .venv-cpu/include
	.venv-cpu/bin/python $(COMPILE)
	@echo 'To use it: export PATH="$(CURDIR)/.venv-cpu/bin:$$PATH"'

.PHONY: demo
demo: $(BIN)/flowdistill ## every stage on synthetic videos, in a few minutes; installs only what that needs
	@$(BIN)/python $(COMPILE)
	@$(BIN)/flowdistill run demo --cores $(CORES)

.PHONY: docs
docs: $(STAMP) ## build the documentation site into site/; `.venv/bin/mkdocs serve` shows it
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict --quiet

.PHONY: format
format: $(STAMP) ## format Python and Snakemake files
	$(BIN)/ruff format $(RUFF_PATHS)
	$(BIN)/ruff check --fix $(RUFF_PATHS)
	$(BIN)/snakefmt Snakefile bootstrap.smk rules

.PHONY: lock
lock: $(STAMP) ## for maintainers: run the golden tests, then declare that the code gives the same results (docs/reruns.md)
	$(BIN)/python -m pytest --quiet tests/unit/test_golden_*.py tests/unit/pipeline_lib/orchestration/test_job_keys.py
	$(BIN)/python -m pipeline_lib.artifacts.fingerprint

.PHONY: check-lock
check-lock: $(STAMP) ## fail if stages.lock is out of date; required on main, not of a pull request
	$(BIN)/python -m pipeline_lib.artifacts.fingerprint --check

.PHONY: lint
lint: $(STAMP) ## check the format, lint and types of the code, the import order, the rules and the Dockerfile
	$(BIN)/ruff format --check --quiet $(RUFF_PATHS)
	$(BIN)/ruff check --quiet $(RUFF_PATHS)
	$(BIN)/lint-imports --no-cache --no-logo
	$(BIN)/mypy
	$(BIN)/snakefmt --check Snakefile bootstrap.smk rules
	$(BIN)/hadolint Dockerfile
	@# Snakemake needs a cache, and the home folder may be read-only.
	@PATH="$(CURDIR)/$(BIN):$$PATH" XDG_CACHE_HOME="$(CURDIR)/.snakemake/cache" snakemake --lint

.PHONY: check
check: lint ## lint, and the documents' code blocks
	$(BIN)/python -m pytest --quiet tests/unit/project/test_document_blocks.py

# On tiny tensors, more threads only add overhead. `make test-all` runs the same tests with the default number.
.PHONY: pytest
pytest: install ## the fast tests, in PROCESSES processes (2)
	@OMP_NUM_THREADS=1 $(PYTEST) -m "not slow and not soak"

# Lint runs beside the tests, because mypy alone would leave a core idle. Libraries and killed processes leave temporary
# files behind, so the run gets a temporary folder of its own.
.PHONY: test
test: ## lint and the fast tests, as CI runs them; at most 12 minutes on 2 cores
	@export TMPDIR="$$(mktemp -d)"; trap 'chmod -fR u+rwX "$$TMPDIR"; rm -rf "$$TMPDIR"' EXIT; \
		$(MAKE) --no-print-directory --jobs 2 lint pytest

.PHONY: test-all
test-all: install lint ## lint and all tests but the soak tests; for the SLURM tests, run tests/slurm/start.sh first
	$(call install,.[mlflow$(COMMA)wandb])
	@sinfo > /dev/null 2>&1 || echo "The SLURM tests will be skipped. To run them, start SLURM as root: tests/slurm/start.sh" >&2
	@$(PYTEST) -m "not soak"

.PHONY: test-minimal
test-minimal: ## run `make demo` and `make test` as an ordinary user of a minimal Debian, in MINIMAL_FOLDER; needs root
	tests/platforms/minimal.sh "$(MINIMAL_FOLDER)"
	"$(MINIMAL_FOLDER)/run" make demo
	"$(MINIMAL_FOLDER)/run" make test

.PHONY: test-windows
test-windows: $(STAMP) ## install the wheel under Wine, in WINE_FOLDER, and test fit, predict, export and flow there
	PATH="$(CURDIR)/$(BIN):$$PATH" tests/platforms/wine.sh "$(WINE_FOLDER)"
	"$(WINE_FOLDER)/run" python -P -m pytest tests/platforms/test_{primitives,commands}.py < /dev/null
	PIPELINE_WINE="$$(realpath "$(WINE_FOLDER)/run")" $(BIN)/pytest tests/platforms/test_wine.py

.PHONY: soak
soak: $(STAMP) ## the same tests with larger counts (many kills, many seeds); hours
	@PATH="$(CURDIR)/$(BIN):$$PATH" pytest --soak --timeout 7200

# The others train on whole datasets, for up to several hours each (docs/results.md): accuracy, student, detection on JHMDB,
# encoders, familiarity, timeline and timeline_routes. forest_plot needs their runs, and readme_figure needs its videos.
# kinetics needs clips of Kinetics, and slow_storage needs FUSE.
BENCHMARKS := camera checksums dag flow_command flow_stage frames heads inference loader loader_memory \
	manifest predict probes raft scenes scores training_loader training_step tvl1

.PHONY: benchmarks
benchmarks: $(STAMP) ## the benchmarks that need no whole dataset, a line of JSON each
	@$(BIN)/python benchmarks/detection.py --memory
	@# probes.py starts from the networks of demo_d3d.
	@$(BIN)/flowdistill run demo_d3d --cores $(CORES) >&2
	@set -e; for name in $(BENCHMARKS); do $(BIN)/python benchmarks/$$name.py; done

.PHONY: benchmarks-gpu
benchmarks-gpu: $(STAMP) ## the figures that need a GPU, kept in benchmarks/results under the GPU's name
	@benchmarks/gpu.sh

.PHONY: clean
clean: ## remove caches, not results
	rm -rf .pytest_cache .mypy_cache .ruff_cache .hypothesis
